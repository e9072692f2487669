"""Fail a program from one of its exit handlers, in which neither an exception nor `sys.exit` changes the status."""

import ctypes


def fail_after_exit() -> None:
    """End this process with status 1, but only after Python has closed its files and finalised MPI."""
    libc = ctypes.CDLL(None)
    # Not `_exit`, which would skip C's other handlers: MPICH signs off in one, or its launcher kills the other ranks.
    libc["__cxa_atexit"](libc.exit, ctypes.c_void_p(1), None)
