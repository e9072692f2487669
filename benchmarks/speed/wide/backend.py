"""The calls of torch.distributed over hpcdl's backend, beside the default group, which is gloo's."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache, partial
from itertools import cycle
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from benchmarks.speed.wide.cases import MODELS, Call, Case, Contest, MakeModel, partner, rank, scores, size, step_of

Group = dist.ProcessGroup | None


@cache
def _hpcdl_group() -> Group:
    return dist.new_group(backend="hpcdl")


def _on_both(call_on: Callable[[Group, Any], Call]) -> Callable[[Any], Contest]:
    return lambda argument: Contest(call_on(_hpcdl_group(), argument), call_on(None, argument))


def _async_all_reduce(group: Group, n: int) -> Call:
    x = torch.zeros(n)
    return lambda: dist.all_reduce(x, group=group, async_op=True).wait()


def _calls_in_flight(group: Group, count: int) -> Call:
    tensors = [torch.zeros(8 + 3 * each) for each in range(count)]

    def call() -> None:
        for work in [dist.all_reduce(x, group=group, async_op=True) for x in tensors]:
            work.wait()

    return call


def _lengths_in_turn(group: Group, n: int) -> Call:
    x = torch.zeros(n + 1000)
    lengths = cycle(range(n, n + 1000))
    return lambda: dist.all_reduce(x[: next(lengths)], group=group)


def _coalesced(group: Group, make: MakeModel) -> Call:
    tensors = [each.detach() for each in make().parameters()]
    return lambda: dist.all_reduce_coalesced(tensors, group=group)


def _sparse(group: Group, rows: int) -> Call:
    indices = torch.arange(rows)[None] * (2 + rank)
    x = torch.sparse_coo_tensor(indices, torch.ones(rows, 16), (4 * rows, 16)).coalesce()
    return lambda: dist.all_reduce(x.clone(), group=group)


def _all_gather(group: Group, n: int) -> Call:
    x = torch.ones(n)
    pieces = [torch.ones(n) for _ in range(size)]
    return lambda: dist.all_gather(pieces, x, group=group)


def _gather_and_scatter(group: Group, n: int) -> Call:
    x = torch.ones(n)
    pieces = None if rank else [torch.ones(n) for _ in range(size)]
    return lambda: (dist.gather(x, pieces, 0, group=group), dist.scatter(x, pieces, 0, group=group))


def _batch_isend_irecv(group: Group, n: int) -> Call:
    x, out = torch.ones(n), torch.ones(n)

    def call() -> None:
        messages = [dist.P2POp(dist.irecv, out, partner, group), dist.P2POp(dist.isend, x, partner, group)]
        for work in dist.batch_isend_irecv(messages):
            work.wait()

    return call


def _all_gather_object(group: Group, floats: int) -> Call:
    x = scores(floats)
    lengths = cycle(range(1000))
    return lambda: dist.all_gather_object([None] * size, (x, "." * next(lengths)), group=group)


def _new_group(n: int) -> Contest:
    x = torch.zeros(n)

    def on_new_group(backend: str) -> None:
        group = dist.new_group(backend=backend)
        dist.all_reduce(x, group=group)
        dist.destroy_process_group(group)

    return Contest(partial(on_new_group, "hpcdl"), partial(on_new_group, "gloo"))


def _ddp_step(group: Group, make: MakeModel) -> Call:
    return step_of(DistributedDataParallel(make(), process_group=group))


CASES = [
    Case("dist.all_reduce async_op", "gloo", _on_both(_async_all_reduce)),
    Case("dist.all_reduce async_op x N", "gloo", _on_both(_calls_in_flight), (30, 700)),
    Case("dist.all_reduce, 1,000 lengths", "gloo", _on_both(_lengths_in_turn)),
    Case("dist.all_reduce_coalesced", "gloo", _on_both(_coalesced), MODELS),
    Case("dist.all_reduce sparse", "gloo", _on_both(_sparse), (30, 20_000)),
    Case("dist.all_gather list", "gloo", _on_both(_all_gather)),
    Case("dist.gather, scatter", "gloo", _on_both(_gather_and_scatter)),
    Case("dist.batch_isend_irecv", "gloo", _on_both(_batch_isend_irecv)),
    Case("dist.all_gather_object", "gloo", _on_both(_all_gather_object), (5, 50_000)),
    Case("dist.new_group, all_reduce", "gloo", _new_group),
    Case("torch's DDP, step", "gloo", _on_both(_ddp_step), MODELS),
]
