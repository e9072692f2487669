"""The speed benchmarks check their results and report what they measured. No test looks at how fast anything is."""

import json
import sys
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")
sys.path.append(str(Path(__file__).resolve().parents[2]))

# Modules that start MPI are imported inside the tests that run on ranks.
from benchmarks.speed.collectives import data as speed_data  # noqa: E402
from benchmarks.speed.collectives import run as speed  # noqa: E402
from benchmarks.speed.collectives.report import coded, fabric, long_calls, with_counts  # noqa: E402
from benchmarks.speed.collectives.rows import GROUPS, MAP, OVER_EQUAL, SIZES, WITH_OUT  # noqa: E402
from benchmarks.speed.collectives.timing import WrongResultError, block  # noqa: E402


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
@pytest.mark.parametrize("ranks", [2, 3, 8])
def test_data_stays_normal_and_finite_through_the_longest_block(dtype: Any, ranks: int) -> None:
    assert speed_data.pattern(0, dtype).abs().min() >= torch.finfo(dtype).tiny
    assert speed_data.summed(ranks, dtype, speed_data.max_sums(ranks, dtype)).isfinite().all()


def test_the_lossless_code_saves_as_much_of_the_data_as_of_normal_numbers():
    from hpcdl.kernel import pack

    normal = torch.randn(speed_data.PERIOD, generator=torch.Generator().manual_seed(0))
    expected, *found = (
        len(pack("float32", memoryview(values.numpy()).cast("B")))
        for values in (normal, speed_data.pattern(0), speed_data.summed(2))
    )
    assert found == pytest.approx([expected] * 2, rel=0.04)


@pytest.mark.ranks(2)
def test_a_cell_records_whether_any_rank_has_coded_and_the_page_lists_it(comm, monkeypatch):
    from benchmarks.speed.collectives import map as speed_map
    from hpcdl.diagnostics.record import traffic

    def saving(x, allreduce=hpcdl.allreduce):
        monkeypatch.setattr(traffic, "saved_bytes", traffic.saved_bytes + comm.rank)
        allreduce(x)

    cells = [speed_map.measure("allreduce", 16, budget_s=0)]
    monkeypatch.setattr(hpcdl, "allreduce", saving)
    cells.append(speed_map.measure("allreduce", 1024, budget_s=0))
    assert [cell["coded"] for cell in cells] == [False, True]
    (paragraph,) = coded([{"part": "pair", "mpi": "mpich", "ranks": "2x1", "variant": "TCP", "results": cells}])
    assert "MPICH, `allreduce` 1 KiB" in " ".join(paragraph.split()) and "16 B" not in paragraph


@pytest.mark.parametrize("factor", [0, 1.01, float("nan")])
def test_one_wrong_element_is_noticed(factor: float) -> None:
    x, values = torch.empty(2 * speed_data.PERIOD + 5), speed_data.pattern(0)
    speed_data.fill(x, values)
    assert speed_data.matches(x, values) and speed_data.matches(x[3:], values, offset=3)
    x[-1] *= factor
    assert not speed_data.matches(x, values)


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_every_row_passes_its_check() -> None:
    from benchmarks.speed.collectives import map as speed_map

    for row in filter(speed_map.available, [*GROUPS["all"], *GROUPS["counts"], *OVER_EQUAL, *WITH_OUT]):
        assert speed_map.measure(row, 1024, budget_s=0)["rounds"] == 3


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_every_spelling_passes_its_check_and_the_worst_is_on_the_page() -> None:
    from benchmarks.speed.collectives import report, spellings

    for call in (*spellings.SPELLINGS, *spellings.SPELLINGS.values()):
        contender = spellings.contender(call)
        block(spellings.comm, contender, 2)
        assert contender.correct(2), call
    cells = [{"row": "allreduce", "baseline": "plain", "size": 3 << 15, "ratio": 1.25}]
    entries = [{"part": "spellings", "mpi": "mpich", "ranks": "2", "results": cells}]
    assert "spelling | 1.25 | 1 of 1 | `allreduce` 96 KiB (1.25) |" in [*report.further_parts(entries)][-1]


@pytest.mark.ranks(3)
def test_the_expected_results_are_those_of_mpi() -> None:
    from benchmarks.speed.collectives.cases import collective, comm

    for row in ("alltoall", "gather", "scatter"):
        contender = collective(row, 30, ours=False)
        block(comm, contender, 1)
        assert contender.correct(1)
        contender.reset()
        assert comm.rank or not contender.correct(1)


@pytest.mark.ranks(2)
def test_the_rows_with_counts_notice_a_call_that_does_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    from benchmarks.speed.collectives import map as speed_map

    for row in ("gatherv", "allgatherv_displs", "alltoallv", "alltoallw_pencils"):
        monkeypatch.setattr(hpcdl, row.split("_")[0], lambda *_, **__: None)
        with pytest.raises(WrongResultError, match="first call of hpcdl"):
            speed_map.measure(row, 1024, budget_s=0)


