"""The reducer that DistributedDataParallel and DistributedOptimizer share: core.py, with its extensions attached.

Read core.py first. This file chooses the buckets' sizes and whether they overlap backward. `_extension_points` lists
what runs at each extension point; `join()`, `same_result` and `find_unused_parameters` add to it when they are used.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from hpcdl.comm.communicators import interrupt_together
from hpcdl.comm.communicators import own_communicator as own_communicator
from hpcdl.torch.ddp import late, overflow, rebuild, unreduced, unused
from hpcdl.torch.ddp.agreement import NEW_GRADIENT, GlobalStatus, Status
from hpcdl.torch.ddp.buckets import FIXED_MB, MIB, Bucket, Caps, default_caps, fill
from hpcdl.torch.ddp.extension_points import ExtensionPoints
from hpcdl.torch.ddp.gpu_host import check_host
from hpcdl.torch.ddp.hooks import AllReduce, CommHook, spans_nodes
from hpcdl.torch.ddp.overlap import BucketScheduler
from hpcdl.torch.ddp.sparse import SparseGradients
from hpcdl.torch.ddp.tied import TiedEmbeddings
from hpcdl.torch.local_shards import require_plain
from hpcdl.torch.objects import NamedTensors
from hpcdl.torch.private import in_backward

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.torch.ddp.buffers import Buffers
    from hpcdl.torch.ddp.parameter_changes import Changes

_all: weakref.WeakSet[Reducer] = weakref.WeakSet()


def reducers_of(*parameters: Tensor) -> list[Reducer]:
    """Return the reducers that have any of these parameters."""
    ids = set(map(id, parameters))
    return [each for each in list(_all) if not each.index_of.keys().isdisjoint(ids)]


def is_wrapped(parameter: Tensor) -> bool:
    """Return whether a connected DistributedDataParallel reduces this parameter's gradient."""
    return any(each.last_used and not each.is_dropped for each in reducers_of(parameter))


