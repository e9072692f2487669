"""Reduce-scatter and all-gather of shards whose lengths may differ, with the traffic of an all-reduce.

Shards of whole tensors are seldom equal. As much of each as the shortest has goes through the chosen algorithm, side by
side in a staging buffer; the rest goes along a tree to or from its owner, which also sends each element only once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from hpcdl.torch.calls import Calls, call
from hpcdl.torch.narrow_sums import NarrowSums, tree_for
from hpcdl.torch.sharded.layout import shifted

if TYPE_CHECKING:
    from mpi4py import MPI

STAGED_BYTES = 32 << 20


class Rail(NamedTuple):
    """The ranks that exchange by messages, and how."""

    comm: MPI.Intracomm
    algorithm: str | Callable[..., Any]
    dtype: torch.dtype | None = None
    """The 16 bits in which wider gradients travel."""
    node_ranks: int = 1
    """The most of these ranks on one node, if they are on several."""

    @property
    def _tree(self) -> str:
        return tree_for(self.algorithm, self.node_ranks)

    def reduce_scatter(self, flat: Tensor, shards: Sequence[slice]) -> Calls[None]:
        """Put the mean over the ranks into each rank's own shard; the other shards are left undefined."""
        if self.comm.size == 1:
            return
        if self._is_narrow(flat):
            yield from self._reduce_scatter_narrow(flat, shards)
            return
        if _are_equal(shards):
            yield call("reduce_scatter", flat[_covering_slice(shards)], self.comm, op="mean", algorithm=self.algorithm)
            return
        for parts in _common(flat, shards):
            staged = torch.stack(parts)
            yield call("reduce_scatter", staged.view(-1), self.comm, op="mean", algorithm=self.algorithm)
            parts[self.comm.rank].copy_(staged[self.comm.rank])
        for owner, rest in _rests(flat, shards):
            yield call("reduce", rest, self.comm, op="mean", root=owner, algorithm=self._tree)

    def reduce_scatter_to(self, out: Tensor, flat: Tensor, shards: Sequence[slice], *, keep: bool) -> Calls[None]:
        """Put the mean of this rank's shard into `out`. `flat` is just the shards; with `keep` it is only read."""
        if _are_equal(shards) and not self._is_narrow(flat):
            yield call("reduce_scatter", flat, self.comm, op="mean", algorithm=self.algorithm, out=out, is_last=True)
            return
        flat = flat.clone() if keep else flat
        shards = [shifted(each, shards[0].start) for each in shards]
        yield from self.reduce_scatter(flat, shards)
        out.copy_(flat[shards[self.comm.rank]])

    def _is_narrow(self, flat: Tensor) -> bool:
        return bool(self.dtype) and flat.dtype in (torch.float32, torch.float64)

    def _reduce_scatter_narrow(self, flat: Tensor, shards: Sequence[slice]) -> Calls[None]:
        wire = NarrowSums(self.comm, self.algorithm, self.dtype)
        wire.node_ranks = self.node_ranks
        size = self.comm.size
        for parts in _common(flat, shards):
            total = yield from wire.summing_to_shares(torch.cat(parts))
            parts[self.comm.rank].copy_(total.div_(size))
        for owner, rest in _rests(flat, shards):
            yield from wire.summing_to_root(rest, owner)
            rest.div_(size)

    def allgather(self, flat: Tensor, shards: Sequence[slice], *, is_last: bool = False) -> Calls[None]:
        """Copy each rank's own shard to all ranks. `is_last`: the caller makes no call after these."""
        if self.comm.size == 1:
            return
        if _are_equal(shards):
            whole = flat[_covering_slice(shards)]
            yield call("allgather", whole, self.comm, algorithm=self.algorithm, out=whole, is_last=is_last)
            return
        for parts in _common(flat, shards):
            staged = flat.new_empty(len(parts), len(parts[0]))
            yield call("allgather", parts[self.comm.rank], self.comm, algorithm=self.algorithm, out=staged)
            for part, row in zip(parts, staged, strict=True):
                part.copy_(row)
        for owner, rest in _rests(flat, shards):
            yield call("broadcast", rest, self.comm, root=owner, algorithm=self._tree)


def _covering_slice(shards: Sequence[slice]) -> slice:
    return slice(shards[0].start, shards[-1].stop)


def _lengths(shards: Sequence[slice]) -> set[int]:
    return {each.stop - each.start for each in shards}


def _are_equal(shards: Sequence[slice]) -> bool:
    return len(_lengths(shards)) == 1


def _common(flat: Tensor, shards: Sequence[slice]) -> Iterator[list[Tensor]]:
    shortest = min(_lengths(shards))
    step = max(1, STAGED_BYTES // flat.itemsize // len(shards))
    for start in range(0, shortest, step):
        yield [flat[each][start : min(start + step, shortest)] for each in shards]


def _rests(flat: Tensor, shards: Sequence[slice]) -> list[tuple[int, Tensor]]:
    shortest = min(_lengths(shards))
    return [(owner, rest) for owner, each in enumerate(shards) if len(rest := flat[each][shortest:])]
