"""The broadcast of buffers before a training pass, by the rule of torch's wrapper. Other passes stay local."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import torch
from torch import Tensor, nn

from hpcdl.torch.ddp.parameter_changes import Wrapped
from hpcdl.torch.ddp.reducer import Reducer
from hpcdl.torch.ddp.status import Status
from hpcdl.torch.norm import SyncBatchNorm
from hpcdl.torch.objects import tensor_problem
from hpcdl.torch.private import in_backward, in_trace, in_transform, outside_modes
from hpcdl.utils.uncompiled import never_traced

NORMS = {
    *(nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d, nn.SyncBatchNorm, SyncBatchNorm),
    *(nn.InstanceNorm1d, nn.InstanceNorm2d, nn.InstanceNorm3d),
}
STATISTICS = ("running_mean", "running_var", "num_batches_tracked")
"""The output of these layers does not depend on these buffers in training mode. That of a subclass may."""


class ForwardBuffers:
    """Gives a wrapper's training passes the root's buffers, whatever the program has written to them."""

    def __init__(self, reducer: Reducer, wrapped: Wrapped) -> None:
        never_traced(ForwardBuffers)
        self._reducer = reducer
        self._wrapped = wrapped
        self._is_accumulating = False
        """Whether a pass under `no_sync()` has run since the last reduction. torch broadcasts only before the first."""
        self._reductions = reducer.reductions
        self._before_evaluation: dict[str, Tensor] | None = None

    def before_forward(self) -> None:
        """Broadcast the buffers if a training pass begins that may read one. Then it is a collective call."""
        reducer = self._reducer
        if not reducer.buffers or in_backward() or in_transform() or in_trace():
            return
        if self._reductions != reducer.reductions:
            self._reductions = reducer.reductions
            self._is_accumulating = False
        if not torch.is_grad_enabled():
            self._before_evaluating()
            return
        if self._wrapped.module.training or reducer.trains_in_eval_mode:
            if not self._is_accumulating and self._may_read_buffers():
                self._broadcast()
            self._is_accumulating = not (reducer.sync.enabled and reducer.sync.required)
        self._before_evaluation = None

    def _may_read_buffers(self) -> bool:
        """Return whether the module has other buffers than the statistics of normalisation layers that train."""
        buffers = self._wrapped.buffers()
        if not buffers:
            return False
        norms = [layer for layer in self._wrapped.layers() if type(layer) in NORMS and layer.training]
        unread = {id(layer._buffers.get(name)) for layer in norms for name in STATISTICS}
        return not unread.issuperset(map(id, buffers))

    def _before_evaluating(self) -> None:
        """Copy the buffers. torch broadcasts now, and not before the next training pass; but this rank may be alone."""
        if self._before_evaluation is not None or self._is_accumulating:
            return
        named_buffers = self._plain_buffers() if self._may_read_buffers() else {}
        with outside_modes():
            self._before_evaluation = {name: buffer.clone() for name, buffer in named_buffers.items()}

    def _plain_buffers(self) -> dict[str, Tensor]:
        named_buffers = self._wrapped.named_buffers()
        return {name: each.data for name, each in named_buffers if not (tensor_problem(each) or each.is_inference())}

    def _broadcast(self) -> None:
        """Agree in host memory, and broadcast. The host does not wait for a GPU."""
        reducer = self._reducer
        assert reducer.buffers
        with outside_modes():
            has_evaluated = bool(self._before_evaluation)
            status = Status(forward=True, evaluated=has_evaluated, buffers=reducer.buffers.checksum())
            global_status = reducer.exchange_status(status)
            with self._as_before_evaluation() if global_status.lowest.evaluated else nullcontext():
                reducer.broadcast_buffers(global_status)

    @contextmanager
    def _as_before_evaluation(self) -> Iterator[None]:
        """Inside, the buffers are as before the evaluation. Those that have changed since then keep their change."""
        assert self._before_evaluation is not None
        changes = []
        for name, buffer in self._plain_buffers().items():
            latest = buffer.clone()
            earlier = self._before_evaluation.get(name)
            if earlier is not None and _kind(earlier) == _kind(buffer):
                buffer.copy_(earlier)
                has_changed = (latest != earlier).any()
            else:
                has_changed = buffer.new_ones((), dtype=torch.bool)
            changes.append((buffer, latest, has_changed))
        yield
        for buffer, latest, has_changed in changes:
            buffer.copy_(torch.where(has_changed, latest, buffer))


def _kind(tensor: Tensor) -> object:
    return tensor.shape, tensor.dtype, tensor.device
