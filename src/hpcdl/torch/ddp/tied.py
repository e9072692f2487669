"""Overlap for an embedding that is tied to the output layer, whose gradient is complete only when backward ends.

The output layer's part of that gradient is dense, and comes first. The lookup's part changes only the rows of the
batch's tokens. So the bucket starts with the first part, and the rows that have changed since, on any rank, are reduced
again at the end. `stream` adds each element in the same order wherever it lies, so no bit changes.
"""

from __future__ import annotations

import weakref
from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.weak import WeakIdKeyDictionary

import hpcdl
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.ddp.agreement import Report, Verdict
from hpcdl.torch.ddp.ahead import MOST_MISSES
from hpcdl.torch.ddp.buckets import Bucket
from hpcdl.torch.ddp.overflow import ScaledReducer
from hpcdl.torch.embeddings import MOST_ROWS, changed_rows, edges_to_leaves, embeddings_of, padding
from hpcdl.torch.private import running_node, will_accumulate


@dataclass(eq=False)
class Table:
    """A tied embedding that has a bucket of its own."""

    bucket: Bucket
    algorithm: str
    sent: Tensor
    """This rank's gradient as it was when the bucket started."""
    changed: Tensor = field(init=False)
    """1 for each row of this rank's gradient that differs from it."""
    misses: int = 0
    """The steps in a row in which too many rows were sent twice. After some, the bucket no longer starts early."""


class TiedEmbeddings:
    """Starts their buckets early, between nodes and in host memory. Each rank may do so or not, in each pass."""

    def __init__(self) -> None:
        self._tied: Any = WeakIdKeyDictionary()
        self._tables: dict[int, Table] = {}
        """By the parameter's number."""

    def expect(self, reducer: ScaledReducer, module: nn.Module) -> None:
        """Take note of the module's embeddings whose weight another layer has too."""
        for weight, is_tied in embeddings_of(module).items():
            if is_tied:
                self._tied[weight] = None
        self.watch(reducer)

    def watch(self, reducer: ScaledReducer) -> None:
        """Find them in new buckets."""
        self._tables = {}
        for bucket, algorithm in zip(reducer.buckets, reducer.allreduce.algorithms, strict=False):
            _, parameter, view = bucket.slots[0]
            is_table = len(bucket.slots) == 1 and parameter in self._tied and view.dtype.is_floating_point
            if is_table and algorithm in ("stream", "by_node:stream") and self._overlaps(reducer):
                self._tables[reducer.numbers[id(parameter)]] = Table(bucket, algorithm, torch.empty_like(view))

    def _overlaps(self, reducer: ScaledReducer) -> bool:
        """Return whether a bucket may start with part of a gradient. A scaler must first see the whole of it."""
        overlap, hook = reducer.in_flight, reducer.hook
        return bool(overlap and hook is reducer.allreduce and overlap.is_non_blocking(hook) and not reducer.scaler)

    def _active(self, reducer: ScaledReducer) -> dict[int, Table]:
        if self._tables and not self._overlaps(reducer):
            self._tables = {}
        return self._tables

    def find_output_layer(self, reducer: ScaledReducer) -> None:
        """As backward begins, hook the node that will give each table its first part."""
        wanted = {*self._active(reducer)} if reducer.sync.enabled else set()
        for node, place, end in edges_to_leaves(running_node()) if wanted else ():
            if (number := reducer.numbers.get(id(end.variable))) in wanted:
                node.register_hook(partial(self._on_part, weakref.ref(reducer), end, place))
                wanted.remove(number)

    def _on_part(
        self, me: weakref.ref[ScaledReducer], end: Any, place: int, parts: Sequence[Tensor | None], _: object
    ) -> None:
        reducer, part = me(), parts[place]
        if reducer and reducer.is_reducing() and part is not None and will_accumulate(end):
            self._start(reducer, reducer.numbers.get(id(end.variable), -1), part)

    @torch.no_grad()
    def _start(self, reducer: ScaledReducer, number: int, part: Tensor) -> None:
        """Start the bucket with the gradient so far and this part, and let autograd accumulate outside it."""
        overlap, table = reducer.in_flight, self._active(reducer).get(number)
        if not (overlap and table and overlap.awaits_first(number)):
            return
        (slot,) = table.bucket.slots
        if reducer.parameter_hooks.others_may_write(slot.parameter):
            return
        earlier = slot.parameter.grad
        if any(each is not None and (each.is_sparse or each.requires_grad) for each in (part, earlier)):
            return
        torch.add(part, 0.0 if earlier is None else earlier, out=table.sent)  # -0 + 0 is 0, as after the lookup's part
        if earlier is not None and slot.holds_gradient():
            slot.parameter.grad = earlier.clone()
        slot.view.copy_(table.sent)
        overlap.provisional.add(number)
        overlap.start(reducer.hook, table.bucket)
        overlap.poll()

    def keep(self, reducer: ScaledReducer, bucket: Bucket) -> None:
        """Keep the gradient of a bucket that starts as usual: other ranks may need some of its rows again."""
        for table in self._active(reducer).values():
            if table.bucket is bucket:
                table.sent.copy_(bucket.slots[0].view.detach())

    def compare(self, reducer: ScaledReducer, report: Report) -> None:
        """Find this rank's changed rows, while the buckets are still in flight."""
        report.tables = hash(tuple(self._active(reducer))) % 2**32
        report.provisional = bool(reducer.in_flight and reducer.in_flight.provisional)
        for number, table in self._tables.items() if report.reduces else ():
            assert reducer.in_flight
            if not reducer.in_flight.has_started(number):
                self.keep(reducer, table.bucket)
            table.changed = changed_rows(_local(reducer, number, table), table.sent)

    def agree(self, reducer: ScaledReducer, _: Report, verdict: Verdict) -> None:
        """Give up all tables unless every rank has the same ones. None starts early in the first pass."""
        if verdict.tables != verdict.lowest.tables:
            self._tables = {}
            if verdict.provisional:
                reducer.drain()
                problem = "some ranks have replaced `reducer.hook` or `reducer.scaler`: do so on all ranks"
                raise in_step(MismatchError(problem))

    def correct(self, reducer: ScaledReducer, _: Verdict) -> None:
        """Reduce the changed rows again (a collective call)."""
        for number, table in [*self._active(reducer).items()]:
            (slot,) = table.bucket.slots
            rows = hpcdl.allreduce(table.changed, reducer.meeting, op="max").nonzero()[:, 0]
            table.misses = table.misses + 1 if len(rows) > MOST_ROWS * len(slot.view) else 0
            if len(rows):
                rows = torch.cat([rows, rows[: padding(len(rows))]])
                values = _local(reducer, number, table)[rows].contiguous()
                op = reducer.allreduce.op
                slot.view[rows] = hpcdl.allreduce(values, reducer.meeting, op=op, algorithm=table.algorithm)
            if table.misses == MOST_MISSES:
                del self._tables[number]
        self.show(reducer)

    def show(self, reducer: ScaledReducer) -> None:
        """Replace the gradients that were accumulated outside their buckets by what those hold."""
        for number in reducer.in_flight.provisional if reducer.in_flight else ():
            if reducer.slots[number].parameter.grad is not None:
                reducer.slots[number].show()


def _local(reducer: ScaledReducer, number: int, table: Table) -> Tensor:
    """Return this rank's final gradient."""
    if not (reducer.in_flight and number in reducer.in_flight.provisional):
        return table.sent
    gradient = table.bucket.slots[0].parameter.grad
    return torch.zeros_like(table.sent) if gradient is None else gradient.to_dense()
