"""On which rank, and in which parameter, a non-finite gradient began."""

from __future__ import annotations

import cmath
import math
from collections.abc import Collection, Iterable, Iterator
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol
from weakref import WeakSet

import torch
from torch import Tensor
from torch.optim import Optimizer

from hpcdl.torch.finite import is_finite

if TYPE_CHECKING:
    from hpcdl.arrays.device import Device
    from hpcdl.torch.objects import NamedTensors


class Source(Protocol):
    """The owner of the gradients that a `Witness` sees, such as a reducer."""

    def named_parameters(self) -> NamedTensors:
        """Return the current parameters with their names."""


class Bucket(Protocol):
    """Gradients in one flat tensor. Each slot has the `name` of a parameter and the `view` of its gradient."""

    @property
    def flat(self) -> Tensor: ...

    @property
    def slots(self) -> list[Any]: ...

    @property
    def device(self) -> Device: ...


class Culprit(NamedTuple):
    """Where the first non-finite gradient of a skipped step came from."""

    step: int
    """The number of `GradScaler.update` calls before that step."""
    rank: int | None
    """The rank, or None if only the sum over the ranks was not finite or the local gradients were not checked."""
    parameter: str


class Evidence(NamedTuple):
    """The first non-finite gradient of each kind on one rank."""

    local: tuple[int, int, str] | None
    """Seen before a reduction: the reduction's number in the step, the parameter's position, and its name."""
    reduced: str | None
    """Among the gradients that were checked before their reduction."""
    other: str | None
    """Among all other gradients, which may be reduced or not."""


class Witness:
    """What one rank has seen of its own gradients before they were reduced, since the last update()."""

    def __init__(self) -> None:
        self._reductions = 0
        self._observations: list[tuple[int, int, str]] = []
        self._watched: WeakSet[Source] = WeakSet()
        self._unread: list[tuple[Source, int, list[str], Tensor]] = []
        """For buckets on a GPU: the reduction, and the gradients' names and largest magnitudes, still on the device."""

    def check_gradients(self, source: Source, buckets: Iterable[Bucket], other_parameters: NamedTensors) -> None:
        """Check these buckets, and the gradients of these other parameters."""
        names = {name for name, each in other_parameters if not _has_finite_gradient(each)}
        for bucket in buckets:
            if not bucket.device.is_host:
                self._measure(source, bucket)
            # For 10 million float32 the sum takes 3 ms and isfinite().all() 42. If it overflows we only look closer.
            elif not cmath.isfinite(bucket.flat.sum().item()):
                names |= {slot.name for slot in bucket.slots if not is_finite(slot.view)}
        self._watched.add(source)
        self._keep(source, self._reductions, names)

    def _measure(self, source: Source, bucket: Bucket) -> None:
        if slots := [slot for slot in bucket.slots if slot.view.numel()]:
            largest = torch.stack(torch._foreach_norm([slot.view for slot in slots], math.inf))
            self._unread.append((source, self._reductions, [slot.name for slot in slots], largest))

    def read_back(self) -> None:
        """Wait for what was measured on a GPU."""
        unread, self._unread = self._unread, []
        on_one_device = [largest.isfinite().to(unread[0][3].device) for *_, largest in unread]
        finite = iter(torch.cat(on_one_device).tolist() if unread else ())
        for source, reduction, names, _ in unread:
            self._keep(source, reduction, {name for name in names if not next(finite)})

    def end_reduction(self, *, waits: bool) -> bool:
        """Return whether any gradient of this reduction was not finite. Unless it `waits`, ignore buckets on a GPU."""
        if waits:
            self.read_back()
        self._reductions += 1
        return any(reduction == self._reductions - 1 for reduction, _, _ in self._observations)

    def evidence(self, optimizer: Optimizer) -> Evidence:
        """Return what is known about the optimiser's gradients."""
        self.read_back()
        names = {id(each): name for source in self._watched for name, each in source.named_parameters()}
        bad = [(place, each) for place, each in places(optimizer) if not _has_finite_gradient(each)]
        first_reduced = next((names[id(each)] for _, each in bad if id(each) in names), None)
        first_other = next((place for place, each in bad if id(each) not in names), None)
        return Evidence(min(self._observations, default=None), first_reduced, first_other)

    def _keep(self, source: Source, reduction: int, names: Collection[str]) -> None:
        if names:
            order = enumerate(name for name, _ in source.named_parameters())
            self._observations += [(reduction, place, name) for place, name in order if name in names]


def blame(step: int, evidence_by_rank: list[Evidence | None]) -> tuple[Culprit, str]:
    """Return the culprit and a sentence about it, from the evidence of the ranks that found a non-finite gradient."""
    reports = [(rank, each) for rank, each in enumerate(evidence_by_rank) if each]
    # The first reduction counts: after it, all ranks see the value in their own gradients.
    first_local = min([(each.local[0], rank, each.local[2]) for rank, each in reports if each.local], default=None)
    summed = next((each.reduced for _, each in reports if each.reduced), None)
    unreduced = [(rank, each.other) for rank, each in reports if each.other]
    if first_local or (
        unreduced and (len(unreduced) < len(evidence_by_rank) or len(evidence_by_rank) == 1)
    ):  # else it looks reduced
        rank, name = first_local[1:] if first_local else unreduced[0]
        return Culprit(step, rank, name), f"rank {rank} had a non-finite gradient of {name}"
    name = summed or (unreduced[0][1] if unreduced else "an unknown parameter")
    if summed:
        explanation = ", which came from the sum over the ranks (or its 16 bits): each rank's own was finite"
    else:
        explanation = " on all ranks (DistributedDataParallel(..., scaler=scaler) tells where it began)"
    return Culprit(step, None, name), f"the gradient of {name} is not finite{explanation}"


def places(optimizer: Optimizer) -> Iterator[tuple[str, Tensor]]:
    """Yield the optimiser's parameters with the names that it has for them, or else with their positions."""
    for number, group in enumerate(optimizer.param_groups):
        positions = [f"group {number}, parameter {place}" for place in range(len(group["params"]))]
        names = group.get("param_names", ())
        yield from zip(names if len(names) == len(positions) else positions, group["params"], strict=True)


def _has_finite_gradient(parameter: Tensor) -> bool:
    return parameter.grad is None or is_finite(parameter.grad)
