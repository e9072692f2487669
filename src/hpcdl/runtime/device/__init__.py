"""Run compiled calls on GPU memory: by NCCL, by CUDA IPC, or by MPI. Start at call.py."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)
