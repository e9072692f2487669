"""What programs import from the utilities of Horovod's launcher."""