def test_the_calls_with_counts_have_their_means() -> None:
    cells = [
        {"row": row, "size": size, "ratio": 2 if size == 64 else 0.5}
        for row in GROUPS["counts"]
        for size in (64, 1 << 16)
    ]
    page = "\n".join(with_counts([{"part": "counts", "mpi": "mpich", "code": "current", "results": cells}]))
    assert "| blocking `v` calls | MPICH | 1.00 | 5 of 10 |" in page and "| `ialltoallv` | 2.00 | 0.50 |" in page
    assert "| `alltoallw` from 64 KiB | MPICH | 0.50 | 0 of 2 |" in page


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("row", "good_calls"), [("allreduce", 0), ("float16", 1), ("fresh_torch", 1), ("allgather", 1)]
)
def test_a_wrong_result_on_one_rank_stops_all(row: str, good_calls: int, monkeypatch: pytest.MonkeyPatch) -> None:
    from benchmarks.speed.collectives import map as speed_map

    name = "allgather" if row == "allgather" else "allreduce"
    real, results = getattr(hpcdl, name), []

    def faulty(x: Any, **options: Any) -> None:
        results.append(real(x, **options))
        if len(results) > good_calls and hpcdl.rank() == 1:
            results[-1][-1] *= 2

    monkeypatch.setattr(hpcdl, name, faulty)
    when = "last block" if good_calls else "first call"
    wrong = "0, 1" if row == "float16" else "1"  # later in-place sums spread the fault
    with pytest.raises(WrongResultError, match=rf"{when} of hpcdl: wrong result on ranks \[{wrong}\]"):
        speed_map.measure(row, 1024, budget_s=0)


def invented(job: speed.Job, *_: object) -> dict[str, Any]:
    """A map with one losing cell, which the release did not lose."""
    cells = [{"row": row, "size": size, "ratio": 0.5, "us": 1, "baseline_us": 2} for row in MAP for size in SIZES]
    if job.code == "current":
        cells[-1] |= {"ratio": 1.5, "us": 3}
    header = {"date": "2026-01-01 00:00", "mpi": job.mpi, "versions": {}, "thread_level": job.thread_level}
    return job._asdict() | {"machine": "2 cores", "header": header, "results": cells}


def test_parts_are_merged_and_losses_and_failures_are_shown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setattr(speed, "unavailable", lambda job: "")
    monkeypatch.setattr(speed, "measure", invented)
    for part in ("map", "funneled", "ranks"):
        assert speed.main(["--folder", str(tmp_path), "--only", part]) == 0
    monkeypatch.setattr(speed, "measure", lambda job, *_: job._asdict() | {"problem": "wrong result"})
    assert speed.main(["--folder", str(tmp_path), "--only", "memory"]) == 1

    entries = json.loads((tmp_path / "speed.json").read_text())
    assert {entry["part"] for entry in entries.values()} == {"map", "funneled", "ranks", "memory"}
    page = (tmp_path / "speed.md").read_text()
    figures = "0.51 | 71 | 1 | -1.0 us | `broadcast` 32 MiB (1.50)"
    assert f"| MPICH, `funneled` | {figures} |\n| MPICH, `multiple` | {figures} |" in page
    assert "| 3 | 32 MiB | MPICH | 0.51 | 1 of 72 | `broadcast` 32 MiB (1.50) |" in page and "wrong result" in page
    assert "1.02 of the release's time; slower: `broadcast` 32 MiB (3.00)" in capsys.readouterr().out
    picture = ElementTree.parse(tmp_path / "speed-map.svg")
    texts = [(each.text, each.get("font-weight")) for each in picture.iter()]
    assert (texts.count(("0.50", None)), texts.count(("1.50", "bold"))) == (3 * 71, 3)


@pytest.mark.parametrize(("part", "level"), [("map", "multiple"), ("funneled", "funneled")])
def test_a_job_asks_for_its_thread_level_and_fails_at_another(
    part: str, level: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def measured(granted: str | None) -> dict[str, Any]:
        def launch(_: object, __: Path, variables: dict[str, str]) -> tuple[str, dict[str, Any]]:
            header = {"thread_level": granted or variables["MPI4PY_RC_THREAD_LEVEL"]}
            return "", {"header": header, "results": [], "sources": []}

        monkeypatch.setattr(speed, "on_all_ranks", launch)
        return speed.measure(next(job for job in speed.jobs() if job.part == part), [], tmp_path)

    assert measured(None)["header"]["thread_level"] == level
    assert measured("single")["problem"] == f"MPI ran at the thread level single, not {level}"


def test_long_calls_are_timed_on_two_hosts_of_two_ranks_and_listed_with_their_congestion_control() -> None:
    jobs = [job for job in speed.jobs() if (job.part, job.ranks, job.variant) == ("long", "2x2", "1 Gbit/s")]
    cells = [{"row": row, "size": 6 << 20, "ratio": 1.5, "us": 3e4, "baseline_us": 2e4} for row in GROUPS["long"]]
    page = "\n".join(long_calls([job._asdict() | {"congestion": "cubic", "results": cells} for job in jobs[:2]]))
    for call in ("allreduce", "broadcast", "allgather", "reduce_scatter", "allgatherv"):
        assert f"| 2x2 | `{call}` | 6 MiB | 1.50 (30.0 / 20.0) | 1.50 (30.0 / 20.0) | - |" in page
    assert "(CUBIC)" in page


def test_only_the_chosen_layouts_are_measured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(speed, "unavailable", lambda job: "")
    monkeypatch.setattr(speed, "measure", invented)
    assert speed.main(["--folder", str(tmp_path), "--only", "long", "hosts", "--ranks", "2x2"]) == 0
    entries = json.loads((tmp_path / "speed.json").read_text()).values()
    assert {(entry["part"], entry["ranks"]) for entry in entries} == {("long", "2x2"), ("hosts", "2x2")}


def test_the_fabrics_cells_are_medians_and_both_kinds_of_sums_have_their_mean() -> None:
    def run(ratio: float) -> dict[str, Any]:
        ratios = {"ring": ratio, "ring_out": ratio / 4}
        cells = [{"row": row, "size": size, "ratio": ratios[row]} for row in ratios for size in (16, 1 << 20)]
        return {"part": "fabric", "mpi": "mpich", "results": cells}

    page = "\n".join(fabric([*map(run, (9, 2, 1))]))
    assert "| MPICH | in place | 2.00 | 1 of 1 |" in page and "| MPICH | with `out` | 0.50 | 0 of 1 |" in page
