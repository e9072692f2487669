"""Finds a rank that has missed a reduction of gradients, as by a constant loss, while the others wait in it.

The watchdog of a waiting rank asks, since no collective can: that rank is in another call.
"""

from __future__ import annotations

import traceback

from hpcdl.diagnostics.client import Client
from hpcdl.diagnostics.counts import ChannelCounts, has_entered
from hpcdl.diagnostics.deadlock import fail_all
from hpcdl.diagnostics.record import ABOUT, ENDED, NUMBER, RUN, WAITS, Operation, in_flight, main_thread_frame
from hpcdl.diagnostics.server import Answer


def remedy(channel: ChannelCounts) -> str:
    """Return the advice for a reduction that some rank does not enter, the likelier case first."""
    constant_loss = "For a batch without targets, use output.sum() * 0 as the loss"
    derivative = "Run a backward pass that only some ranks take, as for a saliency map, under no_sync()"
    return f"{derivative}. {constant_loss}" if channel.may_be_derivative else f"{constant_loss}. {derivative}"


def progress(channel: ChannelCounts) -> Answer:
    """Return this rank's last collective, and the program's collective that its main thread waits in."""
    program = channel.program
    return {
        "number": channel.last_number,
        "blocked_in": _blocking_call(program) if program else None,
    }


def _blocking_call(channel: ChannelCounts) -> tuple[int, int] | None:
    """Return the number and the run of the collective on this communicator that the main thread waits in, if any."""
    for operation in in_flight():
        if operation[WAITS] and operation[ABOUT].comm == channel.key and _is_main_thread_in_a_call():
            return operation[NUMBER], operation[RUN]
    return None


def _is_main_thread_in_a_call() -> bool:
    """Return whether it is inside a collective. If another thread waits in one, this rank can still go on."""
    innermost = main_thread_frame()
    if innermost is None:
        return False
    modules = [frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(innermost)]
    return any(module.startswith(("hpcdl.api", "hpcdl.runtime")) for module in modules)


def check_peer(client: Client, channel: ChannelCounts, operation: Operation, rank: int) -> None:
    """Have all ranks raise if `rank` has not entered this operation, and waits for this one in the program's call."""
    program = channel.program
    if program is None or operation[RUN] or channel.verdict is not None:
        return
    answer = client.query(channel.peers[rank], "idle", comm=channel.key)
    if not isinstance(answer, dict) or not answer.get("blocked_in") or answer["number"] >= operation[NUMBER]:
        return
    number, run = answer["blocked_in"]
    if not operation[ENDED] and not has_entered(program.last_number, program.plan_runs().get(number), number, run):
        for each in program, channel:
            fail_all(client, each, {"missed": rank, "remedy": remedy(channel)})
