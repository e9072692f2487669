"""hpcdl trace summary: small traces whose answer was computed by hand, and what is no trace."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from limits import HANG_S

from hpcdl.cli.main import main
from hpcdl.cli.trace import length
from hpcdl.testing import run_ranks

Told = Callable[..., str]


@pytest.fixture
def told(tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> Told:
    """What is said of some events, or of what else a file holds."""

    def tell(*events: dict[str, Any], text: str | None = None, json_too: bool = False) -> str:
        (tmp_path / "t.json").write_text(json.dumps(events) if text is None else text)
        status = main(["trace", "summary", str(tmp_path / "t.json"), *["--json"] * json_too])
        out, err = capsys.readouterr()
        assert (status, err) == (0, "") or (status, out, err.count("\n")) == (2, "", 1)
        return (out or err).replace(f"{tmp_path}/", "")

    monkeypatch.setenv("HPCDL_DETECT", "0")
    return tell


@pytest.fixture
def summary(told: Told) -> Callable[..., dict[str, Any]]:
    return lambda *events: json.loads(told(*events, json_too=True))


def event(rank: int, ts: float, dur: float, name: str = "allreduce", number: Any = 1, tid: int = 0, **args: Any) -> Any:
    """A rank's part in an operation, by a clock that did not begin with it."""
    usual = {"number": number, "bytes": 4000, "algorithm": "ring", "comm": "0.1", "at": "train.py:17"}
    when = {"ts": 1000 + ts, "dur": dur, "pid": rank, "tid": tid}
    return {"ph": "X", "cat": "collective", "name": name, **when, "args": usual | args}


def named(rank: int, host: str) -> dict[str, Any]:
    return {"ph": "M", "name": "process_name", "pid": rank, "args": {"name": f"rank {rank} on {host}"}}


# Rank 1 comes 30 us late to the first operation, from a place of its own, and rank 0 10 us late to the second.
TWO = (
    named(0, "h1"),
    named(1, "h2"),
    event(0, 0, 50, number=1, waited_us=25),
    event(1, 30, 20, number=1, waited_us=1, at="slow.py:3"),
    event(1, 100, 30, number=2),
    event(0, 110, 20, number=2),
)


def test_waiting_ends_when_the_last_has_come(summary: Any) -> None:
    found = summary(*TWO)
    assert (found["span_us"], found["operations"], found["left_out"]) == (130, 2, {})
    columns = ("waiting_us", "moving_us", "outside_us", "came_last", "others_waited_us")
    assert [tuple(row[column] for column in columns) for row in found["ranks"]] == [
        # 50 + 20 in collectives; 30 of the first waiting, by the other's clock, though it says 25 itself.
        (30, 40, 60, 1, 10),
        # 20 + 30; it says 1 of the first itself, and was 10 early for the second.
        (11, 39, 80, 1, 30),
    ]
    assert found["slowest"] == found["ranks"][1] | {"at": "slow.py:3", "at_others_waited_us": 30}


def test_calls_are_counted_by_collective_algorithm_and_size(summary: Any) -> None:
    parts = [event(0, 10 * number, number, number=number, bytes=1024) for number in (1, 2, 3)]
    parts += [event(0, 100, 9, number=4, bytes=1025), event(0, 200, 1, number=5, bytes=1024, algorithm="tree")]
    parts += [event(0, 300, 2, "broadcast", 6, bytes=1 << 40)]
    assert [tuple(row.values())[:6] for row in summary(*parts)["collectives"]] == [
        # collective, algorithm, the class of size, calls, total, waiting; the most time first
        ("allreduce", "ring", 16 << 10, 1, 9, 0),
        ("allreduce", "ring", 1 << 10, 3, 6, 0),
        ("broadcast", "ring", 4 << 40, 1, 2, 0),
        ("allreduce", "tree", 1 << 10, 1, 1, 0),
    ]
    three = summary(*parts)["collectives"][1]
    assert [three[key] for key in ("size", "bytes", "median_us", "worst_us")] == ["up to 1 KiB", 3072, 2, 3]


