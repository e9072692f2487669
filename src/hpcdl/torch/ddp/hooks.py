"""How a bucket of gradients is added up over the ranks: a function, of which there are several, or one of your own."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, TypeAlias, cast

import torch
from torch import Tensor

import hpcdl
from hpcdl.arrays.handoff import stream_ordered
from hpcdl.collectives.catalogue import resolve
from hpcdl.torch.ddp.buckets import Bucket
from hpcdl.torch.narrow_sums import of_raw_terms

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.runtime.plan import Plan

Hook: TypeAlias = Callable[[Bucket], object]
"""Replaces a bucket's gradients, in place, by their sum or mean over the ranks; called in the order of the buckets."""

Stages: TypeAlias = "Callable[[Bucket], Iterator[Plan]]"
"""Yields the plans that reduce a bucket; each must have run before the next is asked for."""


class AllReduce:
    """The default hook. It stays the same object when the buckets change, so another hook may wrap it."""

    stages: Stages
    any_order = False
    """Whether the ranks may start the buckets in different orders, and several at a time."""
    algorithms: Sequence[str] = ()
    """The one that runs for each bucket; empty with a `wire_dtype`."""

    def __init__(
        self, comm: MPI.Intracomm, algorithm: str | Callable[..., Any], wire_dtype: torch.dtype | None, *, average: bool
    ) -> None:
        self.wire_dtype = wire_dtype if wire_dtype and spans_nodes(comm) else None
        self.algorithm, self.requested_dtype = algorithm, wire_dtype
        self._comm, self._average, self.op = comm, average, "mean" if average else "sum"

    def bind(self, buckets: Sequence[Bucket]) -> None:
        """Plan the all-reduce of these buckets (a collective call)."""
        options: dict[str, Any] = {"algorithm": self.algorithm, "average": self._average}
        if self.wire_dtype:
            self.stages, plans = half_precision_stages(buckets, self._comm, self.wire_dtype, **options)
        else:
            self.stages, plans = allreduce_stages(buckets, self._comm, **options)
            self.algorithms = [plan.about.algorithm if plan.about else "" for plan in plans]
        # MPI matches its own collectives by their order, and so does a device's communication stream.
        uses_schedules = all(plan.about and plan.about.algorithm != "native" for plan in plans)
        self.any_order = uses_schedules and all(bucket.device.is_host for bucket in buckets)

    def __call__(self, bucket: Bucket) -> None:
        with nullcontext() if bucket.device.is_host else stream_ordered():
            for plan in self.stages(bucket):
                plan()


class GradBucket:
    """A bucket as a hook of `register_comm_hook` sees it, with the methods of torch.distributed.GradBucket."""

    def __init__(self, bucket: Bucket) -> None:
        self._bucket = bucket

    def index(self) -> int:
        """Return its position in the order in which buckets are reduced, from 0."""
        return self._bucket.index

    def is_last(self) -> bool:
        """Return whether it is the last one of this backward pass."""
        return self._bucket.is_last

    def buffer(self) -> Tensor:
        """Return all its gradients as one flat tensor, with gaps of zeros between them."""
        return self._bucket.flat

    def set_buffer(self, tensor: Tensor) -> None:
        """Copy a tensor of the buffer's length into it."""
        self._bucket.flat.copy_(tensor.reshape(-1))

    def gradients(self) -> list[Tensor]:
        """Return each parameter's gradient, as a view of the buffer."""
        return [slot.view for slot in self._bucket.slots]

    def parameters(self) -> list[Tensor]:
        """Return the parameters, in the same order."""
        return [slot.parameter for slot in self._bucket.slots]

    def names(self) -> list[str]:
        """Return their names, in the same order. Keep state by these, as buckets change when layers do."""
        return [slot.name for slot in self._bucket.slots]


class CommHook:
    """A hook in torch's form: `function(state, bucket)` returns the reduced tensor, or a future of it."""

    def __init__(self, state: Any, function: Callable[[Any, GradBucket], Any]) -> None:
        self._state, self._function = state, function

    def __call__(self, bucket: Bucket) -> None:
        result = self._function(self._state, GradBucket(bucket))
        result = result.wait() if hasattr(result, "wait") else result
        if isinstance(result, list | tuple) and len(result) == 1:  # as the futures of torch's collectives give it
            (result,) = result
        if not isinstance(result, Tensor) or result.numel() != len(bucket.flat):
            got = f"one of {result.numel()}" if isinstance(result, Tensor) else type(result).__name__
            raise TypeError(f"a communication hook must return a tensor of {len(bucket.flat)} elements, got {got}")
        if result.data_ptr() != bucket.flat.data_ptr():
            bucket.flat.copy_(result.reshape(-1))


