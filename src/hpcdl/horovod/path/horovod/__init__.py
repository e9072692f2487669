"""What `import horovod` finds under hpcdl.run, which puts the folder above at the end of Python's path."""
