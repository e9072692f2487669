"""Compressed gradients: a function that adds up the buckets of DistributedDataParallel, hpcdl's or torch's."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from time import perf_counter
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

import hpcdl
from hpcdl.arrays.device import HOST
from hpcdl.compat.compress_states import from_version_1, recut
from hpcdl.compress import foreign
from hpcdl.compress.correction import correction_for
from hpcdl.compress.method import Method, Piece
from hpcdl.compress.sketch import Sketch
from hpcdl.compress.wire import Wire
from hpcdl.diagnostics.record import traffic
from hpcdl.kernel import thread_sent_bytes
from hpcdl.torch.ddp.buckets import Bucket
from hpcdl.torch.ddp.exact import ExactReducer
from hpcdl.torch.ddp.hooks import node_communicators
from hpcdl.torch.ddp.parallel import DistributedDataParallel
from hpcdl.torch.versions import VERSION, version_of

if TYPE_CHECKING:
    from mpi4py import MPI

EXCHANGES = ("flat", "by_node")


@dataclass
class Told:
    """This rank's compression statistics since the last call of `Compression.told`."""

    steps: int = 0
    sent_bytes: int = 0
    dense_bytes: float = 0.0
    """The bytes that a float32 ring all-reduce would have sent; with "by_node", for this rank's shard between nodes."""
    seconds: float = 0.0
    """The total time, including the exchange. The initial wait for slower ranks is included only with a scaler."""
    exchange_seconds: float = 0.0
    error: float = math.nan
    """The relative error |compressed - exact| / |exact| of the last gradient that was compared with the exact sum."""
    plain_seconds: float = math.nan
    """The duration of the exact all-reduce in that comparison."""


