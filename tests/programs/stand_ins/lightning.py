"""Makes Lightning appear installed to without_mpiexec.py."""
