"""A script as NCCL executes it: kernels, then a group of sends and receives that ends as a whole, and so on."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from hpcdl.kernel.instructions import SCRATCH, Move
from hpcdl.kernel.lines import Isend, Post, Wait
from hpcdl.runtime.compile.script import NOT_WIDENED, Script, whole_lines

MESSAGE_ALIGNMENT = 16
"""NCCL copies a message byte by byte unless its address is a multiple of this (reduceCopy in common_kernel.h)."""
LEAST_ALIGNED_BYTES = 4096
"""Shorter messages stay unaligned: their time is latency."""


class Group(NamedTuple):
    """The moves that are launched first, and the messages of the NCCL group that follows them on the stream."""

    moves: list[Move]
    messages: list[Post]


def groups_of(script: Script) -> list[Group]:
    """Split a script into NCCL groups of sends and receives, each with the copies and sums to launch before it.

    A group ends at the first wait for any of its messages.
    """
    groups = [Group([], [])]
    posted = 0
    grouped = 0
    for line in script.lines:
        if isinstance(line, Move):  # it touches nothing that is in flight, so it may go ahead of the open group
            groups[-1].moves.append(line)
        elif isinstance(line, Post):
            groups[-1].messages.append(line)
            posted += 1
        elif isinstance(line, Wait) and max(line.messages) >= grouped:
            groups.append(Group([], []))
            grouped = posted
    return groups


def with_aligned_messages(groups: list[Group], script: Script, addresses: Sequence[int]) -> tuple[list[Group], int]:
    """Return the groups with each long unaligned message copied through scratch, and the bytes of scratch they need.

    `addresses` are those of x and out. The writer aligns a schedule's messages within the vector, so this is for arrays
    that start at an odd address, and for the pieces of gathers, scatters and all-to-alls. The peers need not know.
    """
    aligned = list[Group]()
    scratch_bytes = script.scratch_bytes
    arrived = list[Move]()
    for moves, messages in groups:
        group = Group([*arrived, *moves], [])
        arrived = []
        end = whole_lines(script.scratch_bytes)
        copies = dict[tuple[type, int, int, int], int]()
        for post in messages:
            buffer = post.buffer
            lo = post.lo
            nbytes = post.hi - post.lo
            if buffer != SCRATCH and nbytes >= LEAST_ALIGNED_BYTES and (addresses[buffer] + lo) % MESSAGE_ALIGNMENT:
                if (key := (type(post), buffer, lo, nbytes)) not in copies:  # one copy serves all peers
                    copies[key], end = end, end + whole_lines(nbytes)
                    array = (buffer, lo, NOT_WIDENED)
                    copy = (SCRATCH, copies[key], NOT_WIDENED)
                    length = nbytes // script.itemsize
                    if isinstance(post, Isend):
                        group.moves.append(Move(copy, (array,), length))
                    else:
                        arrived.append(Move(array, (copy,), length))
                    scratch_bytes = max(scratch_bytes, end)
                post = type(post)(SCRATCH, copies[key], copies[key] + nbytes, post.peer)
            group.messages.append(post)
        aligned.append(group)
    if arrived:
        aligned.append(Group(arrived, []))
    return aligned, scratch_bytes
