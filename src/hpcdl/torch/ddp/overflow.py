"""Lets a loss scaler check each rank's gradients before they are reduced, and keeps inf and nan from a custom hook."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

import torch

from hpcdl.torch.ddp.agreement import GlobalStatus, Status
from hpcdl.torch.ddp.buckets import Bucket
from hpcdl.torch.ddp.core import BucketReducer
from hpcdl.torch.ddp.parameter_changes import Source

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
    """Record in the status that the ranks exchange whether the loss scaler finds inf or nan in this rank's gradients.

    Buckets whose all-reduce started during backward were checked then; this checks the rest. Nothing is checked if the
    exchange only reports a failed backward pass or a changed layer (`status.reduces` is false).
    """
    if reducer.scaler is not None and status.reduces:
        remaining = reducer.unstarted_buckets()
        # Reading a GPU's answer blocks the host. Do so only if a custom communication hook is yet to run, since that
        # must be skipped after an overflow.
        needs_result = _can_guard_hook(reducer)
        status.overflowed = reducer.scaler.look_at_rest(cast(Source, reducer), remaining, sparse=[], waits=needs_result)


def skip_hook(reducer: BucketReducer, global_status: GlobalStatus) -> bool:
    """Return whether to skip the user's communication hook because some rank's gradients hold inf or nan.

    Those would stay in the hook's state, such as a compressor's residual. All gradients are set to nan instead, so that
    every rank's loss scaler skips the step. The default all-reduce is never skipped, nor is a hook that overlaps
    backward, which may have run already.
    """
    if not (global_status.overflowed and _can_guard_hook(reducer)):
        return False
    for slot in reducer.slots:
        slot.view.fill_(torch.nan)
    return True


def _can_guard_hook(reducer: BucketReducer) -> bool:
    """Return whether there is a custom hook that runs after the status exchange. With overlap it runs before."""
    return reducer.hook is not reducer.allreduce and not reducer.scheduler
