"""The study real-model trains and reports what it says, on a tiny model that needs no download."""

import json
import random
import sys

import pytest
from pages import ROOT

sys.path.append(str(ROOT))

from benchmarks.techniques.real_model import ranks, report, run


@pytest.fixture
def size(tmp_path, saved_model):
    text = tmp_path / "text.txt"
    text.write_text("".join(random.Random(0).choices("abcd", k=2000)))
    model = saved_model(tmp_path / "model", "", width=64)
    return {"model": model, "data": str(text), "steps": 20, "batch_size": 2, "block_size": 16, "held_out": 3}


def test_a_seed_changes_only_the_order_and_no_block_comes_twice(size):
    def seen(seed, epochs):
        trained, held_out = ranks.split(size, seed)
        data, found = ranks.FreshEpochs(trained, epochs), []
        for epoch in range(epochs):
            data.set_epoch(epoch)
            found += [tuple(data[at].tolist()) for at in range(len(data))]
        return found, {tuple(each.tolist()) for each in held_out}

    (first, held_out), (second, other) = seen(0, 1), seen(1, 1)
    assert first != second and {*first} == {*second} and held_out == other
    assert len({*first} | held_out) == 40 + 3 and seen(0, 20)[0] == first


@pytest.mark.exhaustive
def test_runs_are_stored_as_they_end_and_resumed(size, tmp_path, monkeypatch):
    def study(*names):
        monkeypatch.setattr(run, "RUNS", {name: every[name] for name in names})
        run.main()
        return json.loads((tmp_path / "real-model.json").read_text())

    every, measured = run.RUNS, run.measured
    monkeypatch.setattr(run, "SIZE", size)
    monkeypatch.setattr(sys, "argv", ["run.py", "--resume", "--output", str(tmp_path)])
    monkeypatch.setattr(run, "measured", lambda job: measured(job) if job["options"] else job | start)
    start = {"loss": 9.0, "parameters": 1, "core_seconds": 0, "machine": "m", "date": "d", "commit": "c"}
    runs = study(report.START, report.DENSE)
    dense = runs[report.DENSE]
    assert len(dense["sent"]) == 21 and dense["sent"][-1] == pytest.approx(20 * 4 * dense["parameters"], rel=0.05)
    assert f"| dense |  | {dense['loss']:.4f} |" in (tmp_path / "real-model.md").read_text()

    monkeypatch.setattr(run, "measured", lambda job: job | {"problem": "diverged"} | start)
    assert study(report.START, report.DENSE, report.SGD)[report.DENSE] == dense
    assert "| failed: diverged |" in (tmp_path / "real-model.md").read_text()


def test_each_method_is_compared_with_the_dense_run_of_its_optimiser():
    losses = {report.START: 4.0, report.DENSE: 3.0, "PowerSGD": 3.25, report.SGD: 3.5, "DGC": 3.75}
    sent = [10**9 + step * 10**6 for step in range(40)] + [2 * 10**9]
    runs = {name: {"options": run.RUNS[name], "loss": loss, "sent": sent} for name, loss in losses.items()}
    assert report.row("PowerSGD", runs)[1:] == ["`--compress powersgd`", "3.2500", "+0.2500", "75.0%", "2,000", "1.00"]
    assert report.row("DGC", runs)[2:5] == ["3.7500", "+0.2500", "50.0%"]