def allreduce_hook(comm: MPI.Comm | None, bucket: GradBucket) -> Tensor:
    """Average a bucket over the ranks: the plain hook for `register_comm_hook`, and a part of others."""
    buffer: Tensor = hpcdl.allreduce(bucket.buffer(), comm, op="mean")
    return buffer


def allreduce_stages(
    buckets: Sequence[Bucket], comm: MPI.Intracomm, *, average: bool, algorithm: str | Callable[..., Any]
) -> tuple[Stages, list[Plan]]:
    """The all-reduce of each bucket, bound once, and all its plans."""
    op = "mean" if average else "sum"
    plans = [
        _label_for_trace(bucket, hpcdl.plan_allreduce(bucket.flat, comm, op=op, algorithm=algorithm))
        for bucket in buckets
    ]
    return lambda bucket: iter([plans[bucket.index]]), plans


def half_precision_stages(
    buckets: Sequence[Bucket],
    comm: MPI.Intracomm,
    dtype: torch.dtype,
    *,
    average: bool,
    algorithm: str | Callable[..., Any] = "auto",
) -> tuple[Stages, list[Plan]]:
    """The all-reduce that sends 32 or 64 bits as 16 bits between nodes, and adds them in float32.

    A node's ranks add up their gradients as they are. Each then rounds its share of that sum once, sends it to its
    peers on the other nodes, and rounds the mean once. Where the nodes have unequal numbers of ranks, every rank rounds
    its own gradients and sends them to all others.

    A named schedule runs among all ranks, or with by_node between the nodes, and rounds each partial sum that it sends.
    """
    from hpcdl.comm.channel import channel
    from hpcdl.runtime.compile.relay import UNSCHEDULED, relayed

    intra_node, inter_node = node_communicators(comm)
    relay, divisor = None, intra_node.size  # a sum might leave what 16 bits can hold
    if algorithm not in UNSCHEDULED:
        outer, flat = resolve(algorithm) if isinstance(algorithm, str) else ("", "")
        if outer == "by_node" and intra_node.size > 1:
            algorithm = flat
        else:
            intra_node, inter_node = (
                channel(comm).other("alone", lambda: cast("MPI.Intracomm", comm.Split(comm.rank))),
                comm,
            )
        relay, divisor = relayed(algorithm), comm.size

    def bind(bucket: Bucket) -> tuple[Tensor, Tensor, Plan, Plan, Plan]:
        shard = (bucket.flat if bucket.plan_memory is None else bucket.plan_memory)[
            hpcdl.share(len(bucket.flat), intra_node)
        ]
        half_shard = torch.empty_like(
            shard, dtype=dtype if shard.dtype in (torch.float32, torch.float64) else shard.dtype
        )
        op, name = ("sum", relay) if relay else ("mean", of_raw_terms(half_shard, inter_node, algorithm))
        return (
            shard,
            half_shard,
            _label_for_trace(bucket, hpcdl.plan_reduce_scatter(bucket.flat, intra_node)),
            _label_for_trace(bucket, hpcdl.plan_allreduce(half_shard, inter_node, op=op, algorithm=name)),
            _label_for_trace(bucket, hpcdl.plan_allgather(bucket.flat, intra_node)),
        )

    bound = [bind(bucket) for bucket in buckets]

    def stages(bucket: Bucket) -> Iterator[Plan]:
        shard, half_shard, reduce_scatter, allreduce, allgather = bound[bucket.index]
        yield reduce_scatter
        half_shard.copy_(shard.div_(divisor))
        yield allreduce
        shard.copy_(half_shard)
        yield allgather
        if not average:
            bucket.flat.mul_(comm.size)

    return stages, [plan for each in bound for plan in each[2:]]


def _label_for_trace(bucket: Bucket, plan: Plan) -> Plan:
    """The plan, of which a trace tells the bucket."""
    assert plan.about is not None
    plan.about.bucket = bucket.index
    return plan


def node_communicators(comm: Any) -> tuple[MPI.Intracomm, ...]:
    """Who adds up inside a node, and who then speaks between the nodes; made once for a communicator.

    Where the nodes have unequal numbers of ranks, every rank is alone inside, and all speak with all.
    """
    from hpcdl.comm.channel import channel

    state = channel(comm)
    same_size = len(set(map(len, state.nodes))) == 1
    intra_node = state.other("lanes", lambda: comm.Split(state.node[0] if same_size else comm.rank, comm.rank))
    return intra_node, state.other("between lanes", lambda: comm.Split(intra_node.rank, comm.rank))


def spans_nodes(comm: MPI.Intracomm) -> bool:
    """Are there several nodes?"""
    from hpcdl.comm.channel import channel

    return len(channel(comm).nodes) > 1
