"""The sum of a pipeline stage's gradients over its replicas, in buckets that may start during backward."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

import hpcdl
from hpcdl.arrays.device import HOST
from hpcdl.compress.updates import UpdateCompression
from hpcdl.compress.wire import Wire
from hpcdl.torch.ddp.buckets import Bucket, Slot, group
from hpcdl.torch.ddp.overlap import SequentialHooks
from hpcdl.torch.finite import is_finite

_NONE, _SPARSE, _DENSE = range(3)


def local_part(tensor: Tensor) -> Tensor:
    """This rank's part of what may be split among several."""
    return tensor.to_local() if isinstance(tensor, DTensor) else tensor


class ReplicaSum:
    """Sums the gradients of a step: call `begin`, run the last backward pass in `overlapping`, and call `finish`.

    A bucket is allocated when it starts, and takes the place of its gradients. The parameters in `tied` are summed
    last, alone and uncompressed, as the stages that share them must get the same bits.
    """

    def __init__(
        self,
        stage: nn.Module,
        replicas: Any,
        tied: Collection[Tensor],
        compression: UpdateCompression | None,
        *,
        bucket_bytes: int,
        overlap: bool,
    ) -> None:
        self._stage, self._replicas, self._tied, self._compression = stage, replicas, set(tied), compression
        self._bucket_bytes, self._overlap = bucket_bytes, overlap
        self._wire: Wire | None = None
        self._thread = SequentialHooks() if overlap and compression else None
        """Compresses beside backward. Plain sums are asynchronous calls of the process group."""

    @torch.no_grad()
    def begin(self, loss_scale: float) -> None:
        """Plan the buckets of the parameters that are trainable now."""
        named_parameters = self._stage.named_parameters()
        self._names: dict[Tensor, str] = {each: name for name, each in named_parameters if each.requires_grad}
        loose = [each for each in self._names if each not in self._tied]
        numbers = group([*map(local_part, loose)], self._bucket_bytes)
        self._planned = [[loose[number] for number in sorted(each)] for each in numbers]
        self._started: list[Bucket] = []
        self._kinds: dict[Tensor, int] = {}
        self._placements: dict[Tensor, Any] = {}
        self._works: list[Any] = []
        self._loss_scale, self._is_finite = loss_scale, True
        if self._compression:
            self._saved_compression_state = self._compression.state_dict()
            if self._wire is None or self._wire.algorithm != self._replicas.algorithm("allreduce"):
                self._wire = Wire(self._replicas.channel.other("updates"), self._replicas.algorithm("allreduce"))

    @contextmanager
    def overlapping(self) -> Iterator[None]:
        """Inside, a bucket starts once it has its gradients. All replicas start them in the same order."""
        missing = [set(each) for each in self._planned]

        def arrived(index: int, parameter: Tensor) -> None:
            missing[index].discard(parameter)
            while len(self._started) < len(missing) and not missing[len(self._started)]:
                self._start_next()

        with ExitStack() as hooks:
            for index, members in enumerate(self._planned if self._overlap else ()):
                for each in members:
                    register: Callable[..., Any] = each.register_post_accumulate_grad_hook
                    hooks.enter_context(register(partial(arrived, index)))
            yield

    @torch.no_grad()
    def finish(self) -> None:
        """Give each parameter the sum of its gradients (a collective call). One that no replica has used keeps None."""
        while len(self._started) < len(self._planned):
            self._start_next()
        # What is in .grad now is tied, or came after its bucket had started, as it may with reentrant checkpoints.
        local_kinds = [[self._kinds.get(each, _NONE), _kind(each.grad)] for each in self._names]
        kinds = torch.tensor([*local_kinds, [_NONE, _NONE]], device=HOST.name)
        if self._thread:
            self._thread.wait()
        dist.all_reduce(kinds, dist.ReduceOp.MAX, self._replicas)
        views = {slot.parameter: slot.view for bucket in self._started for slot in bucket.slots}
        sums: list[tuple[Tensor, int, list[Tensor]]] = []
        for each, (bucketed, rest) in zip(self._names, kinds.tolist(), strict=False):
            terms = [views[each]] if bucketed else []
            if self._compression and bucketed == _SPARSE:
                self._send(views[each])
            if rest:
                terms.append(self._take(each, torch.empty_like(local_part(each))))
                self._send(terms[-1])
            sums.append((each, max(bucketed, rest), terms))
        for work in self._works:
            work.wait()
        for each, kind, terms in sums:
            if terms:
                total = sum(terms[1:], terms[0])
                each.grad = total.to_sparse(1) if kind == _SPARSE else self._as_gradient(total, each)
        if self._compression and not self._is_finite:
            self._compression.restore(self._saved_compression_state)
        self._started, self._works, self._saved_compression_state = [], [], {}

    @torch.no_grad()
    def _start_next(self) -> None:
        index = len(self._started)
        members = self._planned[index]
        parts = [*map(local_part, members)]
        flat = parts[0].new_empty(sum(each.numel() for each in parts))
        slots = []
        start = 0
        for each, part in zip(members, parts, strict=True):
            # Fused optimisers take for granted that a gradient lies as its parameter does.
            view = flat.as_strided(part.shape, torch.empty_like(part, device="meta").stride(), start)
            self._kinds[each] = _kind(each.grad)
            slots.append(Slot(self._names[each], each, self._take(each, view)))
            start += part.numel()
        self._started.append(bucket := Bucket(index, index == len(self._planned) - 1, flat, slots))
        if self._thread:
            self._thread.reduce(self._compress, bucket)
        elif self._compression:
            self._compress(bucket)
        else:
            self._send(flat)

    def _take(self, parameter: Tensor, out: Tensor) -> Tensor:
        """Move this rank's part of a parameter's gradient into a dense tensor; zeros if it has none."""
        gradient, parameter.grad = parameter.grad, None
        if isinstance(gradient, DTensor):
            self._placements[parameter] = gradient.placements
        return out.zero_() if gradient is None else out.copy_(local_part(gradient).to_dense())

    def _as_gradient(self, total: Tensor, parameter: Tensor) -> Tensor:
        if not isinstance(parameter, DTensor):
            return total
        placements = self._placements.get(parameter, parameter.placements)
        return DTensor.from_local(total, parameter.device_mesh, placements, run_check=False)

    def _send(self, values: Tensor) -> None:
        self._works.append(dist.all_reduce(values, group=self._replicas, async_op=True))

    def _compress(self, bucket: Bucket) -> None:
        """Sum the bucket's dense gradients. Residuals are kept without the loss scale, as it may change."""
        wire, compression = self._wire, self._compression
        assert wire and compression
        kinds = hpcdl.allreduce(np.array([self._kinds[slot.parameter] for slot in bucket.slots]), wire.comm, op="max")
        dense = {slot.name: slot.view for slot, kind in zip(bucket.slots, kinds, strict=True) if kind == _DENSE}
        for each in dense.values():
            each.div_(self._loss_scale)
        compression.mean(dense, wire)
        for each in dense.values():
            each.mul_(self._loss_scale * wire.size)
        self._is_finite &= all(map(is_finite, dense.values()))


def _kind(gradient: Tensor | None) -> int:
    return _NONE if gradient is None else _SPARSE if gradient.is_sparse else _DENSE
