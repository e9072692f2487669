"""hpcdl selftest: what is right passes, and every kind of planted mistake is found and named."""

from __future__ import annotations

import json
import re
import time
from collections import Counter
from collections.abc import Callable
from itertools import count
from subprocess import CompletedProcess
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from limits import HANG_S

import hpcdl
from hpcdl import settings
from hpcdl.arrays.host import TYPES
from hpcdl.cli.bench.measure import combined, drawn
from hpcdl.cli.selftest import Failure, failure, short, total
from hpcdl.cli.selftest.cases import NUMPY, OPS, TORCH, Arranged, Case, Finding, JobProperties, Shelf, cases, lengths
from hpcdl.testing import run_ranks

HOST_TYPES = [name for name in TYPES if name != "bfloat16"]
Command = Callable[..., CompletedProcess[str]]


def here(ranks: int = 4, nodes: int = 1, torch: bool = False) -> JobProperties:
    return JobProperties(ranks, nodes, [*NUMPY, *(TORCH if torch else ())])


def ours(stderr: str) -> list[str]:
    return [line for line in stderr.splitlines() if "hpcdl: " in line and "hpcdl: note: " not in line]


def test_every_algorithm_meets_every_type_operation_and_layout() -> None:
    found = cases(here(torch=True), [])
    assert len(found) == len(set(found))
    full = [case for case in found if case.collective == "allreduce"]
    for algorithm in hpcdl.algorithms():
        mine = {(case.dtype, case.op, case.layout) for case in full if case.algorithm == algorithm}
        numpy = [layout for layout in NUMPY if layout != "random"]
        assert {(dtype, op, layout) for dtype in HOST_TYPES for op in OPS for layout in (*numpy, *TORCH)} <= mine
        assert ("bfloat16", "mean", "torch") in mine and ("bfloat16", "mean", "strided") not in mine
        assert {case.form for case in full if case.algorithm == algorithm} == {"plain", "i", "plan"}
    for dtype in TYPES:
        assert {case.length for case in full if case.dtype == dtype} == set(lengths(4, dtype))
        assert max(lengths(4, dtype)) * (2 if dtype == "bfloat16" else np.dtype(dtype).itemsize) > 1 << 20
    for collective in ("reduce_scatter", "allgather", "broadcast", "reduce"):
        assert {case.algorithm for case in found if case.collective == collective} == {*hpcdl.algorithms()}
    first = found[: len(found) // 10]  # which has something of everything
    for field in ("collective", "algorithm", "dtype", "op", "layout", "form"):
        assert {getattr(case, field) for case in first} == {getattr(case, field) for case in found}, field


@pytest.mark.thorough
def test_the_words_of_a_case_name_it_alone() -> None:
    everything = cases(here(nodes=2), [])
    assert {"by_node:tree", "by_node:halving", "by_node:doubling"} <= {case.algorithm for case in everything}
    for case in [*everything[:3], *everything[3::1997]]:
        assert cases(here(nodes=2), case.words().split(",")) == [case]
    (other,) = cases(here(), ["broadcast", "ring", "int8", "out", "12345", "i"])
    assert (other.length, other.form, other.op) == (12345, "i", "")


@pytest.mark.parametrize("size", [2, 3, 8, pytest.param(600, marks=pytest.mark.thorough)])
def test_what_comes_out_tells_whether_every_rank_was_counted_once(size: int) -> None:
    """But where an operation forgets: twice the maximum is the maximum."""
    ufuncs = {"sum": np.add, "min": np.minimum, "max": np.maximum, "prod": np.multiply}
    for dtype in HOST_TYPES:
        for op in ufuncs if "complex" not in dtype else ("sum", "prod"):
            parts = [drawn(dtype, op, rank, size) for rank in range(size)]
            right = combined(parts, dtype, op)
            assert (combined(parts[::-1], dtype, op) == right).all(), dtype  # small integers: in any order
            for missing in (0, size // 2, size - 1):
                rest = parts[:missing] + parts[missing + 1 :]
                assert (ufuncs[op].reduce(np.array(rest), axis=0, dtype=right.dtype) != right).any(), (dtype, missing)
            if op in ("sum", "prod") and dtype != "bool":
                assert (ufuncs[op](right, parts[0]) != right).any()


def test_what_is_written_beside_an_array_is_seen() -> None:
    shelf = Shelf(None, 4)  # type: ignore[arg-type]
    for layout in ("contiguous", "strided", "fortran", "reversed"):
        for n in (0, 1, 6, 7):
            array: Arranged = shelf.arrange(layout, "int16", n)
            array.write(np.arange(n))
            assert (np.asarray(array.x).reshape(-1) == np.arange(n)).all() and array.untouched()
            for place in np.flatnonzero(array.guard_mask):
                array.write(np.arange(n))
                array.base[place] += 1
                assert not array.untouched(), (layout, n, place)


def test_a_failure_is_that_of_the_first_rank_that_has_one() -> None:
    case = Case("allreduce", "ring", "int8", "sum", "out", 3, "i")
    good, bad = Finding(bits=5), Finding(problem="element 2 is 1, not 3")
    found = failure(case, [(good, "a"), (bad, "b"), (bad, "b")])
    repeat = "hpcdl selftest --only allreduce,ring,int8,sum,out,3,i"
    assert found == Failure(str(case), 1, "b", 2, bad.problem, repeat)
    found = failure(case, [(good, "a"), (Finding(refused="ValueError: no"), "b")])
    assert (found.rank, found.problem) == (1, "was refused here, and not on all ranks")


def test_what_was_left_out_is_said_with_the_time_that_it_would_take() -> None:
    counts = Counter({("ring", "int8", "passed"): 30, ("ring", "int8", "refused"): 10})
    said = "30 cases passed, 10 were refused by design, 0 failed; 20.0 s"
    assert total(counts, 60, 20.0) == f"{said}; 60 skipped for lack of time: all would take about --time 50s"
    assert total(counts, 0, 20.0) == said
    assert len({short(name) for name in TYPES}) == len(TYPES)
    assert (short("bfloat16"), short("uint8"), short("bool")) == ("bf16", "u8", "bool")


@pytest.fixture
def selftest(command: Command, monkeypatch: pytest.MonkeyPatch) -> Command:
    """hpcdl selftest on the ranks that are here."""
    monkeypatch.setattr(settings, "STALL_S", settings.STALL_S)  # which it lowers
    return lambda *words: command("selftest", *words)


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_the_table_counts_by_algorithm_and_type_once_for_all_ranks(selftest: Command) -> None:
    for layout, algorithm in (("contiguous", "native"), ("torch", "ring")):
        if layout == "torch":
            pytest.importorskip("torch")
        done = selftest("--only", f"allreduce,{algorithm},{layout},plain,17", "--time", "100s")
        assert done.returncode == 0, done.stdout + done.stderr
        lines = done.stdout.splitlines()
        assert lines[0].startswith("hpcdl selftest: 2 ranks on 1 node, ")
        (head,) = [line.split()[1:] for line in lines if line.startswith("passes ")]
        (mine,) = [line.split()[1:] for line in lines if line.startswith(f"{algorithm} ")]
        counts = dict(zip(head, map(int, mine), strict=True))
        # Of five operations the mean is refused for integers and bool, min and max for complex numbers.
        assert [counts[name] for name in ("f32", "i8", "u64", "bool", "c64")] == [5, 4, 4, 4, 3]
        if algorithm == "native":  # and of floats of 16 bits all
            assert (counts.get("f16"), counts["refused"]) == (None, 9 + 4 + 5)
        else:
            assert (counts["f16"], counts["bf16"], counts["refused"]) == (5, 5, 9 + 4)
        assert " 0 failed; " in lines[-1] and "left out" not in lines[-1]


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_it_ends_when_the_time_is_up_and_its_json_adds_up(selftest: Command, monkeypatch) -> None:
    clock = SimpleNamespace(monotonic=count(0, 0.002).__next__, sleep=time.sleep)
    monkeypatch.setattr("hpcdl.cli.selftest.time", clock)
    for seconds in ("1", "0.001"):
        done = selftest("--only", "empty", "--time", f"{seconds}s", "--json")
        assert done.returncode == 0, done.stderr
        found = json.loads(done.stdout)
        ran = sum(row["cases"] for row in found["results"])
        assert ran == 1 if seconds == "0.001" else ran > 1
        assert ran + found["left_out"] == len(cases(here(2), ["empty"]))
        assert {row["came"] for row in found["results"]} <= {"passed", "refused"} and not found["failures"]
        assert (found["header"]["ranks"], found["header"]["nodes"]) == (2, 1)


def planted(what: str, real: Callable[..., Any]) -> Callable[..., Any]:
    """A collective with a mistake, in most cases on rank 1 alone."""

    def wrong(*given: Any, **options: Any) -> Any:
        odd = given[-1].rank == 1
        if what == "return at once":
            return None
        if what == "change and refuse" and odd:
            given[0][...] = 9
        result = real(*given, **options)
        if odd and what == "one more":
            result.reshape(-1)[2] += 1
        if odd and what == "last bit":
            result[0] = np.nextafter(result[0], result.dtype.type(9))
        if odd and what == "beside":
            given[0].base[1] += 1
        if odd and what == "raise":
            raise RuntimeError("planted")
        return result.copy() if odd and what == "copy" else result

    return wrong


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_a_planted_mistake_is_found_and_named(selftest: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    for what, name, words, problem in (
        ("one more", "allreduce", "ring,float32,sum,contiguous,9,plain", " (1 of 9 are wrong)"),
        ("one more", "reduce_scatter", "ring,int8,max,strided,12,plain", " (1 of 4 are wrong)"),
        ("one more", "allgather", "tree,uint64,out,9,plain", "element 2 is "),
        ("one more", "broadcast", "tree,float16,contiguous,9,plain", "element 2 is "),
        ("last bit", "allreduce", "ring,float64,sum,random,9,plain", "is not bitwise equal to rank 0's"),
        ("beside", "allreduce", "tree,int16,sum,contiguous,9,plain", "something was written outside of the array"),
        ("copy", "allreduce", "tree,int16,sum,contiguous,9,plain", "should return the array that holds the result"),
        ("raise", "allreduce", "tree,int16,sum,contiguous,9,plain", "raised RuntimeError: planted"),
        ("change and refuse", "allreduce", "tree,int8,mean,contiguous,9,plain", "but the array has changed"),
        ("return at once", "barrier", "barrier,plain", "returned before rank 2 had entered it"),
    ):
        only = words if name in words else f"{name},{words}"
        with monkeypatch.context() as patch:
            patch.setattr(hpcdl, name, planted(what, getattr(hpcdl, name)))
            done = selftest("--only", only, "--json")
        assert done.returncode == 1, done.stderr
        (failure,) = json.loads(done.stdout)["failures"]
        assert problem in failure["problem"]
        assert failure["rank"] == (0 if what == "return at once" else 1)
        assert sorted(failure["repeat"].rpartition(" ")[2].split(",")) == sorted(only.split(","))
        if what == "one more":
            (got, expected) = re.findall(r"^element 2 is (\S+), not (\S+) ", failure["problem"])[0]
            assert float(got) == float(expected) + 1


@pytest.mark.ranks(2)
def test_after_a_case_that_broke_off_the_others_go_on(selftest: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hpcdl, "allreduce", planted("raise", hpcdl.allreduce))
    done = selftest("--only", "float32,sum,contiguous,9")
    assert done.returncode == 1, done.stderr
    failed = [line for line in done.stdout.splitlines() if line.startswith("FAILED ")]
    assert done.stdout.count("hpcdl selftest --only allreduce,") == len(failed) > 0
    for line in failed:
        assert " of 9 float32, contiguous, by " in line and line.endswith(": raised RuntimeError: planted")
    assert done.stdout.splitlines()[-1].split()[:2] != ["0", "cases"]


HANGS = """
import sys, time, hpcdl
from hpcdl.cli.main import main

def stuck(x, comm, real=hpcdl.allreduce, **options):
    if comm.rank == 1:
        WHAT
    return real(x, comm, **options)

hpcdl.allreduce = stuck
sys.exit(main(["selftest", "--only", "tree,int16,sum,contiguous,9,plain", "--limit", "4s"]))
"""


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("what", "says"),
    [
        ("raise RuntimeError('planted')", "raised RuntimeError: planted"),
        pytest.param("time.sleep(600)", "took longer than 4 s", marks=pytest.mark.thorough),
    ],
)
def test_a_case_that_hangs_ends_the_job_and_is_named(what: str, says: str) -> None:
    done = run_ranks(3, "-c", HANGS.replace("WHAT", what), timeout_s=HANG_S)
    assert done.returncode != 0
    case = "allreduce sum of 9 int16, contiguous, by tree"
    repeat = "To repeat it: hpcdl selftest --only allreduce,tree,int16,sum,contiguous,9,plain"
    assert f": {case}: {says}; the job is ended. {repeat}\n" in done.stderr
    assert "rank 1 " in done.stderr  # who is missing


@pytest.mark.ranks(2)
def test_what_cannot_begin_is_said_once_with_status_2(comm: Any, selftest: Command) -> None:
    for words, complaint in {
        "--time 0s": "argument --time: expected a positive time, got '0s'",
        "--limit nan": "argument --limit: expected a time",
        "--only ,": "argument --only: expected names",
        "ring": "unrecognised argument ring",
        "--only rign": "--only rign: there is no case with all of these here; there are collectives allreduce, ",
        "--only ring,tree,strided": "--only ring,tree,strided: there is no case with all of these here; there are ",
        f"--only r{comm.rank}": "all ranks must have the same --only: rank 1 has ['r1'], rank 0 has ['r0']",
    }.items():
        done = selftest(*words.split())
        (line,) = ours(done.stderr)
        assert line.startswith(f"hpcdl: {complaint}")
        assert (done.stdout, done.returncode) == ("", 2)
