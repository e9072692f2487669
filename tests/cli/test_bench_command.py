"""hpcdl bench, and the arithmetic it rests on. No test looks at how fast anything is."""

from __future__ import annotations

import csv
import io
import json
from collections.abc import Callable
from importlib.util import find_spec
from itertools import count, product
from pathlib import Path
from subprocess import CompletedProcess
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from xml.etree import ElementTree

import numpy as np
import pages
import pytest
from limits import HANG_S

import hpcdl
from hpcdl.cli.bench import ranges, sizes
from hpcdl.cli.bench.measure import LEAST_ROUNDS, PERIOD, Competitor, Contents, measure, timed
from hpcdl.testing import run_ranks

if TYPE_CHECKING:
    from mpi4py import MPI

Bench = Callable[..., CompletedProcess[str]]
PLOTS = find_spec("matplotlib")


@pytest.fixture
def bench(command: Bench) -> Bench:
    """hpcdl bench on the ranks that are here; it is to end with that status."""

    def run(*words: object, status: int = 0) -> CompletedProcess[str]:
        done = command("bench", "--time", "0.01s", *words)
        assert done.returncode == status, done.stderr
        return done

    return run


def ours(stderr: str) -> list[str]:
    """The complaints of hpcdl."""
    return [line for line in stderr.splitlines() if "hpcdl" in line and "hpcdl: note: " not in line]


def contents(size: int, length: int, dtype: str = "float32", op: str = "sum") -> Contents:
    nbytes = length * np.dtype(dtype).itemsize
    return Contents(SimpleNamespace(rank=0, size=size), nbytes, dtype, op)  # type: ignore[arg-type]


@pytest.mark.parametrize("dtype", ["float16", "float32", "float64"])
@pytest.mark.thorough
def test_sums_in_place_are_exact_for_as_many_calls_as_it_says(dtype: str) -> None:
    for size in (2, 3, 4, 7, 600):
        some = contents(size, 50, dtype)
        calls = int(some.exact_calls())
        assert calls >= 1
        first = sum(some.drawn(rank).astype(int).astype(object) for rank in range(size))
        for number in {1, 2, calls} & set(range(1, calls + 1)):
            exact = first * size ** (number - 1)
            assert [int(value) for value in some.after(number)] == [int(value) for value in exact.astype(dtype)]
            assert size == 600 or list(exact) == [int(value) for value in exact.astype(dtype)]


def test_any_number_of_other_calls_is_exact() -> None:
    for dtype, op, ufunc in (("int8", "sum", np.add), ("float32", "prod", np.multiply), ("int16", "max", np.maximum)):
        some = contents(3, 50, dtype, op)
        parts = [some.drawn(rank) for rank in range(3)]
        for _ in range(40):
            parts = [ufunc.reduce(parts, dtype=dtype)] * 3
        assert some.exact_calls() >= 40 and (some.after(40) == parts[0]).all()


