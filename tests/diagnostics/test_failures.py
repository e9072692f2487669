"""Who keeps the others waiting is named, and all goes on; how jobs end is in test_ends.py."""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest
from conditions import once_all_wait
from limits import HANG_S
from mpi4py import MPI

import hpcdl
from hpcdl import settings
from hpcdl.diagnostics import watch
from hpcdl.diagnostics.watch import Watch

pytestmark = pytest.mark.ranks(3)


class Said:
    """What the watches of all ranks have said, in one file."""

    def __init__(self, folder: Path) -> None:
        self.file = folder / "said"

    def say(self, text: str) -> None:
        with self.file.open("a") as file:
            file.write(f"hpcdl: {text}\n")

    def about(self, place: str) -> list[str]:
        """The reports on an operation that was called there; their further lines are indented."""
        text = self.file.read_text() if self.file.exists() else ""
        return [each for each in re.findall(r"^hpcdl: .*(?:\n  .*)*", text, re.MULTILINE) if place in each]

    def keep_waiting(self, place: str) -> None:
        """Come only when the others have complained, and a little later, as they may do so twice."""
        end = time.monotonic() + HANG_S
        while not self.about(place) and time.monotonic() < end:
            time.sleep(0.01)
        time.sleep(0.2)


@pytest.fixture
def said(folder: Path, monkeypatch: pytest.MonkeyPatch) -> Said:
    """Ranks that lose their patience soon."""
    said = Said(folder)
    monkeypatch.setattr(settings, "STALL_S", 0.5)
    monkeypatch.setattr(watch, "TICK_S", 0.05)
    monkeypatch.setattr(Watch, "_say", staticmethod(said.say))
    return said


def place(call: Callable[[], object]) -> str:
    """As a report has it."""
    return f"called at {Path(__file__).name}:{call.__code__.co_firstlineno}"


@pytest.mark.parametrize("shared", [True, False])
@pytest.mark.thorough
@pytest.mark.exhaustive(only="True")
def test_who_does_not_come_is_named_once_with_his_last_operation_and_place_and_all_goes_on(
    shared: bool, comm: MPI.Intracomm, said: Said, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(settings, "SHARED", shared)
    x = np.ones(1000)
    plan = hpcdl.plan_allreduce(np.ones(10**5), comm, algorithm="ring")
    plan()
    ways: list[tuple[int, Callable[[], object]]] = [
        (1, lambda: hpcdl.allreduce(x, comm)),
        (0, lambda: hpcdl.iallreduce(x, comm).wait()),
        (1, lambda: plan()),
    ]
    for late, call in ways:
        settings.STALL_S = 0
        hpcdl.barrier(comm)
        with once_all_wait(comm, lambda: setattr(settings, "STALL_S", 0.5), absent=late):
            if comm.rank == late:
                said.keep_waiting(place(call))
            call()
        comm.Barrier()
        (report,) = said.about(place(call))
        assert "after 0.5 s of waiting in operation" in report
        assert "of 3 ranks; the ranks keep waiting:" in report
        missing = (
            rf"\n  rank {late} \(\S+\) has not entered it; its last is operation \d+, barrier, called at .*; it is (.*)"
        )
        found = re.search(missing, report)
        assert found and " at test_failures.py:" in found[1], report
        assert "\n  of the others 2 wait in it, and 0 have completed it" in report


def test_only_the_ranks_of_a_communicator_are_spoken_of(comm: MPI.Intracomm, said: Said) -> None:
    odd = comm.Split(comm.rank % 2, -comm.rank)
    call = lambda: hpcdl.allreduce(np.ones(3), odd)  # noqa: E731
    hpcdl.barrier(odd)
    if comm.rank == 2:
        said.keep_waiting(place(call))
    call()
    comm.Barrier()
    (report,) = said.about(place(call))
    assert "of 2 ranks" in report
    assert re.search(r"rank 0 \(\S+, of the job 2\) has not entered it", report)
    odd.Free()


def test_who_never_makes_a_first_call_is_waited_for_aloud(
    comm: MPI.Intracomm, said: Said, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watch.watch(), "_reported", set())  # a process reports only one stalled first call
    call = lambda: hpcdl.allreduce(np.ones(3), comm)  # noqa: E731
    if comm.rank == 1:
        said.keep_waiting(place(call))
        settings.STALL_S = 0  # from now on it may itself wait long, for a slow peer
    call()
    comm.Barrier()
    reports = said.about(place(call))
    assert {report[:14] for report in reports} <= {"hpcdl: rank 0 ", "hpcdl: rank 2 "}
    assert "has waited 0.5 s for the other ranks to enter operation 0, the first collective on a" in reports[0]


def test_a_work_whose_end_nobody_waits_for_is_no_stall_nor_is_anything_where_the_watch_is_off(
    comm: MPI.Intracomm, said: Said, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = lambda: hpcdl.iallreduce(np.ones(3), comm)  # noqa: E731
    hpcdl.barrier(comm)
    work = call()
    time.sleep(0.8)
    comm.Barrier()
    monkeypatch.setattr(settings, "STALL_S", 0)
    if comm.rank == 1:
        time.sleep(0.4)
    work.wait()
    assert said.about(place(call)) == []
