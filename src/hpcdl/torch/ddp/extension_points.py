"""The extension points of core.py and reduction.py."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Generic, TypeVar

from hpcdl.torch.ddp.agreement import GlobalStatus, Status
from hpcdl.torch.ddp.buckets import Bucket, Slot

R = TypeVar("R")


@dataclass
class ExtensionPoints(Generic[R]):
    """The functions that a reducer calls, in the order of a step. `Reducer._extension_points` lists the usual ones.

    Only `store_gradient` runs for each gradient. The others get the reducer as an argument and must not keep it: a
    reducer in a reference cycle would continue to reduce after its wrapper was dropped.
    """

    before_pass: list[Callable[[R], object]] = field(default_factory=list)
    """A backward pass begins, or a reduction without one. The buckets may be replaced here."""
    store_gradient: Callable[[Slot, bool], object] = field(default=lambda slot, _: slot.store_gradient())
    """`(slot, will_reduce)`: moves a gradient into its slot. It may postpone that while `will_reduce` is False."""
    before_start: list[Callable[[R, Bucket], object]] = field(default_factory=list)
    """A full bucket is about to start during backward."""
    before_exchange: list[Callable[[R, Status], object]] = field(default_factory=list)
    """May add to this rank's status."""
    after_exchange: list[Callable[[R, Status, GlobalStatus], object]] = field(default_factory=list)
    """All ranks have the same global status, so an error raised here is raised on all."""
    skip_sum: list[Callable[[R, GlobalStatus], bool]] = field(default_factory=list)
    """Returns True, on all ranks, to leave the buckets unreduced."""
    after_sum: list[Callable[[R, GlobalStatus], object]] = field(default_factory=list)
    """The buckets hold the result. Parameters that only other ranks have used have no `.grad` yet."""
    after_reduction: list[Callable[[R, GlobalStatus], object]] = field(default_factory=list)
    """The gradients are final, and the reducer is ready for the next pass."""
    after_abort: list[Callable[[R], object]] = field(default_factory=list)
    """A reduction was aborted, and its buckets are no longer in flight."""
