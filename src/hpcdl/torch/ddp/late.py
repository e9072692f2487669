"""Gradients that arrive after their bucket has started: a reentrant checkpoint has run more often than ever before."""

from __future__ import annotations

import weakref
from functools import partial

import numpy as np
import torch
from torch import Tensor

import hpcdl
from hpcdl.torch.ddp.agreement import Report, Verdict
from hpcdl.torch.ddp.buckets import Bucket
from hpcdl.torch.ddp.core import BucketReducer


def guard(reducer: BucketReducer, bucket: Bucket) -> None:
    """Hook the parameters of a bucket that starts, so that such gradients stay out of it."""
    if _is_watched(reducer):
        parameters = [slot.parameter for slot in bucket.slots]
        reducer.parameter_hooks.add_before(parameters, partial(_keep_out, weakref.ref(reducer)))


def _is_watched(reducer: BucketReducer) -> bool:
    """Return whether the buckets overlap backward between nodes, and lie in host memory."""
    overlap = reducer.in_flight
    return bool(overlap and overlap.between_nodes) and all(each.device.is_host for each in reducer.buckets)


def report(reducer: BucketReducer, report: Report) -> None:
    """Report this rank's late gradients."""
    for number in _late(reducer):
        report.late = report.usage[number] = True


def add(reducer: BucketReducer, verdict: Verdict) -> None:
    """End the guard. Reduce the gradients that any rank has kept out, and add them in (a collective call)."""
    reducer.parameter_hooks.remove_before()
    if not verdict.late:
        return
    late, anywhere = _late(reducer), np.zeros(len(reducer.slots), np.uint8)
    anywhere[[*late]] = 1
    for number in hpcdl.allreduce(anywhere, reducer.meeting, op="max").nonzero()[0]:
        slot = reducer.slots[number]
        gradient = slot.parameter.grad if number in late else None
        rest = torch.zeros_like(slot.view) if gradient is None else gradient.to_dense()
        slot.view.add_(hpcdl.allreduce(rest, reducer.meeting, op=reducer.allreduce.op))
        slot.show()


def clear_buckets(reducer: BucketReducer) -> None:
    """Zero the buckets of a failed pass: the program may have zeroed them in place while sums were arriving."""
    if _is_watched(reducer) and (overlap := reducer.in_flight):
        for bucket in reducer.buckets:
            bucket.flat.zero_()
        for number, slot in enumerate(reducer.slots):  # short gradients may not have been copied yet
            if overlap.counts[number] and number not in overlap.kept_out and slot.parameter.grad is not None:
                slot.show()


def _keep_out(me: weakref.ref[BucketReducer], identity: int, _: Tensor) -> None:
    """Before autograd accumulates a gradient, make sure that it does not write to a bucket in flight."""
    if (reducer := me()) is None or (number := reducer.numbers.get(identity)) is None:
        return
    if reducer.end() is None:
        reducer.settle()
    elif (overlap := reducer.in_flight) and overlap.has_started(number) and reducer.hook is reducer.allreduce:
        if number in overlap.provisional | overlap.kept_out:
            return
        reducer.slots[number].parameter.grad = None
        overlap.kept_out.add(number)


def _late(reducer: BucketReducer) -> set[int]:
    return reducer.in_flight.kept_out if reducer.in_flight else set()