class Compression:
    """Compresses the gradients of a DistributedDataParallel. Create it on all ranks, before the first step.

    `ddp` is hpcdl's DistributedDataParallel, or torch's over the backend "hpcdl". With torch's, the first step is not
    compressed.

    Gradients are unscaled, divided by the number of ranks if the wrapper averages, clipped if the method clips, summed
    by the method, and scaled again. The method's state is therefore independent of the loss scale. If any rank has an
    inf or NaN in a bucket, the method is skipped, and that bucket's gradients are NaN on all ranks.

    - `exchange`: "flat" compresses among all ranks. With "by_node", the ranks of a node first sum without compression,
      and each then compresses its shard of the sum for the exchange between nodes. If the method needs whole
      parameters, these are distributed among the node's ranks instead. All nodes must have the same number of ranks,
      and the method's state is then tied to the bucket layout.
    - `scaler`: the GradScaler in use, hpcdl's or torch's; by default the one given to hpcdl's wrapper. With a scaler,
      or if the method clips, no bucket is reduced until the last one is ready, because a skipped step must not have
      sent anything.
    - `optimizer`: the optimiser that applies these gradients; only DGC needs it. DGC takes over the momentum of SGD and
      LARS, and applies LARS's trust ratio before the exchange. Other optimisers keep their momentum.
    - `algorithm`: the all-reduce schedule that carries the exchange; with "by_node", the one between nodes.
    - `wire_dtype`: torch.bfloat16 or torch.float16 for the floats that the method sends. This and `algorithm` default
      to those of hpcdl's wrapper.

    Raises ValueError on all ranks for unequal nodes with "by_node", another backend, an algorithm that does not support
    the number of ranks, or options of DGC that contradict the optimiser's.
    """

    def __init__(
        self,
        ddp: DistributedDataParallel | nn.parallel.DistributedDataParallel,
        method: Method,
        *,
        exchange: str = "flat",
        scaler: torch.amp.GradScaler | None = None,
        optimizer: torch.optim.Optimizer | None = None,
        algorithm: str | Callable[..., Any] | None = None,
        wire_dtype: torch.dtype | None = None,
    ) -> None:
        from hpcdl.comm.channel import channel

        if not isinstance(ddp, DistributedDataParallel | nn.parallel.DistributedDataParallel):
            raise TypeError(
                f"Compression takes a DistributedDataParallel, hpcdl.torch's or torch's, not {type(ddp).__module__}."
                f"{type(ddp).__qualname__}: wrap the module by one of them"
            )
        if exchange not in EXCHANGES:
            raise ValueError(f"exchange must be one of {', '.join(EXCHANGES)}, got {exchange!r}")
        ours = ddp.reducer if isinstance(ddp, DistributedDataParallel) else None
        self.method, self.scaler = method, scaler or (ours.scaler if ours else None)
        if isinstance(ours, ExactReducer):
            raise ValueError("same_result adds up whole gradients: leave out either it or Compression")
        self._comm: Any = ours.comm if ours else foreign.communicator(ddp)
        self._average = ours.average if ours else True
        self._inside: MPI.Intracomm | None = None
        self._nodes: list[list[int]] = []
        """What is kept belongs to them, if it is not by parameters."""
        comm = self._comm
        if exchange == "by_node":
            nodes = channel(comm).nodes
            if len(set(map(len, nodes))) > 1:
                raise ValueError(f"by_node needs equally many ranks on all nodes, not {[*map(len, nodes)]}: use flat")
            self._nodes = [*map(list, nodes)]
            self._inside, comm = node_communicators(comm)
        if algorithm is None:  # MPI's own all-reduce cannot carry payloads
            algorithm = ours.allreduce.algorithm if ours and ours.allreduce.algorithm != "native" else "auto"
        self._wire_dtype = wire_dtype or (ours.allreduce.requested_dtype if ours else None)
        self._between = comm
        self.use(algorithm)
        self._correction = correction_for(method, optimizer)
        self.look = False
        """Set this on all ranks to compare the next reduction with the exact sum, which costs a dense all-reduce."""
        self.look_bins: int | None = None
        """If set, `look` compares sketches of this length instead, which estimates the error and sends little."""
        self._told, self._looked = Told(), [0.0, 0.0, 0.0]
        self._held: list[Bucket] = []
        self._recut = False
        """Was a state loaded whose buckets may have been cut at other places?"""
        if ours:
            ours.keep_state_by_bucket()
            ours.hook = self.reduce
        else:
            foreign.serve(ddp, self._add_up, self.reduce)

    def use(self, algorithm: str | Callable[..., Any]) -> None:
        """Switch to this algorithm (a collective call). Raise ValueError if it does not support the number of ranks."""
        if algorithm != "auto":
            hpcdl.allreduce(torch.zeros(1, device=HOST.name), self._between, algorithm=algorithm)
        self.wire = Wire(self._between, algorithm, self._wire_dtype)
        self._all = Wire(self._comm, algorithm if self._inside is None else "auto")
        """For what is not the method's: among all ranks, and in full precision."""

    # ---- one bucket ----------------------------------------------------------------------------------------------

    def reduce(self, bucket: Bucket) -> None:
        """The hook: replace a bucket's gradients by their sum or mean over the ranks."""
        if bucket.index == 0:
            self._held, self._looked = [], [0.0, 0.0, 0.0]
        self._held.append(bucket)
        if not bucket.is_last and (self.scaler or self.method.clip_norm is not None):
            return
        held, self._held = self._held, []
        is_finite = self._is_finite(held)
        scale = self.scaler.get_scale() if self.scaler else 1.0
        divisor = scale * (self._comm.size if self._average else 1)
        factor = self._shortened(held, divisor) / divisor
        for each in held:
            if not is_finite and each.flat.is_floating_point():
                for slot in each.slots:  # not the gaps between them, which stay zeros
                    slot.view.fill_(math.nan)
            elif not _is_compressed(each.flat):
                self._add_up(each)
            else:
                self._compress(each, factor, scale)
        if bucket.is_last:
            self._told.steps += 1
            self._recut = self._recut and not is_finite
            if self.look and is_finite:  # else the next one is looked at
                error, norm, seconds = self._looked
                self._told.plain_seconds = math.nan if self.look_bins else seconds
                self._told.error = math.sqrt(error / norm) if norm else 0.0
                self.look = False

    def _add_up(self, bucket: Bucket) -> None:
        """Without the method."""
        hpcdl.allreduce(bucket.flat, self._comm, op="mean" if self._average else "sum", algorithm=self._all.algorithm)

    def _compress(self, bucket: Bucket, factor: float, scale: float) -> None:
        """Have the method add up what is `factor` times the gradients, and give it the scale that they had."""
        began, waited, flat = perf_counter(), self.wire.seconds + self._all.seconds, bucket.flat.mul_(factor)
        sent = _sent_bytes()
        self._correction.prepare(bucket.slots, self._all)
        self._told.sent_bytes += _sent_bytes() - sent
        exact, seen = None, partial(Sketch("error"), bins=self.look_bins or len(flat))
        if self.look:
            between = perf_counter()
            exact = hpcdl.allreduce(seen(flat), self._comm, algorithm=self._all.algorithm)
            self._looked[2] += perf_counter() - between
            began += perf_counter() - between  # which is not the compression's
        if self._inside is None:
            self._between_nodes(list(_whole(bucket)), len(flat))
        elif self.method.needs_whole:
            self._by_owners(bucket, self._inside)
        else:
            between = perf_counter()
            hpcdl.reduce_scatter(flat, self._inside)
            share = hpcdl.share(len(flat), self._inside)
            in_shared_memory = perf_counter() - between
            pieces = list(_shares(bucket, share))
            if self._recut:
                recut(self.method, bucket, pieces, self._inside)
            self._between_nodes(pieces, share.stop - share.start)
            between = perf_counter()
            hpcdl.allgather(flat, self._inside)
            self.wire.seconds += perf_counter() - between + in_shared_memory
        if exact is not None:
            self._looked[0] += float(seen(flat).sub_(exact).square().sum())
            self._looked[1] += float(exact.square().sum())
        flat.mul_(scale)
        self._told.seconds += perf_counter() - began
        self._told.exchange_seconds += self.wire.seconds + self._all.seconds - waited

    def _by_owners(self, bucket: Bucket, inside: MPI.Intracomm) -> None:
        """Deal whole parameters to the ranks of a node, the largest first, each to the rank that has least."""
        began, loads, mine = perf_counter(), [0] * inside.size, []
        hpcdl.allreduce(bucket.flat, inside)
        self.wire.seconds += perf_counter() - began
        for piece in sorted(_whole(bucket), key=lambda each: -each.values.numel()):
            owner = loads.index(min(loads))
            loads[owner] += piece.values.numel()
            if owner == inside.rank:
                mine.append(piece)
            else:
                piece.values.zero_()
        self._between_nodes(mine, loads[inside.rank])
        began = perf_counter()
        hpcdl.allreduce(bucket.flat, inside)
        self.wire.seconds += perf_counter() - began

    def _between_nodes(self, pieces: list[Piece], n: int) -> None:
        """Have the method reduce so many numbers, and count what is sent: not what travels inside a node."""
        sent = _sent_bytes()
        self.method.reduce(pieces, self.wire)
        self._told.sent_bytes += _sent_bytes() - sent
        self._told.dense_bytes += 2 * (self.wire.size - 1) / self.wire.size * n * 4

    def _shortened(self, buckets: list[Bucket], divisor: float) -> float:
        """How much shorter this rank's gradient is to be, if the method clips."""
        if self.method.clip_norm is None:
            return 1.0
        flats = [each.flat for each in buckets if _is_compressed(each.flat)]
        length = math.hypot(*(float(torch.linalg.vector_norm(each, dtype=torch.float64)) for each in flats)) / divisor
        most = self.method.clip_norm / math.sqrt(self._comm.size)
        return most / length if length > most else 1.0

    def _is_finite(self, buckets: list[Bucket]) -> bool:
        """Are all gradients so, on all ranks?"""
        # The sum is the cheapest look; it may overflow where nothing is wrong, and is then looked into.
        flats = [each.flat for each in buckets if each.flat.is_floating_point()]
        bad = any(not math.isfinite(each.sum().item()) and not bool(each.isfinite().all()) for each in flats)
        return not bool(self._all.max(torch.tensor([float(bad)], device=HOST.name)))

    # ---- what came of it -----------------------------------------------------------------------------------------

    def told(self) -> Told:
        """Return this rank's statistics since the last call."""
        told, self._told = self._told, Told()
        return told

    def residual_norm(self) -> float:
        """Return the norm of all ranks' error-feedback residuals (a collective call)."""
        squares = sum(float(each.square().sum(dtype=torch.float64)) for each in self.method.residuals())
        total = hpcdl.allreduce(torch.tensor([squares], dtype=torch.float64, device=HOST.name), self._comm)
        return math.sqrt(float(total))

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state. It differs between ranks, so each must save it, as `extra` of `save_checkpoint`."""
        own = {"version": VERSION, "method": self.method.name, "nodes": self._nodes, "recut": self._recut}
        return own | self.method.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a `state_dict()`. Raise ValueError if it has a newer format, another method, or another node layout."""
        if version_of(state, "the state of Compression") == 1:
            state = from_version_1(state, self._nodes)
        if state["method"] != self.method.name:
            raise ValueError(f"the state is of {state['method']}, not of {self.method.name}: resume with that one")
        if state["nodes"] != self._nodes:
            raise ValueError(
                f"the error-feedback residuals were saved for the nodes {state['nodes']}, these are {self._nodes}: "
                "start the ranks on such nodes, or do not load this state, and lose the residuals"
            )
        self.method.load_state_dict(state)
        self._recut = state.get("recut", False)


def _sent_bytes() -> int:
    """Return `hpcdl.sent_bytes()` without what other threads send from host memory beside an overlapped hook."""
    return traffic.sent_bytes + thread_sent_bytes()


def _is_compressed(flat: Tensor) -> bool:
    """What has 16 bits or less already is sent as it is."""
    return flat.is_floating_point() and flat.element_size() >= 4


def _whole(bucket: Bucket) -> Iterator[Piece]:
    for name, parameter, gradient in bucket.slots:
        yield Piece(name, gradient, parameter.ndim > 1)


def _shares(bucket: Bucket, share: slice) -> Iterator[Piece]:
    """What of each parameter lies in this rank's share of the bucket."""
    for name, parameter, gradient in bucket.slots:
        start = gradient.storage_offset() - bucket.flat.storage_offset()
        low, high = max(start, share.start), min(start + gradient.numel(), share.stop)
        if low < high:
            yield Piece(f"{name}[{low - start}:{high - start}]", bucket.flat[low:high], parameter.ndim > 1)