def test_of_three_ranks_the_one_that_the_others_wait_for_longest_is_the_slowest(summary: Any) -> None:
    starts = [(0, 20, 5), (100, 100, 140), (200, 210, 260), (400, 300, 300)]
    ends = (50, 150, 270, 410)
    parts = [
        event(rank, start, end - start, number=number, run=number, at=f"train.py:{number}")
        for number, (row, end) in enumerate(zip(starts, ends, strict=True), start=7)
        for rank, start in enumerate(row)
    ]
    found = summary(*parts)
    # The others' mean waits: rank 1 (20 + 15) / 2; rank 2 (40 + 40) / 2 + (60 + 50) / 2; rank 0 (100 + 100) / 2.
    assert [row["others_waited_us"] for row in found["ranks"]] == [100, 17.5, 95]
    assert [row["came_last"] for row in found["ranks"]] == [1, 1, 2]
    slowest = found["slowest"]
    assert (slowest["name"], slowest["at"], slowest["at_others_waited_us"]) == ("rank 0", "train.py:10", 100)


def test_operations_that_are_waited_for_together_are_waited_for_once(summary: Any) -> None:
    """Ten buckets are started, and the rank that is late is so with all of them."""
    parts = [event(0, n, 200 - n, "iallreduce", n, bucket=n, started=True) for n in range(1, 11)]
    parts += [event(1, 101, 99, "iallreduce", n, bucket=n, started=True) for n in range(1, 11)]
    found = summary(*parts)
    zero, one = found["ranks"]
    assert (found["slowest"]["others_waited_us"], one["came_last"], found["operations"]) == (100, 10, 10)
    # All of it was in flight, while the rank did something else.
    assert (zero["waiting_us"], zero["moving_us"], zero["outside_us"]) == (0, 0, 199)


def test_what_another_thread_does_is_beside_the_ranks_own_time(summary: Any) -> None:
    (rank,) = summary(event(0, 0, 10), event(0, 5, 30, number=2, tid=1), event(0, 90, 10, number=3))["ranks"]
    assert (rank["moving_us"], rank["outside_us"], rank["beside_us"]) == (20, 80, 30)
    # Time that overlaps counts once.
    assert (length([]), length([(5, 9), (0, 4), (3, 4), (1, 6), (20, 20)])) == (0, 9)


def test_who_has_left_before_the_last_comes_has_not_waited_for_it(summary: Any) -> None:
    """The root of a broadcast may go on."""
    found = summary(event(0, 0, 5, "broadcast"), event(1, 100, 10, "broadcast"))
    assert found["slowest"]["others_waited_us"] == found["ranks"][0]["waiting_us"] == 5


def test_only_operations_with_all_members_of_the_communicator_count(summary: Any) -> None:
    parts = [event(0, 0, 10), event(1, 2, 8), event(2, 4, 6)]
    parts += [event(0, 20, 10, number=2), event(1, 29, 1, number=2)]  # rank 2 has no room for it in the file
    parts += [event(1, 50, 10, comm="1.1"), event(2, 57, 3, comm="1.1")]  # another communicator of two
    parts += [event(0, 70, 10, number=3), event(1, 70, 10, number=3, run=1), event(2, 79, 1, number=3, run=2)]
    found = summary(*parts)
    assert (found["operations"], [row["came_last"] for row in found["ranks"]]) == (2, [0, 0, 2])
    # Ranks 0 and 1 have waited 4 and 2, and rank 1 7: by the mean of both others.
    assert found["slowest"]["others_waited_us"] == (4 + 2 + 7) / 2


def test_the_table_says_it_in_words(told: Told) -> None:
    left_out = {"ph": "M", "name": "hpcdl_left_out", "pid": 1, "args": {"events": 12}}
    lines = [" ".join(line.split()) for line in told(*TWO, left_out).splitlines()]
    assert lines[0] == "t.json: 2 ranks, 130 us from the first operation's beginning to the last one's end"
    assert "rank 0 on h1 30.0 us 23.1% 40.0 us 30.8% 60.0 us 46.2% 1 10.0 us" in lines
    assert "allreduce ring up to 16 KiB 4 120 us 41.0 us" in lines
    slowest = "the slowest is rank 1 on h2: it came last to 1 of 2 operations"
    assert f"{slowest}, and the others waited 30.0 us for it on average, of that 30.0 us at slow.py:3" in lines
    assert lines[-1] == "12 operations of rank 1 are not in the file, which had reached its largest size"
    said = told(event(0, 0, 10), event(0, 20, 10, number=2))
    assert said.startswith("t.json: 1 rank, 30.0 us from ") and "no rank was waited for" in said
    said = told(*(event(rank, 50 if rank == 77 else rank % 7, 100) for rank in range(100)))
    assert "\nrank 77 " in said and "... and 80 ranks more: see --json" in said


