"""Sums of wide floats that travel in 16 bits."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

import hpcdl
from hpcdl.arrays.device import device_of
from hpcdl.runtime.compile.signature import preferred
from hpcdl.torch.calls import Calls, call
from hpcdl.tuning.model import Shape
from hpcdl.tuning.streaming import streamed_choice

if TYPE_CHECKING:
    from mpi4py import MPI

SHORT_TYPES = (torch.bfloat16, torch.float16)


def of_raw_terms(x: Tensor, comm: MPI.Comm, requested: Any) -> str:
    """Return an algorithm that sends no partial sum, so that x travels in 16 bits. `requested` is the user's choice.

    Long host arrays take `stream`, which can code them losslessly, on as many ranks as `auto` would stream between.
    """
    one_rank_per_node = Shape((1,) * comm.size, memory=False)
    streams = device_of(x).is_host and streamed_choice("reduce_scatter", x.nbytes, one_rank_per_node, "private")
    return preferred("stream" if streams else "direct", requested)


def tree_for(requested: Any, node_ranks: int) -> str:
    """Return the tree by which an element reaches or leaves a node only once. `requested` is the user's choice."""
    return preferred("by_node:tree" if node_ranks > 1 else "tree", requested)


class NarrowSums:
    """Sums float vectors over `comm` with `algorithm`, sending them as the 16-bit `dtype`, scaled into its range."""

    dtype: torch.dtype | None = None
    node_ranks = 1
    """The most ranks of `comm` on a node, if there are several nodes and their traffic is to be the least."""

    def __init__(self, comm: MPI.Intracomm, algorithm: str | Callable[..., Any], dtype: torch.dtype | None) -> None:
        from hpcdl.runtime.compile.relay import relayed  # starts MPI

        if dtype not in (None, *SHORT_TYPES):
            raise ValueError(f"the wire's dtype must be torch.bfloat16, torch.float16 or None, got {dtype}")
        self.comm, self.rank, self.size = comm, comm.rank, comm.size
        self.algorithm, self._relayed, self.dtype = algorithm, relayed(algorithm), dtype

    def summing_to_shares(self, x: Tensor) -> Calls[Tensor]:
        """Yield the collective calls of a reduce-scatter of `x`, and return this rank's shard of the sum."""
        narrow, scale = yield from self._narrowing(x)
        # The 16-bit terms of more than two ranks are longer than their sum in float32, which `auto` sends.
        sends_terms = self.algorithm == "auto" and self.node_ranks <= 2
        algorithm = of_raw_terms(narrow, self.comm, "auto") if sends_terms else self._relayed
        yield call("reduce_scatter", narrow, self.comm, algorithm=algorithm)
        return narrow[hpcdl.share(len(x), self.comm)].to(x.dtype).div_(scale)

    def summing_to_root(self, x: Tensor, root: int) -> Calls[None]:
        """Yield the collective calls that reduce `x` into the vector of `root`."""
        narrow, scale = yield from self._narrowing(x)
        yield call("reduce", narrow, self.comm, root=root, algorithm=tree_for(self.algorithm, self.node_ranks))
        if self.rank == root:
            x.copy_(narrow).div_(scale)

    def _narrowing(self, x: Tensor) -> Calls[tuple[Tensor, Tensor | float]]:
        """Return a copy in the wire's dtype, and the factor that has brought it into that range."""
        if self.dtype is not torch.float16 or x.dtype in SHORT_TYPES:
            return x.to(self.dtype, copy=True), 1.0
        largest = x.abs().amax().float()[None]
        yield call("allreduce", largest, self.comm, op="max", algorithm=self.algorithm)
        scale = self._scales(largest)[0]
        return (x * scale).to(self.dtype), scale

    def _scales(self, largest: Tensor) -> Tensor:
        room = 15 - (self.size - 1).bit_length() - torch.frexp(largest).exponent
        return torch.ldexp(torch.ones_like(largest), room.clamp(-126, 126))
