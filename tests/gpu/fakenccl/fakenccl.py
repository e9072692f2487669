"""What a process has asked of the stand-in for NCCL, and how to break it; see README.md."""

import ctypes
from contextlib import contextmanager
from functools import cache

from fault_switch import Faults

COUNTS = ("groups", "messages", "bytes_sent", "collectives", "communicators", "pending_groups")
COUNTS += ("unaligned_bytes", "spinning")


@cache
def library():
    found = ctypes.CDLL("libfakenccl.so")
    found.fakenccl_count.restype = ctypes.c_long
    found.fakenccl_patience.restype = found.fakenccl_slowdown.restype = ctypes.c_double
    return found


def counts(since=None):
    """Return the counts, in all or since an earlier answer."""
    return {name: library().fakenccl_count(n) - (since[name] if since else 0) for n, name in enumerate(COUNTS)}


def faults():
    """Return the switch that makes the n-th call fail."""
    return Faults(library(), "fakenccl")


@contextmanager
def broken(how):
    """Let it fail in this process in one of the ways of README.md; "" is none."""
    library().fakenccl_break(how.encode())
    try:
        yield
    finally:
        library().fakenccl_break(b"")


@contextmanager
def slowed(factor):
    """Let the messages that this process receives take `factor` times as long."""
    before = library().fakenccl_slowdown(ctypes.c_double(factor))
    try:
        yield
    finally:
        library().fakenccl_slowdown(ctypes.c_double(before))


@contextmanager
def patience(seconds):
    """Let a message that is not matched for so long be an error of its communicator."""
    before = library().fakenccl_patience(ctypes.c_double(seconds))
    try:
        yield
    finally:
        library().fakenccl_patience(ctypes.c_double(before))
