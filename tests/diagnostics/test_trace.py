"""The record of operations, and HPCDL_TRACE: one file of all ranks, valid whatever happens, bounded, on one clock."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from beside import side_by_side
from limits import HANG_S
from mpi4py import MPI

from hpcdl.diagnostics import record, trace
from hpcdl.testing import run_ranks

PROGRAM = """
import os, sys, time, numpy as np, hpcdl
from mpi4py import MPI
rank, x = MPI.COMM_WORLD.rank, np.ones(1000, np.float32)
plan = hpcdl.plan_allreduce(x, algorithm="ring")
for step in range(5):
    hpcdl.allreduce(x, algorithm="folded")
    plan()
    hpcdl.iallreduce(x).wait()
hpcdl.barrier()
if "END" and rank == 1:
    while open(os.environ["HPCDL_TRACE"]).read().count('"name":"barrier"') < 3:
        time.sleep(0.05)  # what is younger than a second may be missing
    END
hpcdl.barrier()
"""
Events = list[dict[str, Any]]


def complete(found: Events, rank: int, name: str) -> Events:
    return [event for event in found if event["ph"] == "X" and event["pid"] == rank and event["name"] == name]


def check(file: Path) -> None:
    """All ranks' operations are in it with what they were, on one clock."""
    found: Events = json.loads(file.read_text())
    assert {event["ph"] for event in found} <= {"X", "M"}
    assert all(event["ts"] >= 0 and event["dur"] >= 0 for event in found if event["ph"] == "X")
    for rank in range(3):
        plain = [each["args"] for each in complete(found, rank, "allreduce")]
        assert [each["algorithm"] for each in plain] == ["folded", "ring"] * 5
        assert {each["bytes"] for each in plain} == {4000}
        assert {each["at"] for each in plain} == {"<string>:7", "<string>:8"}
        assert [each["run"] for each in plain if "run" in each] == [1, 2, 3, 4, 5]
        assert all("waited_us" in each for each in plain if "run" not in each)
        assert [each["args"].get("started") for each in complete(found, rank, "iallreduce")] == [True] * 5
        (name,) = [event["args"]["name"] for event in found if event["ph"] == "M" and event["pid"] == rank]
        assert name.startswith(f"rank {rank} on ")
    # The barrier ends nowhere before it has begun everywhere: so the clocks are one.
    barriers = [complete(found, rank, "barrier")[0] for rank in range(3)]
    assert len({(each["args"]["comm"], each["args"]["number"]) for each in barriers}) == 1
    assert max(each["ts"] for each in barriers) <= min(each["ts"] + each["dur"] for each in barriers)


@pytest.mark.parametrize(
    "ends",
    [
        ("", "os.kill(os.getpid(), 9)"),
        pytest.param(("raise ValueError", "sys.exit(3)", "os._exit(1)"), marks=pytest.mark.thorough),
    ],
    ids=["some", "more"],
)
@pytest.mark.thorough
@pytest.mark.exhaustive(only="more")
def test_all_ranks_operations_are_in_one_whole_file_also_after_a_crash(ends: tuple[str, ...], tmp_path: Path) -> None:
    def traced(end: str) -> Any:
        (folder := tmp_path / str(ends.index(end))).mkdir()
        env = {"HPCDL_TRACE": str(folder / "trace.json"), "HPCDL_STALL_SECONDS": str(HANG_S)}
        return run_ranks(3, "-c", PROGRAM.replace("END", end), env=env, timeout_s=HANG_S)

    for number, (end, done) in enumerate(side_by_side(traced, ends).items()):
        assert done.returncode != 0 if end else (done.returncode, done.stderr) == (0, ""), done.stderr
        assert [path.name for path in (tmp_path / str(number)).iterdir()] == ["trace.json"]
        check(tmp_path / str(number) / "trace.json")


@pytest.mark.ranks(2)
def test_gradients_are_known_by_their_bucket(comm: MPI.Intracomm) -> None:
    torch = pytest.importorskip("torch")
    from hpcdl.torch import DistributedDataParallel

    model = torch.nn.Sequential(torch.nn.Linear(100, 100), torch.nn.Linear(100, 100))
    model = DistributedDataParallel(model, comm=comm, bucket_cap_mb=0.05)
    for _ in range(3):
        model(torch.ones(2, 100)).sum().backward()
        model.zero_grad()
    runs = [each[record.ABOUT] for each in record.snapshot()]
    runs = [each for each in runs if each.bucket is not None][-6:]
    assert [each.bucket for each in runs] == [0, 1] * 3
    assert all(40_000 <= each.nbytes <= 41_000 for each in runs)