class Reducer(overflow.ScaledReducer):
    """Stores the gradients of the named parameters in buckets, and reduces them. Create it on all ranks."""

    # A wrapper's `Ownership` sets these, and `rivals`.
    is_dropped = False
    is_replaced = False
    """Whether its parameters were wrapped again after its wrapper was dropped."""
    last_used = 0
    """When its wrapper was made or last ran forward, in the order of all wrappers; 0 if it is an optimiser's."""

    def __init__(
        self,
        named_parameters: Iterable[tuple[str, Tensor]],
        comm: MPI.Comm | None,
        *,
        bucket_cap_mb: float | None = None,
        first_bucket_mb: float | None = None,
        algorithm: str | Callable[..., Any] = "auto",
        average: bool = True,
        overlap: bool = False,
        overlap_on_gpu: bool = False,
        spare_core: bool = False,
        wire_dtype: torch.dtype | None = None,
        compare_parameters: bool = True,
        gradient_as_bucket_view: bool = True,
    ) -> None:
        control_comm = own_communicator(comm)
        self.comm = own_communicator(comm, "gradients")
        interrupt_together(control_comm, self.comm)
        self.average = average
        self.overlap = overlap
        self.gradient_as_bucket_view = gradient_as_bucket_view
        self.bucket_cap_mb = bucket_cap_mb
        self._first_bucket_mb = first_bucket_mb
        self._between_nodes = spans_nodes(self.comm)
        self._spare_core = spare_core
        self._overlaps_on_gpu = overlap_on_gpu

        self.sparse = SparseGradients()
        self.tied = TiedEmbeddings()
        # The wrappers set the rest.
        self.rivals: list[weakref.ref[Reducer]] = []
        """The reducers of other wrappers of the same parameters, unless one of the wrappers is inside the other."""
        self.changes: Changes | None = None
        self.buffers: Buffers | None = None
        self.on_change: Callable[[NamedTensors], object] = lambda _: None
        """Called with the parameters that were unfrozen, converted or added, once all ranks have the same."""

        allreduce = AllReduce(self.comm, algorithm, wire_dtype, average=average)
        super().__init__(allreduce, control_comm, self._extension_points(), compare_parameters=compare_parameters)
        self._build_buckets(
            [(name, each) for name, each in named_parameters if each.requires_grad], existing_buckets=[]
        )
        _all.add(self)

    def _extension_points(self) -> ExtensionPoints[Reducer]:
        """Return what runs at each extension point. Several are collective calls, so their order matters."""
        return ExtensionPoints(
            before_pass=[Reducer._before_pass, self.tied.hook_output_layer],
            store_gradient=self.sparse.store_gradient,
            before_start=[overflow.check_bucket, self.tied.save_sent_gradient, late.divert_late_gradients],
            before_exchange=[
                overflow.report_overflow,
                self.tied.find_changed_rows,
                late.report_late_gradients,
                self.sparse.report_sparse_dims,
                _report_buffers,
            ],
            after_exchange=[rebuild.check_changed_on_all_ranks, self.tied.check_same_tables],
            skip_sum=[overflow.skip_hook],
            after_sum=[_restore_storage, self.tied.reduce_changed_rows, late.reduce_late_gradients],
            after_reduction=[unused.expose_residuals, self.sparse.exchange_touched_rows, _broadcast_buffers],
            after_abort=[late.clear_buckets, self.tied.set_gradients],
        )

    def _before_pass(self) -> None:
        """Update the buckets, and find the gradients that the program has supplied."""
        self.refresh()
        self.user_gradients.find()
        # A hook on all optimisers slows their steps and the compiler, so only the first passes have it.
        if not self.reductions and self.last_used and self.comm.size > 1 and in_backward():
            unreduced.refuse_steps_in_this_pass(self)

    # ---- the buckets ---------------------------------------------------------------------------------------------

    def _build_buckets(self, named_parameters: NamedTensors, existing_buckets: list[Bucket]) -> None:
        """Make buckets for these parameters, after the existing ones (a collective call)."""
        require_plain(named_parameters)
        buckets = fill(named_parameters, self._caps(named_parameters), self.comm, existing_buckets)
        on_gpu = not all(bucket.device.is_host for bucket in buckets)
        if on_gpu:
            self.overlap |= self._overlaps_on_gpu
            check_host(self.comm, overlaps=self.overlap)
        scheduler = None
        if self.overlap:
            scheduler = BucketScheduler(buckets, between_nodes=self._between_nodes, eager=self._spare_core or on_gpu)
        self.set_buckets(buckets, scheduler)
        self.tied.find_tables(self)

    def _caps(self, named_parameters: Sequence[tuple[str, Tensor]]) -> Caps:
        """Return the bucket sizes for these parameters: the user's, or else the defaults for this number of nodes."""
        from hpcdl.comm.channel import channel

        caps = default_caps(sum(each.nbytes for _, each in named_parameters), len(channel(self.comm).nodes))
        if self.bucket_cap_mb is not None:
            caps = Caps(int(self.bucket_cap_mb * MIB))
        return caps._replace(first=None if self._first_bucket_mb is None else int(self._first_bucket_mb * MIB))

    def resize(self, bucket_cap_mb: float | None) -> None:
        """Rebuild the buckets for another size limit, between steps (a collective call). Gradients are kept."""
        before = self._caps(self.reduced_parameters)
        self.bucket_cap_mb = bucket_cap_mb
        if self._caps(self.reduced_parameters) != before:
            self.refresh()
            self._build_buckets(self.named_parameters(), existing_buckets=[])
            if self.changes:
                self.changes.cover(list(self.reduced_parameters))

    def keep_state_by_bucket(self) -> None:
        """Prepare for a hook with state: unless a size was given, use one that does not depend on the nodes.

        A collective call.
        """
        if self.bucket_cap_mb is None:
            self.resize(FIXED_MB)

    def use_comm_hook(self, hook: CommHook) -> None:
        """Reduce with this hook, and turn overlap off: on the thread of backward it may use any communicator."""
        if self.hook is not self.allreduce or self.allreduce.wire_dtype:
            raise RuntimeError("there is a communication hook (or wire_dtype) already: make a new wrapper for another")
        self.keep_state_by_bucket()
        self.hook = hook
        self.overlap = False
        self._overlaps_on_gpu = False
        self.scheduler = None

    # ---- for the wrappers ----------------------------------------------------------------------------------------

    @property
    def synchronises(self) -> bool:
        """False while backward passes only accumulate, as inside `no_sync()`."""
        return self.sync.enabled

    @synchronises.setter
    def synchronises(self, value: bool) -> None:
        self.sync.enabled = value

    def named_parameters(self) -> NamedTensors:
        """Return the parameters whose gradients are reduced, in the module's or optimiser's order."""
        if self.changes is None:
            return []
        return [(name, each) for name, each in self.changes.source.named_parameters() if each.requires_grad]

    def parameters(self) -> list[Tensor]:
        """Return the parameters that have a place in the reduction, also those frozen since."""
        return [each for _, each in self.reduced_parameters]

    def all_parameters(self) -> Iterator[Tensor]:
        """Yield `parameters`, and then those without a place yet. Listing these is slow, so it is done last."""
        for _, parameter in self.reduced_parameters:
            yield parameter
        if self.changes:
            yield from (each for each in self.changes.source.parameters() if id(each) not in self.index_of)

    @property
    def unused(self) -> list[str]:
        """The trainable parameters that no rank gave a gradient between the last two reductions."""
        ids = {
            id(each)
            for (_, each), code in zip(self.reduced_parameters, self._usage, strict=False)
            if code < NEW_GRADIENT
        }
        return [name for name, each in self.named_parameters() if id(each) in ids]

    def _on_first_gradient(self, parameter: Tensor) -> bool:
        """Begin a backward pass that bypasses the wrapper, also if it has reached a parameter unfrozen since.

        Return False instead if the wrapper is gone, or if the gradient is another wrapper's.
        """
        if self.is_dropped or (self.rivals and self._yields(parameter)):
            return False
        if id(parameter) in self.index_of or any(each is parameter for _, each in self.named_parameters()):
            gradient = parameter.grad  # `prepare_pass` may drop it, or clear the bucket that holds it
            if self._reduction_pending and gradient is not None:
                gradient = gradient.clone()
            self.begin_backward()
            if parameter.grad is not gradient:
                parameter.grad = gradient
            if self.user_gradients.tensors and id(parameter) in self.index_of:
                self.user_gradients.drop_if_new(self.index_of[id(parameter)])
        return True

    def _yields(self, parameter: Tensor) -> bool:
        """Return whether another wrapper of this parameter is in this backward pass, or has been used more recently."""
        for reference in self.rivals:
            rival = reference()
            if rival is None or id(parameter) not in rival.index_of:
                continue
            is_more_recent = rival.last_used > self.last_used and not rival.is_dropped
            if rival.final_callback() is not None or is_more_recent:
                return True
        return False

    def refresh(self) -> bool:
        """Give buckets to parameters that were unfrozen, converted or added, and return whether there were any.

        If there were, it is a collective call.
        """
        # `changes` tracks which parameters have a bucket, and with what type and layout.
        if self.changes is None:
            return False
        changed = self.changes.find()
        if not changed:
            return False
        rebuild.check_same_changes(self, changed)
        self._rebuild(self.changes, changed)
        # Record the new state as the one to compare with, and notify the wrapper.
        self.changes.cover(list(self.reduced_parameters))
        self.on_change(changed)
        return True

    def _rebuild(self, changes: Changes, changed: NamedTensors) -> None:
        """Replace the buckets that the `changed` parameters have made obsolete (a collective call)."""
        self._build_buckets(*rebuild.plan_rebuild(self, changes, changed))

    def reduce_zeros(self) -> None:
        """Take part in the other ranks' next rebuild or reduction, with zeros as gradients (a collective call)."""
        if not self.refresh():
            with self.user_gradients.set_aside():
                self.drop_gradients()
                self.reduce_buckets(Status())
                self.drop_gradients()

    def drop_gradients(self) -> None:
        """Set all gradients to None."""
        for _, parameter in self.reduced_parameters:
            parameter.grad = None


def _restore_storage(reducer: Reducer, _: GlobalStatus) -> None:
    """After the all-reduce, point each bucket back at the memory in which its persistent plan left the result.

    If a gradient was sent to another process meanwhile, torch has moved the bucket's storage to shared memory.
    """
    if reducer.hook is reducer.allreduce:
        for bucket in reducer.buckets:
            bucket.restore_storage(copy=False)


def _report_buffers(reducer: Reducer, status: Status) -> None:
    """Add a checksum of the module buffers' names, shapes and types to the status that the ranks exchange.

    If it is the same on all ranks, the buffers can be broadcast without comparing them one by one.
    """
    # No broadcast follows if the exchange only reports a failed backward pass or a changed layer (`reduces` is false).
    if reducer.buffers and status.reduces:
        status.buffers = reducer.buffers.checksum()


def _broadcast_buffers(reducer: Reducer, global_status: GlobalStatus) -> None:
    """Give all ranks the root's buffers (a collective call).

    These are the module's buffers. All ranks have the same shapes if their highest and lowest checksums are equal.
    """
    if reducer.buffers:
        reducer.buffers.broadcast(same_layout=global_status.buffers == global_status.lowest.buffers)