def test_every_wrong_element_is_counted_in_every_round() -> None:
    one_more = 64 * PERIOD + 1  # than is compared at a time
    for length, op, in_place in product((7, one_more), ("sum", "prod", "min", "max"), (True, False)):
        some = contents(3, length, op=op)
        x, out = np.empty(length, "float32"), np.empty(length, "float32")
        idle = some.competitor(lambda: None, x, None if in_place else out)
        result = x if in_place else out
        for _ in range(2):
            idle.prepare()
            assert (x == np.resize(some.drawn(0), length)).all()
            assert idle.count_errors(1) > length / 3 if in_place else idle.count_errors(1) == length
            result[:] = np.resize(some.after(1), length)
            for wrong, place in enumerate((0, length // 2, length - 1)):
                assert idle.count_errors(1) == wrong
                result[place] += 1


def test_sizes_grow_by_the_factor_up_to_the_largest() -> None:
    assert [list(sizes(8, most, 4)) for most in (100, 32, 8)] == [[8, 32, 100], [8, 32], [8]]


@pytest.mark.ranks(3)
def test_competitors_take_turns_and_the_slowest_rank_counts(comm: Any) -> None:
    log: list[str] = []

    def competitor(name: str, step: int) -> Competitor:
        return Competitor(
            call=lambda: log.append(name),
            prepare=lambda: log.append(f"prepare {name}"),
            count_errors=lambda calls: calls * (comm.rank + 1) if name == "b" and log.count("prepare b") == 2 else 0,
            clock=count(0, step).__next__,  # each reading is so much later than the last one
        )

    both = {"a": competitor("a", 6 - comm.rank), "b": competitor("b", 60)}
    found = measure(comm, both, 3, {"a": 1, "b": 2}, warm_up=1)
    assert found["a"] == ([6, 6, 6], 0)  # the slowest rank's
    assert found["b"] == ([30, 30, 30], 2 + 4 + 6)  # of one call; all ranks' wrong elements in the worst round
    assert log == ["prepare a", "a", "prepare b", "b", "b"] * 4


@pytest.mark.ranks(2)
def test_what_is_hopeless_is_measured_once(comm: Any) -> None:
    """On clocks that tell how long a call takes; the others go on for as many rounds as there is time for."""
    times = {"fast": 1, "slow": 3, "hopeless": 9}
    every = {name: Competitor(lambda: None, clock=count(0, step).__next__) for name, step in times.items()}
    found = timed(comm, every, seconds=1e-9, hopeless=4)
    rounds = {"fast": LEAST_ROUNDS, "slow": LEAST_ROUNDS, "hopeless": 1}
    assert {name: each.seconds for name, each in found.items()} == {
        name: [times[name]] * n for name, n in rounds.items()
    }


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_the_table_says_where_it_was_made_and_has_a_line_a_result(bench: Bench) -> None:
    done = bench("--min", "8", "--max", "64KiB", "--factor", "64", "--algorithms", "ring,auto,native")
    lines = done.stdout.splitlines()
    head = [line.split(":")[0] for line in lines if line.startswith("#")]
    assert {f"# {name}" for name in ("date", "mpi", "versions", "ranks", "ranks_per_host", "cores", "form")} <= {*head}
    titles, *rows = [line.split() for line in lines[len(head) :]]
    assert titles[:6] == ["size", "count", "type", "redop", "algorithm", "buffers"]
    names = ("ring", "auto", "native")
    expected = [[str(n), str(n // 4), "float32", "sum", name] for n in (8, 512, 32768, 65536) for name in names]
    assert [row[:5] for row in rows] == expected
    for row in rows:
        found = dict(zip(titles, row, strict=True))
        assert (found["buffers"], found["wrong"]) == ("private", "0")
        assert found["algorithm"] != "native" or found["ratio"] == "1.00"


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_times_bandwidths_and_ratios_are_consistent(bench: Bench) -> None:
    given = ("--max", "1KiB", "--factor", "64", "--algorithms", "ring,native,shared", "--buffers", "both")
    done = bench(*given, "--format", "json", "--form", "call", "--dtype", "float64")
    found = json.loads(done.stdout)
    assert (found["header"]["ranks"], found["header"]["form"]) == (3, "call")
    kinds = [("native", "private"), *product(("ring", "shared"), ("private", "shared"))]
    for size in (16, 1024):
        rows = [row for row in found["results"] if row["size"] == size]
        assert sorted((row["algorithm"], row["buffers"]) for row in rows) == sorted(kinds)
        (native,) = (row for row in rows if row["algorithm"] == "native")
        for row in rows:
            times = row["rounds_us"]
            assert len(times) == LEAST_ROUNDS
            three = np.percentile(times, (50, 10, 90)).tolist()
            assert [row["time_us"], row["p10_us"], row["p90_us"]] == pytest.approx(three, rel=1e-3)
            assert row["algbw_gb_s"] == pytest.approx(row["size"] / row["time_us"] / 1e3, rel=1e-3)
            assert row["busbw_gb_s"] == pytest.approx(row["algbw_gb_s"] * 2 * (3 - 1) / 3, rel=1e-3)
            assert row["ratio"] == pytest.approx(np.median(np.divide(times, native["rounds_us"])), rel=1e-3)
            assert row["count"] * np.dtype(row["type"]).itemsize == row["size"]
            assert row["wrong"] == 0


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_csv_has_a_line_a_result_under_the_names(bench: Bench, folder: Path) -> None:
    given = ("--min", "12", "--max", "12", "--algorithms", "native", "--op", "max", "--dtype", "int32")
    done = bench(*given, "--format", "csv", "--output", folder / "results.csv")
    assert done.stdout == ""
    (row,) = csv.DictReader(io.StringIO((folder / "results.csv").read_text()))
    first = (row["size"], row["count"], row["type"], row["redop"], row["algorithm"], row["wrong"], row["ratio"])
    assert first == ("12", "3", "int32", "max", "native", "0", "1.0")
    assert float(row["p10_us"]) <= float(row["time_us"]) <= float(row["p90_us"])


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_a_competitor_that_is_wrong_is_told_with_status_1(bench: Bench, monkeypatch: pytest.MonkeyPatch) -> None:
    def planted(x: Any, comm: Any, real: Any = hpcdl.allreduce, **options: Any) -> None:
        """What tree gives is spoilt, on one rank or on all."""
        result = real(x, comm, **options)
        if options["algorithm"] == "tree" and wrong == 1:
            result[1:2] += comm.rank == 1
        elif options["algorithm"] == "tree":
            result[2:] = 0

    monkeypatch.setattr(hpcdl, "allreduce", planted)
    given = ("--min", "64", "--max", "64", "--algorithms", "ring,tree,native", "--form", "call", "--format", "csv")
    for wrong in (1, 42):
        done = bench(*given, status=1)
        for row in csv.DictReader(io.StringIO(done.stdout)):
            # A second call may have handed the first one's error to all ranks.
            assert int(row["wrong"]) >= wrong if row["algorithm"] == "tree" else row["wrong"] == "0"
        (line,) = ours(done.stderr)
        assert line.startswith("hpcdl: 1 of 3 results are wrong; the first: ")
        assert line.endswith(" elements of tree at 64 B")


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_what_cannot_begin_is_said_once_with_status_2(bench: Bench) -> None:
    for words, complaint in {
        "--min 5x": "argument --min: expected a size such as 64, 256KiB or 25MB",
        "--algorithms ring,,auto": "argument --algorithms/--algorithm: expected names such as ring,shared,native",
        "--factor x": "argument --factor: expected a positive integer, got 'x'",
        "--time 0s": "argument --time: expected a positive time, got '0s'",
        "--algorithms ring,rign": "--algorithms rign: ",
        "--algorithms halving": "--algorithms halving: ",
        "--min 1MiB --max 1KiB": "--min 1 MiB --max 1 KiB: --min must be between one float32 (4 B) and --max",
        "--min 4 --dtype float64": "--min 4 B --max 64 MiB: --min must be between one float64 (8 B) and --max",
        "--output /nowhere/results": "/nowhere/results cannot be written: No such file or directory",
        "--dtype float16": "--algorithms native: MPI has no float16",
        "--iterations 5:3": "argument --iterations: MIN must not exceed MAX, got 5:3",
        "--iterations 1000000000": "argument --iterations: MIN must be at most 1,000,000",
        "--overlap --floor": "--overlap cannot be combined with --floor, --peer or --plot",
        "--overlap --out-of-place": "--overlap and --peer time calls in place",
        "--plot /nowhere/x.svg": "/nowhere/x.svg cannot be written" if PLOTS else "--plot needs matplotlib",
        "--max 1000TB": "--max of 1,000,000,000,000,000 bytes needs about 3.26e+06 GiB of memory on each of 3 ranks",
        "--factor 1": "--factor must be at least 2, got 1",
    }.items():
        done = bench("--algorithms", "native", *words.split(), status=2)
        (line,) = ours(done.stderr)
        assert line.startswith(f"hpcdl: {complaint}") and not done.stdout
        assert ("binary_blocks, halving_doubling and circulant take any number" in line) == ("halving" in words)


@pytest.mark.ranks(3)
def test_an_algorithm_of_ones_own_competes(bench: Bench, comm: MPI.Intracomm, folder: Path) -> None:
    if comm.rank == 0:
        pages.save(pages.ROOT / "docs" / "collectives" / "your-own.md", folder)
    comm.Barrier()
    done = bench("--max", "1KiB", "--format", "csv", "--algorithms", f"{folder}/star.py:star,ring")
    found = {row["algorithm"] for row in csv.DictReader(io.StringIO(done.stdout))}
    assert found == {f"{folder}/star.py:star", "ring"}


def test_cores_are_written_as_ranges() -> None:
    assert [ranges(cores) for cores in ({3, 0, 1, 7, 2}, {5}, ())] == ["0-3,7", "5", ""]


@pytest.mark.ranks(2)
@pytest.mark.parametrize("flag", ["--in-place", "--out-of-place"])
@pytest.mark.thorough
def test_the_place_and_the_rounds_are_those_asked_for(bench: Bench, monkeypatch: pytest.MonkeyPatch, flag: str) -> None:
    seen, real = set(), hpcdl.plan_allreduce
    monkeypatch.setattr(hpcdl, "plan_allreduce", lambda *args, **how: seen.add("out" in how) or real(*args, **how))
    given = "--max 1K --factor 64 --algorithms ring,native --floor --iterations 2:3 --time 100s --format json"
    found = json.loads(bench(*given.split(), flag).stdout)
    assert seen == {flag == "--out-of-place"} and {"binding", "times"} <= set(found["header"])
    rows = [(row["size"], row["algorithm"], row["place"], len(row["rounds_us"])) for row in found["results"]]
    assert rows == [*product((16, 1024), ("ring", "native", "floor"), [flag[2:].replace("-", " ")], [3])]


@pytest.mark.ranks(2)
@pytest.mark.thorough
@pytest.mark.skipif(not PLOTS, reason="matplotlib is not installed")
def test_a_users_name_stays_text_in_csv_and_plot(bench: Bench, comm: MPI.Intracomm, folder: Path) -> None:
    name = f'{folder}/"$a^$ <&>.py:ring'
    if comm.rank == 0:
        Path(name.removesuffix(":ring")).write_text("from hpcdl.collectives.algorithms.ring import ring")
    comm.Barrier()
    done = bench("--max", "16", "--format", "csv", "--algorithms", name, "--plot", folder / "plot.svg")
    comm.Barrier()
    assert [row["algorithm"] for row in csv.DictReader(io.StringIO(done.stdout))] == [name]
    assert name in ElementTree.parse(folder / "plot.svg").getroot().itertext()


@pytest.mark.thorough
def test_between_nodes_the_default_algorithms_leave_out_shared() -> None:
    words = "-m", "hpcdl", "bench", "--max", "64", "--time", "0.01s", "--format", "json"
    done = run_ranks(2, *words, env={"HPCDL_NODES": "1+1"}, timeout_s=HANG_S)
    assert done.returncode == 0, done.stderr
    timed_names = {row["algorithm"] for row in json.loads(done.stdout)["results"]}
    assert timed_names == {"ring", "binary_blocks", "auto", "native"}