def test_what_is_no_trace_gets_one_line(told: Told) -> None:
    for text, complaint in (
        ("", " is not a trace written by HPCDL_TRACE=FILE: JSONDecodeError: Expecting value: line 1 column 1 (char 0)"),
        ("[" * 100_000, " is not a trace "),
        ('{"traceEvents": []}', " is not a trace "),
        ("[]", " holds no operations: the program has called no collective, or ended before the first"),
        (json.dumps([named(0, "h1")]), " holds no operations: "),
        ("[7]", " is not a trace "),
        ('[{"name": "a", "ph": "X"}]', " is not a trace written by HPCDL_TRACE=FILE: KeyError: 'args'"),
        (json.dumps([event(0, 0, 1, bytes="many")]), " is not a trace "),
        (json.dumps([event(0, 0, float("nan"))]), "ts and dur times, got 0, 1000 and nan"),
        (json.dumps([event(0, 0, 1) | {"cat": "cpu_op"}]), "none of its 1 events is a collective of hpcdl"),
    ):
        said = told(text=text)
        assert said.startswith("hpcdl: t.json") and complaint in said


def test_an_exported_or_merged_trace_gives_the_same_summary(told: Told) -> None:
    foreign = [named(4711, "profiler"), {"ph": "X", "cat": "cpu_op", "name": "aten::add", "pid": 4711, "args": {}}]
    assert told(text=json.dumps({"traceEvents": [*TWO, *foreign]})) == told(*TWO)


@pytest.mark.thorough
def test_of_a_trace_that_is_cut_off_the_whole_lines_count(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text, file = "[\n" + ",\n".join(map(json.dumps, TWO)) + "\n]\n", tmp_path / "t.json"
    last = len(json.dumps(TWO[-1]))
    for lost in range(2, last + 5):
        file.write_text(text[:-lost])
        assert main(["trace", "summary", "--json", str(file)]) == 0
        out, err = capsys.readouterr()
        assert json.loads(out)["collectives"][0]["calls"] == (4 if lost <= 3 else 3) and "is cut off" in err


PROGRAM = """
import time
import numpy as np
import hpcdl
from mpi4py import MPI
x = np.ones(1000, "float32")
for step in range(20):
    MPI.COMM_WORLD.Barrier()
    if hpcdl.rank() == 1 and step % 2:
        time.sleep(0.1)
    hpcdl.allreduce(x, algorithm="ring")
with hpcdl.plan_allreduce(x) as plan:
    for _ in range(5):
        plan()
hpcdl.iallreduce(x).wait()
"""


@pytest.mark.thorough
def test_what_the_library_writes_is_what_is_read(tmp_path: Path, told: Told) -> None:
    done = run_ranks(3, "-c", PROGRAM, env={"HPCDL_TRACE": str(tmp_path / "own.json")}, timeout_s=HANG_S)
    assert done.returncode == 0, done.stderr
    found = json.loads(told(text=(tmp_path / "own.json").read_text(), json_too=True))
    calls = {(row["collective"], row["algorithm"]): row["calls"] for row in found["collectives"]}
    assert calls["allreduce", "ring"] >= 3 * 20
    assert found["slowest"]["name"].startswith("rank 1 on ")
    assert found["slowest"]["others_waited_us"] > 5 * 20_000  # of 10 times, to which the others may be late too
    assert found["operations"] >= 20 + 5 + 1


def test_exposed_communication_is_told_from_hidden(told, summary):
    bucket = {"started": True, "bytes": 1 << 20}
    parts = [event(0, 0, 40, exposed_us=0, **bucket), event(0, 30, 60, number=2, exposed_us=20, **bucket)]
    parts += [event(0, 65, 10, number=3), event(0, 0, 200, number=4, started=True, exposed_us=0, bytes=8)]
    (rank,) = summary(*parts)["ranks"]
    assert (rank["exposed_us"], rank["hidden_us"], rank["outside_us"]) == (25, 65, 175)
    assert "25 us exposed (12.5% of the time), 65 us hidden" in told(*parts).replace(".0 us", " us")
