"""Finds a rank that has missed a reduction of gradients, as by a constant loss, while the others wait in it.

No collective can ask for that: in a sound program the other ranks may be in any other call.
"""

from __future__ import annotations

import time
import traceback
from collections.abc import Callable
from typing import Any

from hpcdl.diagnostics.client import UNKNOWN, Client
from hpcdl.diagnostics.counts import ChannelCounts, has_entered
from hpcdl.diagnostics.deadlock import fail_all
from hpcdl.diagnostics.record import ABOUT, ENDED, NUMBER, RUN, WAITS, Operation, in_flight, main_thread_frame
from hpcdl.diagnostics.server import Answer, Peer

MOST_ASKED = 8
"""How many of the next ranks an idle one asks."""
PATIENCE_S = 30.0
"""How long it waits for them. They may never come, if it steps alone."""
UPDATES_PATIENCE_S = 5.0
"""The same for a rank with unreduced updates. One that comes later still finds its checksum."""
FIRST_NAP_S = 2e-4
LAST_NAP_S = 0.1


def count_idle_step(channel: ChannelCounts) -> None:
    """Note an optimiser's step that has had no reduction, and needs none if all ranks take it."""
    number, steps = channel.idle_steps
    channel.idle_steps = channel.last_number, steps + 1 if number == channel.last_number else 1


def is_awaited(client: Client, channel: ChannelCounts) -> bool:
    """After `count_idle_step`, return whether another rank has begun the next collective without taking that step.

    It waits until one has, or until those that it asks have taken the step too.
    """
    undecided = _next_peers(channel)
    deadline = time.monotonic() + PATIENCE_S
    nap_s = FIRST_NAP_S
    while time.monotonic() < deadline:
        answers = client.query_all(undecided, "idle", comm=channel.key)
        behind = []
        for peer, answer in zip(undecided, answers, strict=True):
            if isinstance(answer, dict) and "steps" in answer and tuple(answer["steps"]) < channel.idle_steps:
                if answer["number"] > channel.last_number:
                    return True
                behind.append(peer)
        if not behind:
            return False
        undecided = behind
        time.sleep(nap_s)
        nap_s = min(2 * nap_s, LAST_NAP_S)
    return False


def drifts_apart(
    client: Client, channel: ChannelCounts, program: ChannelCounts, checksum: int, has_left: Callable[[int], bool]
) -> bool:
    """Publish a checksum of parameters that keep changing unreduced, and return whether another rank's differs.

    A rank that runs but cannot be reached counts as different. Only the first call waits for the others, since one
    rank alone may examine the model after every epoch. It does not wait for a rank that has begun a later collective,
    on `channel` or on the program's communicator.
    """
    deadline = time.monotonic() + (0 if channel.local_updates else UPDATES_PATIENCE_S)
    number = channel.last_number
    earlier_number, earlier = channel.local_updates or (number, [])
    checksums = [*earlier, checksum] if earlier_number == number else [checksum]
    channel.local_updates = number, checksums
    question: Answer = {"comm": channel.key, "program": program.key, "rank": channel.rank}

    def is_comparable(updates: Any) -> bool:
        return bool(updates) and updates[0] == number and len(updates[1]) >= len(checksums)

    # The ranks that have asked this one may have ended since.
    if any(is_comparable(updates) and checksum not in updates[1] for updates in channel.peer_updates.copy().values()):
        return True
    undecided = _next_peers(channel)
    while True:
        answers = client.query_all(undecided, "updates", updates=channel.local_updates, **question)
        behind = {}
        for peer, answer in zip(undecided, answers, strict=True):
            state = answer if isinstance(answer, dict) else {}
            has_gone_on = state.get("number", 0) > number or state.get("program_number", 0) > program.last_number
            if is_comparable(state.get("updates")):
                if checksum not in state["updates"][1]:
                    return True
            elif not (has_gone_on or has_left(peer.rank)):
                behind[peer.rank] = answer
        undecided = [peer for peer in undecided if peer.rank in behind]
        if not undecided or time.monotonic() >= deadline:
            return UNKNOWN in behind.values()
        time.sleep(LAST_NAP_S)


def exchange_updates(channel: ChannelCounts, program: ChannelCounts | None, question: Answer) -> Answer:
    """Keep the checksums of a rank in `drifts_apart`, and return this rank's, with its last collectives."""
    channel.peer_updates[question["rank"]] = question["updates"]
    # The numbers are read first: a rank that has gone on has published its checksums before.
    numbers = {"number": channel.last_number, "program_number": program.last_number if program else 0}
    return numbers | {"updates": channel.local_updates}


def _next_peers(channel: ChannelCounts) -> list[Peer]:
    size = len(channel.peers)
    return [channel.peers[(channel.rank + distance) % size] for distance in range(1, min(size, MOST_ASKED + 1))]


def progress(channel: ChannelCounts) -> Answer:
    """Return this rank's idle steps and last collective, and the program's collective that its main thread waits in."""
    program = channel.program
    return {
        "number": channel.last_number,
        "steps": channel.idle_steps,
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
            fail_all(client, each, {"missed": rank})
