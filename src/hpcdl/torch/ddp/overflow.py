"""Lets a loss scaler check each rank's gradients before they are reduced, and keeps inf and nan from a custom hook."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import torch

from hpcdl.torch.ddp.agreement import GlobalStatus, Status
from hpcdl.torch.ddp.buckets import Bucket
from hpcdl.torch.ddp.changes import Source
from hpcdl.torch.ddp.core import BucketReducer

if TYPE_CHECKING:
    from hpcdl.torch.optim.scaler import GradScaler


class ScaledReducer(BucketReducer):
    """A reducer that may have a loss scaler. With one it must be a `Source` too, for the parameters' names."""

    scaler: GradScaler | None = None
    """The loss scaler that sees this rank's gradients before they are reduced."""


def check_bucket(reducer: ScaledReducer, bucket: Bucket) -> None:
    """Have the scaler check a bucket for inf and nan, just before it starts during backward."""
    if reducer.scaler and reducer.scheduler:
        reducer.scheduler.sequential.wait_for_writers(bucket)
        reducer.scaler.look(cast(Source, reducer), [bucket])


def report_overflow(reducer: ScaledReducer, status: Status) -> None:
    """Have the gradient scaler check the unstarted buckets for inf and nan, and put its finding in the status.

    It waits for a GPU's answer only if an overflow would skip a custom communication hook.
    """
    if reducer.scaler is not None and status.reduces:
        remaining = reducer.unstarted_buckets()
        needs_result = _can_guard_hook(reducer)
        status.overflowed = reducer.scaler.look_at_rest(cast(Source, reducer), remaining, sparse=[], waits=needs_result)


def skip_hook(reducer: BucketReducer, global_status: GlobalStatus) -> bool:
    """Return whether to skip a custom hook, whose state an overflow would corrupt. If so, make all gradients nan."""
    if not (global_status.overflowed and _can_guard_hook(reducer)):
        return False
    for slot in reducer.slots:
        slot.view.fill_(torch.nan)
    return True


def _can_guard_hook(reducer: BucketReducer) -> bool:
    """Return whether there is a custom hook that runs after the status exchange. With overlap it runs before."""
    return reducer.hook is not reducer.allreduce and not reducer.scheduler
