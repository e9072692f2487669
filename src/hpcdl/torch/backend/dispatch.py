"""How every collective reaches hpcdl's runtime: plain CPU tensors go straight into the C kernel, blocking or not.

The kernel declines other tensors, and calls that it has no plan for. Those take the runtime's general steps, which
begin with the same check, so each rank decides for itself. Each function gives the steps of an operation.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from functools import lru_cache
from typing import Any

from torch import Tensor

from hpcdl.comm.start_and_wait import IN_NODE, PRIVATE, code_of
from hpcdl.diagnostics.record import ABOUT, CHECKED, About, Operation, readers
from hpcdl.kernel import exchange_for, shortcut_for
from hpcdl.kernel.instructions import DONE, PENDING
from hpcdl.runtime.arguments import storage_of
from hpcdl.runtime.call import CallRequest, rejoin, steps
from hpcdl.runtime.counts.shortcut import Description, route_of
from hpcdl.runtime.plan import Steps
from hpcdl.torch.backend.group_base import GroupBase

MOST_ROUTES = 256
NO_WAIT_NS = 1
"""The kernel goes as far as it can without waiting. With 0 it would make the `i` form of the call."""


def run(
    group: GroupBase,
    operation: Operation,
    collective: str,
    x: Tensor,
    op: str | None = None,
    out: Tensor | None = None,
    root: int = 0,
    move: Callable[[], Steps] | None = None,
) -> Steps:
    """Run one of hpcdl's compiled collectives, by the group's algorithm for it."""
    channel = group.channel
    algorithm = group.algorithm(collective)
    kernel_call = None
    keep_alive = (x, out)
    try:
        if move is None:
            port = channel.port
            cache = channel.cache
            patience_ns = group.lane.patience_ns or NO_WAIT_NS
            kernel_call = shortcut_for(operation, port, cache, collective, x, op, algorithm, out, root, patience_ns)
        if kernel_call is True:
            return
        if kernel_call is not None:
            keep_alive, (compiled, buffers, _, check) = (storage_of(x), storage_of(out)), kernel_call
            result = None if collective == "reduce" and channel.rank != root else x if out is None else out
            yield from rejoin(channel, operation, "", (compiled, buffers, PRIVATE, result, None), check)
            return
    except BaseException as error:
        channel.interrupt(error, keep_alive)
        raise
    yield from steps(channel, operation, CallRequest(collective, x, op, algorithm, out, root, None, move))


def exchange(
    group: GroupBase,
    operation: Operation,
    call: str,
    collective: str,
    x: Any,
    out: Any = None,
    counts: Any = None,
    out_counts: Any = None,
) -> Generator[Any, None, Any]:
    """Run an alltoallv, alltoallw or allgatherv whose lengths travel with the check. The ranks compare `call`.

    Return None if the kernel declines, and else its `Exchange`. If that has not `succeeded`, it has moved nothing, and
    the general steps must go on from its check.
    """
    channel, storages = group.channel, None
    common, route = group.routes.get(call, (None, None))
    if common is not channel.route:  # the channel makes a new one when it drops its plans
        route = _add_route(group, call)
    try:
        arguments = collective, x, counts, None, out, out_counts, None, 0, "auto"
        kernel_exchange = exchange_for(
            operation, channel.port, route, "", arguments, group.lane.patience_ns or NO_WAIT_NS
        )
        if kernel_exchange is ...:
            return None
        check = check_of(kernel_exchange)
        if check.state == PENDING:
            storages = [*map(storage_of, (*x, *out) if collective == "alltoallw" else (x, out))]
            yield channel.waiting(channel.port, check)
    except BaseException as error:
        channel.interrupt(error, x, out, storages)
        raise
    operation[CHECKED] = check.met_ns
    if check.state == DONE:
        kernel_exchange.result()  # raises the outputs' versions
        if readers:
            operation[ABOUT] = About(call, channel.key, kernel_exchange.nbytes, operation[ABOUT].algorithm)
    return kernel_exchange


def check_of(kernel_exchange: Any) -> Any:
    """Return the kernel's call of an `Exchange`, or None without one."""
    return kernel_exchange and kernel_exchange.begun[3]


def succeeded(kernel_exchange: Any) -> bool:
    """Return whether an `Exchange` has moved the data."""
    return kernel_exchange is not None and kernel_exchange.begun[3].state == DONE


def _add_route(group: GroupBase, call: str) -> Any:
    """Return the channel's route with this call's name in place of the types and shapes, or None if it has none."""
    channel = group.channel
    common = route_of(group.channel)

    @lru_cache(maxsize=16)
    def describe(form: str, collective: str, *_: object) -> Description:
        assert common is not None
        description = common.describe(form, collective, None, (), 0, "auto", False)
        assert description is not None
        return description._replace(
            about=About(call, channel.key, 0, description.about.algorithm), code=code_of(call) | IN_NODE
        )

    if len(group.routes) >= MOST_ROUTES:
        group.routes.clear()
    route = common and common._replace(describe=describe)
    group.routes[call] = common, route
    return route
