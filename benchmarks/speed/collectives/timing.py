"""Time two collective calls in alternating blocks, and check what they computed."""

from __future__ import annotations

from collections.abc import Callable
from statistics import median
from time import perf_counter
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from mpi4py import MPI

MAX_CALLS, MIN_ROUNDS = 200, 3
BLOCKS = 24
"""Blocks are sized so that at least so many fit the budget, unless a single call is longer."""
LEAD_IN = 2
"""Untimed calls that open a block of short calls: ranks leave a barrier further apart than such a call takes."""


class Contender(NamedTuple):
    """A call to time, with the means to restore its buffers and to check them after a number of calls."""

    call: Callable[[], object]
    reset: Callable[[], object]
    correct: Callable[[int], bool]
    max_calls: int = MAX_CALLS


class WrongResultError(Exception):
    """A measured call computed something else than it should."""


def require(comm: MPI.Intracomm, correct: bool, what: str) -> None:
    """Raise WrongResultError on all ranks unless the result is correct on all."""
    if wrong := [rank for rank, fine in enumerate(comm.allgather(correct)) if not fine]:
        raise WrongResultError(f"{what}: wrong result on ranks {wrong}")


def block(comm: MPI.Intracomm, contender: Contender, calls: int, lead_in: int = 0) -> float:
    """Return this rank's seconds per call in one block, on refilled buffers."""
    call = contender.call
    contender.reset()
    comm.Barrier()
    for _ in range(lead_in):
        call()
    began = perf_counter()
    for _ in range(calls):
        call()
    took_s = perf_counter() - began
    comm.Barrier()  # where ranks share cores, the next refill would delay a rank that is still being timed
    return took_s / calls


def race(
    comm: MPI.Intracomm, ours: Contender, baseline: Contender, budget_s: float, what: str, short: bool
) -> dict[str, float]:
    """Return both median times of the slowest rank, their ratio and the effort. Raise WrongResultError.

    Short calls are never timed singly: skew would make them look too long for longer blocks.
    """
    both = {"hpcdl": ours, "baseline": baseline}
    for name, contender in both.items():
        block(comm, contender, 1)
        require(comm, contender.correct(1), f"{what}, first call of {name}")

    limit = min(MAX_CALLS, ours.max_calls, baseline.max_calls)
    calls, lead_in = (min(4, limit - LEAD_IN), LEAD_IN) if short else (1, 0)
    began = perf_counter()
    rounds: list[dict[str, float]] = []
    while True:
        order = list(both)[:: -1 if len(rounds) % 2 else 1]
        mine = {name: block(comm, both[name], calls, lead_in) for name in order}
        times, elapsed_s = zip(*comm.allgather((mine, perf_counter() - began)), strict=True)
        rounds.append({name: max(each[name] for each in times) for name in both})
        fitting = min(limit, int(budget_s / BLOCKS / max(rounds[-1].values()))) - LEAD_IN
        early = len(rounds) <= MIN_ROUNDS or max(elapsed_s) < budget_s / 2
        if early and fitting >= 2 * calls:  # start again with longer blocks
            calls, lead_in, rounds = fitting, LEAD_IN, []
        elif len(rounds) >= MIN_ROUNDS and max(elapsed_s) >= budget_s:
            break

    for name, contender in both.items():
        require(comm, contender.correct(lead_in + calls), f"{what}, last block of {name}")
    ours_us, baseline_us = (1e6 * median(each[name] for each in rounds) for name in both)
    found = {"ratio": ours_us / baseline_us, "us": ours_us, "baseline_us": baseline_us}
    return {name: round(value, 4) for name, value in found.items()} | {"rounds": len(rounds), "calls": calls}
