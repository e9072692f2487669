"""Exact sums under `DistributedDataParallel(same_result=True)`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import nn

import hpcdl
from hpcdl.errors import in_step
from hpcdl.torch.ddp.gradients import can_take_result
from hpcdl.torch.ddp.guards import listen
from hpcdl.torch.ddp.reducer import Reducer
from hpcdl.torch.ddp.status import DENSE, NEW_GRADIENT, Status
from hpcdl.torch.exact.device_sums import sums_for
from hpcdl.torch.exact.members import AllRanks, host_vector
from hpcdl.torch.exact.model_state import StateGuard, Summary
from hpcdl.torch.exact.sums import HostSums
from hpcdl.torch.objects import NamedTensors
from hpcdl.torch.private import in_backward, version
from hpcdl.utils.uncompiled import never_compiled, never_traced

if TYPE_CHECKING:
    from mpi4py import MPI

NO_INDEX = -1


@never_compiled
class ExactReducer(Reducer):
    """Exact sums under DistributedDataParallel, where each backward pass is a micro-batch.

    A micro-batch cannot be recomputed here, so all gradients are kept as floats until the ranks have agreed on their
    fixed-point scales.
    """

    def __init__(
        self,
        model: nn.Module,
        comm: MPI.Comm | None,
        *,
        algorithm: Any,
        compare_parameters: bool = True,
        gradient_as_bucket_view: bool = False,
        **options: Any,
    ) -> None:
        super().__init__((), comm, compare_parameters=False, **options)  # the guard compares buffers too
        # MPI's own all-reduce may not take device memory.
        make = HostSums if algorithm == "native" else sums_for
        self._sums = make(model, self.comm, inf, in_memory=algorithm == "auto")
        self._micro_batches = 0
        self._reduce = partial(hpcdl.allreduce, comm=self.comm, algorithm=algorithm)
        self._version: int | None = None
        self._guard = StateGuard(model, compare=compare_parameters)
        self._steps = 0
        self._set_parameters(self._sums.named_parameters)
        self._parameters = [each for _, each in self.reduced_parameters]
        self._unstepped: dict[int, int] = {}
        """The parameters whose reduced gradient no step has used yet, with their versions."""
        self._carried: dict[int, torch.Tensor] = {}
        """Those gradients, set aside until the next reduction adds to them."""
        self._uses_views = gradient_as_bucket_view
        self._results: list[torch.Tensor | None] = [None] * len(self.reduced_parameters)
        """The tensors that this reducer or autograd has made `.grad`. Any other is the program's."""
        self._supplied: dict[int, torch.Tensor] = {}
        """The program's, which get the next result."""
        self._had_local_forward = False
        """Whether this step has had a forward pass with `require_backward_grad_sync` off."""
        self._reached_request = False
        """Whether the running backward pass has reached the outputs of one with the flag on."""
        listen(self)

    def _rebuild(self, changed: NamedTensors) -> None:
        """Refuse a changed layer: the sums have a fixed set of parameters."""
        raise in_step(
            RuntimeError(
                f"{changed[0][0]} was unfrozen, added or replaced after the module was wrapped with "
                "same_result=True: wrap the module again after such a change"
            )
        )

    def _rebuild_all(self) -> None:
        """Do nothing: exact sums have no buckets, and they keep the module's order of the parameters."""

    def prepare_pass(self) -> None:
        """Before a forward or a backward pass: begin the step if necessary, and clear `.grad` for the micro-batch."""
        if self._reduction_pending:
            self._micro_batches = 0
            self._version = None
            self._carried = {}
        super().prepare_pass()
        self._begin_step()
        self._clear_gradients(carry=in_backward())  # after forward, the loop may still clear them, or step

    def _clear_gradients(self, *, carry: bool) -> None:
        """Drop the gradients that a step has used. With `carry`, set the others aside."""
        if self._unstepped:
            self._forget_manual_step()
        for index, (_, parameter) in enumerate(self.reduced_parameters):
            gradient = parameter.grad
            if gradient is None:
                continue
            if gradient is not self._results[index] and can_take_result(gradient, parameter):
                self._supplied[index] = gradient
            if index not in self._unstepped:
                parameter.grad = None
            elif carry:
                self._carried[index] = gradient.clone()  # the next sum reuses its memory
                parameter.grad = None
        if carry:
            self._unstepped = {}

    def _forget_manual_step(self) -> None:
        """Detect an update without an optimiser: all parameters that have a gradient were changed in place."""
        for index, before in self._unstepped.items():
            parameter = self.reduced_parameters[index][1]
            if parameter.grad is not None and version(parameter) == before:
                return
        self._unstepped = {}

    @never_traced
    def before_forward(self) -> list[int]:
        """Return the parameters that still await their step, for `after_forward`."""
        return [index for index, old in self._unstepped.items() if version(self.reduced_parameters[index][1]) == old]

    @never_traced
    def after_forward(self, unchanged: list[int]) -> Callable[..., None]:
        """Return the method of this class to call when the gradients of the module's outputs arrive."""
        # What forward does to a parameter, such as a clamp, is no step.
        for index in unchanged:
            if index in self._unstepped:
                self._unstepped[index] = version(self.reduced_parameters[index][1])
        if not self._micro_batches and torch.is_grad_enabled() and not in_backward():
            now = sum(map(version, self._parameters))
            if now != self._version:  # keep the snapshot of the buffers, which forward has updated too
                self._guard.remember_parameters()
                self._version = now
        # A forward pass for a metric must not end the step early, so a request counts only if backward reaches it.
        self.sync.requested = False
        if self.sync.enabled and self.sync.required:
            return ExactReducer._begin_requested_backward
        self._had_local_forward |= torch.is_grad_enabled()
        return ExactReducer.begin_backward

    def _begin_requested_backward(self, *_: object) -> None:
        """The output hook of a forward pass that ran with `require_backward_grad_sync` on."""
        self._reached_request = True
        self.begin_backward()

    def _add_carried(self) -> None:
        """Add the gradients that were set aside to `.grad`, and mark all gradients as not yet used by a step."""
        while self._carried:
            index, earlier = self._carried.popitem()
            parameter = self.reduced_parameters[index][1]
            if parameter.grad is not None:
                parameter.grad = earlier + parameter.grad
            elif earlier.any():  # an unused parameter keeps None, also after zero_grad(set_to_none=False)
                parameter.grad = earlier
        self._unstepped = {index: version(each) for index, (_, each) in enumerate(self.reduced_parameters)}
        if self._supplied or not self._uses_views:
            self._copy_results()
        else:
            self._results = [each.grad for each in self._parameters]

    @torch.no_grad()
    def _copy_results(self) -> None:
        """Copy the gradients to the tensors that the program has supplied, or without views to new ones."""
        for index, parameter in enumerate(self._parameters):
            if (gradient := parameter.grad) is None:
                continue
            if (supplied := self._supplied.pop(index, None)) is not None and supplied.dtype is gradient.dtype:
                parameter.grad = supplied.copy_(gradient)
                self._results[index] = None
            else:
                parameter.grad = self._results[index] = gradient if self._uses_views else gradient.clone()

    def before_update(self, optimizer: torch.optim.Optimizer) -> None:
        """Mark the optimiser's gradients as used. Not every optimiser changes the parameters' version counters."""
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                self._unstepped.pop(self.index_of.get(id(parameter), NO_INDEX), None)

    def _on_first_gradient(self, parameter: torch.Tensor) -> bool:
        """Begin a pass that has bypassed the wrapper. Autograd has already added to this parameter's gradient."""
        if self.is_dropped or (self.rivals and self._yields(parameter)):
            return False
        if (first := self.index_of.get(id(parameter), NO_INDEX)) in self._supplied:  # set aside, so this is autograd's
            self._results[first] = parameter.grad
        self._unstepped.pop(self.index_of.get(id(parameter), NO_INDEX), None)
        for index in self._unstepped:  # so the others accumulate too: forward may be what has changed them
            self._unstepped[index] = version(self._parameters[index])
        return super()._on_first_gradient(parameter)

    def _begin_step(self) -> None:
        """Snapshot the model before a step's first micro-batch, and again if its parameters have changed since."""
        if self._micro_batches:
            return
        now = sum(map(version, self._parameters))
        if self._version != now:
            self._sums.begin()
            self._guard.begin(self._steps)
            self._version = now

    def _store_gradient(self, index: int) -> None:
        """Do nothing: the gradient stays in `.grad` until backward ends."""

    def _end_backward(self, *, will_reduce: bool) -> None:
        """Move the micro-batch's gradients and buffer changes into the sums, and reduce if this was the last one."""
        will_reduce |= self.sync.enabled and self._reached_request and self._had_local_forward
        self._reached_request = False
        arrived = [(index, each) for index, (_, each) in enumerate(self.reduced_parameters) if each.grad is not None]
        for index, parameter in arrived:
            self._sums.add(index, parameter.grad)  # type: ignore[arg-type]
            parameter.grad = None
        if arrived:  # else the pass has reached no parameter, and is no micro-batch
            self._sums.end_part()
            self._guard.end_part()
            self._micro_batches += 1
        elif not self._micro_batches:
            self._add_carried()
        super()._end_backward(will_reduce=will_reduce and bool(arrived))

    def reduce(self) -> None:
        """Sum the micro-batches of all ranks into `.grad` (a collective call)."""
        self._begin_step()
        self._clear_gradients(carry=True)
        self.exchange_status(Status(completed=True))
        parts = int(self._reduce(torch.from_numpy(np.array([self._micro_batches]))))
        maxima = self._reduce(host_vector([*self._guard.summary(), *self._sums.largest()]), op="max").tolist()
        self._micro_batches = 0
        self._version = None
        self._had_local_forward = False
        self._reset()  # first, so that all ranks are between steps if the check raises
        summary = Summary(*maxima[: len(Summary._fields)])
        magnitudes = maxima[len(Summary._fields) :]
        self._guard.check(summary, parts, AllRanks(self.comm))
        self._steps += 1
        self._sums.fit(magnitudes, parts)
        self._sums.add_up(self._reduce, average=self.average)
        self._sums.hand_over()
        self._add_carried()

    def _usage_codes(self) -> list[int]:
        """Report every parameter as used: the sums hold the gradients, so `.grad` is None."""
        return [DENSE + NEW_GRADIENT * (index in self._new_gradients) for index in range(len(self._parameters))]
