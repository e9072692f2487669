"""States of `Compression` of format version 1, in terms of today's."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import torch

import hpcdl
from hpcdl.compress.method import Method, Piece
from hpcdl.torch.ddp.buckets import Bucket

if TYPE_CHECKING:
    from mpi4py import MPI

SLICE = re.compile(r"(.*)\[(\d+):(\d+)\]")
"""The key of a piece under exchange="by_node": a parameter's name and a range of its elements."""


def from_version_1(state: dict[str, Any], nodes: list[list[int]]) -> dict[str, Any]:
    """Return the state with its nodes; `nodes` are those of the `Compression` that loads it, none if it is flat.

    Release 8368694 did not record them, and cut its buckets at other places. ValueError: it is of the other exchange.
    """
    if "nodes" not in state:
        memories = [each for each in state.values() if isinstance(each, dict)]
        keys = [key for memory in memories for key in memory if key != "state"]
        if keys and (by_node := any(SLICE.search(str(key)) for key in keys)) != bool(nodes):
            raise ValueError(f'the state is of exchange="{"by_node" if by_node else "flat"}": resume with that one')
    return {"nodes": nodes, **state, "recut": bool(nodes)}


def recut(method: Method, bucket: Bucket, pieces: list[Piece], node: MPI.Intracomm) -> None:
    """Move what a node's ranks remember of a bucket to those that have the pieces now (a collective call)."""
    first = bucket.flat.storage_offset()
    starts = {slot.name: slot.view.storage_offset() - first for slot in bucket.slots}
    for _, memory in method.memories():
        whole = torch.zeros_like(bucket.flat)
        for key in list(memory.kept):
            if (found := SLICE.fullmatch(key)) and found[1] in starts:
                start = starts[found[1]]
                whole[start + int(found[2]) : start + int(found[3])] = memory.kept.pop(key)
        hpcdl.allreduce(whole, node)
        for piece in pieces:
            start = piece.values.storage_offset() - first
            if (kept := whole[start : start + len(piece.values)]).any():
                memory.kept[piece.key] = kept.clone()
