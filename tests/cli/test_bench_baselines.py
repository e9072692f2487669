"""What hpcdl bench shows beside its times: the floor, gloo, the overlap and the plot."""

import json
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from limits import HANG_S
from pages import ROOT

from hpcdl.cli.bench.floor import add_and_copy, floor
from hpcdl.cli.bench.measure import Timed
from hpcdl.cli.bench.overlap import hidden
from hpcdl.cli.bench.report import plot
from hpcdl.testing import run_ranks


def row(size: int, algorithm: str, times: list[float], buffers: str = "private") -> Any:
    told = {"size": size, "algorithm": algorithm, "buffers": buffers}
    return told | {"time_us": sorted(times)[len(times) // 2], "rounds_us": times}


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
    line = [str(ROOT / "benchmarks" / "all_reduce.py"), "--format", "json", "--time", "0.01s", *words]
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