@pytest.fixture
def tracer(monkeypatch: pytest.MonkeyPatch) -> Callable[..., trace.Tracer]:
    """Makes one, whose copy of all operations is given up behind the test."""
    monkeypatch.setattr(record, "keep", record.operations.append)
    return lambda file, rank=0: trace.Tracer(str(file), rank, "here")


def test_the_file_is_whole_from_the_first_moment(tmp_path: Path, tracer: Callable[..., trace.Tracer]) -> None:
    tracer(tmp_path / "trace.json")
    assert json.loads((tmp_path / "trace.json").read_text()) == []


@pytest.mark.parametrize("place", ["", "no/such/folder/trace.json"])
def test_a_file_that_cannot_be_written_is_said_and_harms_nothing(
    place: str, tmp_path: Path, tracer: Callable[..., trace.Tracer], capsys: pytest.CaptureFixture[str]
) -> None:
    tracer(tmp_path / place).write(["{}"], 0, last=True)
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith(f"hpcdl: HPCDL_TRACE={tmp_path / place}: ")
    assert line.endswith("; no trace is written")


def test_the_file_grows_no_longer_than_its_bound_and_says_what_was_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tracer: Callable[..., trace.Tracer]
) -> None:
    monkeypatch.setattr(trace, "FILE_BYTES", 2000)
    full = tracer(tmp_path / "trace.json")
    lines = [json.dumps({"ph": "M", "name": str(number)}) for number in range(100)]
    for first in range(0, 100, 10):
        full.write(lines[first : first + 10], 0, last=False)
    full.write([], 0, last=True)
    found = json.loads((tmp_path / "trace.json").read_text())
    assert (tmp_path / "trace.json").stat().st_size < 2200
    assert found[-1]["name"] == "hpcdl_left_out"
    assert found[-1]["args"]["events"] == 100 - (len(found) - 1)
    assert [event["name"] for event in found[:-1]] == [str(number) for number in range(len(found) - 1)]


def test_lines_that_are_sent_again_after_a_late_answer_are_written_once(tmp_path, tracer):
    writer, sender = tracer(tmp_path / "trace.json"), tracer("", rank=1)
    for number, answer in enumerate(["silent", {}, "silent", {}], 1):
        record.begin(record.About("barrier", "0.1"), number, 0, 0)[record.ENDED] = record.now()
        sender.send(lambda answer=answer, **batch: writer.write(**batch) or answer, last=False)
    found = complete(json.loads((tmp_path / "trace.json").read_text()), 1, "barrier")
    assert [event["args"]["number"] for event in found] == [1, 2, 3, 4]


def test_clocks_of_two_machines_are_compared_and_the_quickest_answer_counts(
    monkeypatch: pytest.MonkeyPatch, tracer: Callable[..., trace.Tracer]
) -> None:
    clock = iter([0, 1000, 2000, 2010, 3000, 4000, 5000, 6000, 7000, 8000])
    there = tracer("", rank=1)
    monkeypatch.setattr(trace, "now", lambda: next(clock))
    theirs = iter([100_500, 102_005, 100_000, 100_000, 100_000])
    there.align(lambda: {"time": next(theirs), "start": 99_000, "boot": "another machine"})
    operation = [record.About("barrier", "0.1"), 1, 0, (lambda: 0).__code__, 0, 7, 1_000, 0, 0, 3_000]
    line = json.loads(there._line(operation))
    assert (line["ts"], line["dur"]) == ((1_000 + 100_000 - 99_000) / 1e3, 2.0)


def test_the_last_thousand_operations_are_remembered_and_no_more() -> None:
    about = record.About("allreduce", "0.1", 8)
    for number in range(1500):
        record.begin(about, number, 0, 0)[record.ENDED] = record.now()
    assert len(record.operations) == 1000
    numbers = [each[record.NUMBER] for each in record.snapshot() if each[record.ABOUT] is about]
    assert numbers == list(range(500, 1500))


def test_the_record_names_the_users_line() -> None:
    def outer(depth: int | None) -> str:
        return record.describe(record.begin(record.About("allreduce of 3", "0.1"), 7, 2, depth))

    line = outer.__code__.co_firstlineno
    assert outer(0) == f"operation 7, allreduce of 3, run 2 of the plan, called at {Path(__file__).name}:{line + 1}"
    assert outer(None).endswith(f":{line + 1}")
    assert outer(1).endswith(f":{line + 6}")
