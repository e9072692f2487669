"""The standard set of measurements: its summary, its tables and its scripts. No test looks at how fast anything is."""

import json
import re
import sys
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from limits import HANG_S

from hpcdl.cli.bench.floor import add_and_copy, floor
from hpcdl.cli.bench.measure import Timed
from hpcdl.cli.bench.overlap import hidden
from hpcdl.cli.bench.report import plot
from hpcdl.cli.main import parse
from hpcdl.testing import run_ranks

sys.path.append(str(Path(__file__).resolve().parents[2]))

from benchmarks.speed.standard import report as results
from benchmarks.speed.standard import run as standard
from benchmarks.speed.standard.report import AUTO, COMPARISONS, MIB, NATIVE, SECTIONS, SHARED, Outcome, compare


def row(size: int, algorithm: str, times: list[float], buffers: str = "private") -> Any:
    told = {"size": size, "algorithm": algorithm, "buffers": buffers}
    return told | {"time_us": sorted(times)[len(times) // 2], "rounds_us": times}


def outcome(*rows: Any, kind: str = "private", mpi: str = "mpich", ranks: str = "2", **more: str) -> Outcome:
    header = {"date": "2026-11-30 00:00", "mpi": "MPICH 5", "versions": {"Python": "3.11"}, "rounds": "3 to 3"}
    return Outcome(kind, mpi, ranks, more.get("variant", ""), more.get("problem", ""), "2 cores", header, rows)


def test_a_comparison_is_the_median_of_the_rounds() -> None:
    some = outcome(
        row(8, "auto", [6, 1, 2]),
        row(8, "native", [1, 2, 8]),
        row(8, "shared", [1, 1, 1], buffers="shared"),
        row(8, "shared", [5, 5, 5]),
    )
    assert compare(some, 8, AUTO, NATIVE) == 0.5
    assert compare(some, 8, NATIVE, SHARED) == 2
    assert compare(some, 8, ("gloo", "private"), NATIVE) is compare(some, 9, AUTO, NATIVE) is None


def test_the_summary_has_the_best_and_the_worst_of_all_sizes_and_ranks() -> None:
    outcomes = [
        outcome(row(MIB, "ring", [2]), row(MIB, "native", [1]), row(2 * MIB, "ring", [1]), row(2 * MIB, "native", [1])),
        outcome(row(MIB, "ring", [1]), row(MIB, "native", [2]), ranks="4"),
        outcome(row(8, "auto", [9]), row(8, "native", [1]), kind="small", mpi="impi", variant="call single"),
    ]
    assert list(results.summary(outcomes))[-2:] == [
        "| `ring` on private arrays / MPI | MPICH | 0.50 (1 MiB, 4 ranks) | 2.00 (1 MiB, 2 ranks) | 1 of 3 |",
        f"| a call of `auto`, short messages / MPI | Intel MPI | {'9.00 (8 B, 2 ranks, single) | ' * 2}1 of 1 |",
    ]


def test_results_hold_every_set_and_every_table_is_whole_and_tells_what_failed() -> None:
    both = [row(64 << 10, "native", [20.0, 10.0, 10.0]), row(64 << 10, "auto", [5.0, 5.0, 5.0])]
    shares = {"asked_us": 3.0, "asked_overlap": 50.0, "unasked_us": 4.0, "unasked_overlap": 0.0}
    hiding = row(MIB, "auto", [1.0]) | shares | {"communication_us": 2.0, "computation_us": 2.0}
    repeats = {"local": [[5.0, 6.0], [7.0]], "gloo": [[11.0, 12.0], [10.0]], "ours": [[6.0, 7.0], [9.0]]}
    steps = [{"size": 1000, "model": "mlp", "algorithm": who, "repeats_us": times} for who, times in repeats.items()]
    text = results.write(
        [
            outcome(*steps, kind="training"),
            outcome(*(each | {"size": 2, "model": "tiny"} for each in steps), kind="hooks", variant="1+1"),
            outcome(*both, kind="shared"),
            *(outcome(*both, ranks=ranks) for ranks in "24"),
            outcome(*both, kind="small", variant="plan multiple"),
            outcome(kind="hosts", ranks="4x2", problem="hosts need root"),
            outcome({"size": 256 * MIB, "algorithm": "ring", "growth_bytes": [81 * MIB, 70 * MIB]}, kind="memory"),
            outcome(hiding, kind="overlap"),
        ],
        "A note.\n",
    )
    assert all(f"\n## {title}\n" in text for title in [*(each.title for each in SECTIONS.values()), "Notes"])
    for table in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
        head, rule, *lines = table.splitlines()
        assert lines and re.fullmatch(r"(\|---:?)+\|", rule)
        assert {line.count("|") for line in lines} == {head.count("|")} == {rule.count("|")}
    for line in (
        "| 2 | 64 KiB | 10.0 us | 0.50 |",
        "| MPICH | 2 | 1 MiB | auto | 2.00 us | 2.00 us | 3.00 us | 50 % | 4.00 us | 0 % |",
        "| MPICH | 2 | mlp | 1,000 | 6.00 us | 0.00 ms | 0.00 ms | 0.33 |",
        "| MPICH | 1+1 | 1.5 us | 0.5 us | 0.33 |",
        "| ring | 70.0 MiB | 81.0 MiB |",
        "by gloo | MPICH | 0.33 (2 ranks) | 0.33 (2 ranks) | 0 of 1 |",
        "Not measured: MPICH on 4x2 ranks: hosts need root.",
    ):
        assert line in text
    assert max(len(line) for line in text.splitlines() if not line.startswith("|")) <= 120


def test_the_published_page_leaves_the_times_of_calls_to_the_other_studies():
    both = [row(MIB, "native", [20.0, 10.0, 10.0]), row(MIB, "ring", [5.0, 4.0, 6.0])]
    steps = {"size": 8, "model": "mlp", "algorithm": "local", "repeats_us": [[5.0, 6.0], [7.0]]}
    outcomes = [outcome(*both), outcome(*both, kind="small", variant="plan multiple")]
    whole, short = (results.write(outcomes, "", short=each) for each in (False, True))
    for text in ("| 2 | 1 MiB | 10.0 us | 0.40 |", "## Short messages", "(plots/private-mpich-2.svg)", "/ MPI |"):
        assert text in whole and text not in short
    cases = json.loads(results.data([outcomes[0], outcome(steps, kind="training")]))
    found = [(each["set"], each["algorithm"], each["time_us"]) for each in cases]
    assert found == [("private", "native", 10), ("private", "ring", 5), ("training", "local", 6)]


def test_a_set_that_is_measured_again_replaces_only_its_own_part_of_the_published_files(tmp_path, monkeypatch):
    def hooks(ours_us):
        times = {"local": 1.0, "gloo": 5.0, "ours": ours_us}
        steps = [{"size": 8, "model": "tiny", "algorithm": who, "repeats_us": [[us]]} for who, us in times.items()]
        found = outcome(*steps, kind="hooks", variant="2")
        return found._replace(header=found.header | {"commit": "abc"})

    kept = [outcome({"size": MIB, "algorithm": "ring", "growth_bytes": [MIB]}, kind="memory")]
    monkeypatch.setattr(standard, "RESULTS", tmp_path)
    (tmp_path / "standard.md").write_text(results.write([*kept, hooks(2.0)], "A note.", short=True))
    (tmp_path / "standard.json").write_text(results.data([*kept, hooks(2.0)]))
    (tmp_path / "keep").mkdir()
    (tmp_path / "keep" / "hooks-mpich-2-2.json").write_text(json.dumps(hooks(4.0)._asdict()))
    standard.main(["--only", "hooks", "--report", "--keep", str(tmp_path / "keep"), "--publish"])
    page, note = (tmp_path / "standard.md").read_text(), "\nMeasured on 2026-11-30 00:00, at commit abc: 2 cores.\n"
    assert note in page and page.replace(note, "") == results.write([*kept, hooks(4.0)], "A note.", short=True)
    assert (tmp_path / "standard.json").read_text() == results.data([*kept, hooks(4.0)])
    with pytest.raises(SystemExit):
        standard.main(["--only", "small", "--publish"])


def test_the_floor_is_the_work_of_all_ranks_on_the_cores_there_are() -> None:
    for size, length in product((1, 2, 3, 5), (0, 1, 70_000)):
        x, out = np.arange(size * length, dtype=float), np.full(size * length, -1.0)
        total = x.reshape(size, length).sum(axis=0)
        add_and_copy("sum", x, out, size)
        assert size == 1 or (out.reshape(size, length) == total).all()
        add_and_copy("sum", x, x, size)
        assert (x.reshape(size, length) == total).all()
    work, barriers = Timed([1.0, 2.0]), Timed([0.5, 0.25])
    assert floor(work, barriers, size=4, cores=2).seconds == [2.5, 4.25]
    assert floor(work, barriers, size=2, cores=8).seconds == [1.5, 2.25]


def measured(*words: str) -> Any:
    """By two ranks, with next to no rounds."""
    line = [str(standard.BENCHMARKS / "all_reduce.py"), "--format", "json", "--time", "0.01s", *words]
    done = run_ranks(2, *line, timeout_s=HANG_S)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.thorough
def test_overlap_is_computed_from_the_times_beside_it() -> None:
    rows = measured("--overlap", "--max", "4KiB", "--factor", "256", "--algorithms", "ring,native")["results"]
    kinds = [("ring", "private"), ("ring", "shared"), ("native", "private")]
    assert [(row["size"], (row["algorithm"], row["buffers"])) for row in rows] == [*product((16, 4096), kinds)]
    # What hides is a share of the shorter one.
    assert [hidden(2, 4, both) for both in (6, 4, 5, 9, 3)] == [0, 100, 50, 0, 100]
    for row in rows:
        assert row["wrong"] == 0
        for how in ("unasked", "asked"):
            percent = hidden(row["communication_us"], row["computation_us"], row[f"{how}_us"])
            assert row[f"{how}_overlap"] == pytest.approx(percent, abs=0.1)


@pytest.mark.exhaustive
def test_gloo_and_the_floor_compete_in_the_same_ranks() -> None:
    pytest.importorskip("torch", reason="torch is not installed")
    given = ("--max", "64", "--algorithms", "native", "--peer", "gloo", "--floor", "--threads", "single")
    found = measured(*given)
    assert found["header"]["thread_level"] == "single"
    rows = [(row["size"], row["algorithm"], row["wrong"]) for row in found["results"]]
    assert rows == [(size, name, 0) for size in (16, 64) for name in ("native", "gloo", "floor")]


@pytest.mark.skipif(not find_spec("matplotlib"), reason="matplotlib is not installed")
@pytest.mark.thorough
def test_a_plot_is_small_and_the_same_for_the_same_rows(tmp_path: Path) -> None:
    kinds = {("ring", "private"): 2.0, ("ring", "shared"): 0.5, ("native", "private"): 1.0, ("floor", "private"): 0.25}
    rows = [
        row(size, name, [size * factor], buffers) | {"busbw_gb_s": factor}
        for size, ((name, buffers), factor) in product((1024, 4096), kinds.items())
    ]
    for name in ("one", "two"):
        header = {"type": "float32", "redop": "sum", "ranks": 4, "mpi": "MPICH 5"}
        plot(header, rows, str(tmp_path / f"{name}.svg"))
    one, two = ((tmp_path / f"{name}.svg").read_text() for name in ("one", "two"))
    assert one == two and one.startswith("<?xml") and len(one) < 60_000
    assert "ring@shared" in one and "stroke-dasharray" in one and "base64" not in one


@pytest.mark.thorough
def test_every_set_is_run_by_lines_that_bench_understands_and_every_comparison_is_measured() -> None:
    for quick in (True, False):
        run = list(standard.measurements(quick))
        benches = [parse(one.words[2:]) for one in run if one.words[0] == "-m"]
        assert len(benches) == len(run) - 14
        assert all(line.min <= line.max for line in benches)
    assert {measurement.set for measurement in run} == set(SECTIONS)
    assert len({measurement.file for measurement in run}) == len(run)
    assert {kind for kind, _, _ in COMPARISONS} <= set(SECTIONS)


@pytest.mark.real_start
@pytest.mark.thorough
def test_what_fails_hangs_or_is_missing_is_a_problem_and_not_an_end(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def python(code: str, limit_s: float = 30) -> str:
        return standard.run([sys.executable, "-c", code], {}, limit_s)

    assert (python("print('fine')"), python("raise ValueError('bad')")) == ("", "exit status 1: ValueError: bad")
    hang = "import subprocess, time; subprocess.Popen(['sleep', '600'], start_new_session=True); time.sleep(600)"
    assert python(hang, 1) == "still running after 1 s"

    (tmp_path / "bin").mkdir()
    (tmp_path / "bin" / "mpiexec").symlink_to("/bin/true")  # which ends well, and writes nothing
    monkeypatch.setattr(standard, "FOLDERS", {"mpich": str(tmp_path), "impi": ".venv-nowhere"})
    for mpi, problem in {"mpich": "FileNotFoundError: ", "impi": "there is no .venv-nowhere with an mpiexec"}.items():
        found = standard.measure(standard.Measurement("shared", mpi, "2", []))
        assert found.problem.startswith(problem) and not found.rows


@pytest.mark.skipif(not (standard.ROOT / ".venv" / "bin" / "mpiexec").exists(), reason="there is no .venv")
@pytest.mark.exhaustive
def test_a_quick_run_measures_and_writes_it_up_elsewhere(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    committed = (standard.RESULTS / "standard.md").read_bytes()
    every = [one for one in standard.measurements(True) if one.mpi == "mpich"]
    some = [one for one in every if one.ranks == ("4" if one.set == "memory" else "2")]
    monkeypatch.setattr(standard, "measurements", lambda quick: some)
    standard.main(["--quick", "--only", "memory,training", "--keep", str(tmp_path)])
    problems = {file.stem: json.loads(file.read_text())["problem"] for file in tmp_path.glob("*-*.json")}
    assert problems == dict.fromkeys(["memory-mpich-4", "training-mpich-2"], "")
    text = (tmp_path / "standard.md").read_text()
    assert "| MPICH | 4 | 16 MiB | ring |" in text and "| MPICH | 2 | mlp | " in text
    assert (standard.RESULTS / "standard.md").read_bytes() == committed
