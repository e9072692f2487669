"""What `make bench NAME=calibrate` makes of its measurements, on made-up ones."""

from __future__ import annotations

import json
import sys
from pathlib import Path
from typing import Any

import pytest

from hpcdl.tuning.model import BUILT_IN, Shape, candidates, predict

sys.path.append(str(Path(__file__).resolve().parents[2]))
from benchmarks.speed.calibrate.run import SIZES, Place, cases, data, main, report

HERE = Place((4,))
NAMES = candidates("allreduce", Shape((4,), memory=True), "private")


def found(slower: float = 1.0) -> dict[str, Any]:
    """Measurements that are what the model says, times a factor."""
    shape = Shape((4,), memory=True)
    seconds = {
        str(n): {name: slower * predict(name, "allreduce", n, shape, "private", BUILT_IN) for name in NAMES}
        for n in SIZES
    }
    links = {name: getattr(BUILT_IN, name) for name in ("inside", "between", "memory")}
    return {"header": {"mpi": "an MPI"}, "passes": [{"links": links, "seconds": seconds}] * 3}


def test_an_error_is_that_of_the_prediction_and_a_disturbed_pass_does_not_count() -> None:
    for slower in (1.0, 2.0, 0.5):
        told = found(slower)
        told["passes"] = [told["passes"][0], found(50)["passes"][0], told["passes"][0]]
        for case in cases(HERE, told):
            assert max(case.loss(case.taken), case.loss(case.untuned)) <= 0.04
            for name in NAMES:
                assert case.error(name) == pytest.approx(1 / slower - 1)


def test_what_is_taken_loses_what_it_takes_longer_than_the_best() -> None:
    told = found()
    for one in told["passes"]:
        for times in one["seconds"].values():
            times["tree"] = 1e-9
    for case in cases(HERE, told):
        assert case.best == "tree"
        assert case.taken == ["tree"] * 3 and case.loss(case.taken) == 0
        assert case.loss(case.untuned) == pytest.approx(case.measured[case.untuned[0]][0] / 1e-9 - 1)


def test_the_report_tells_what_was_measured_and_what_could_not_be() -> None:
    there = Place((1, 1), 1e-3)
    text = report([(HERE, found()), (there, "no root")])
    assert text.count("in 8 of 8 cases (100%)") == 2 and "predicted time is 0%" in text
    assert f"{there.title}: not measured: no root" in text


def test_the_data_has_every_link_and_every_case():
    rows = json.loads(data([(HERE, found(2.0)), (Place((1, 1)), "no root")]))
    links = {row["link"]: row["alpha"] for row in rows if "link" in row}
    assert links == pytest.approx({name: getattr(BUILT_IN, name).alpha for name in ("inside", "between", "memory")})
    times = [row["measured_s"] / row["predicted_s"] for row in rows if "algorithm" in row]
    assert times == pytest.approx([2] * len(SIZES) * len(NAMES), rel=0.01)


def test_the_data_does_not_overwrite_the_raw_numbers_or_the_page(tmp_path, monkeypatch, capsys):
    raw = json.dumps([(HERE, found())])
    for keep, output in ("mine.json", "mine.md"), ("raw.json", "page.json"):
        (tmp_path / keep).write_text(raw)
        monkeypatch.chdir(tmp_path)
        monkeypatch.setattr(sys, "argv", ["run.py", "--keep", str(tmp_path / keep), "--output", output])
        with pytest.raises(SystemExit):
            main()
        assert "give them different names" in capsys.readouterr().err and (tmp_path / keep).read_text() == raw
