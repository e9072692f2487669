"""The page on training steps is that of its numbers."""

import json
import sys

import pytest
from pages import ROOT

sys.path.append(str(ROOT))

from benchmarks.training.steps import run

RESULTS = ROOT / "benchmarks" / "results"


def test_the_page_is_that_of_the_stored_numbers():
    assert run.page(json.loads((RESULTS / "steps.json").read_text())) == (RESULTS / "steps.md").read_text()


def test_the_best_bucket_size_is_reported_only_if_several_were_timed():
    seconds = {"alone": [3.0], "allreduce": [2.0], "gloo": [5.0], "ddp": [4.0]}
    assert "ddp / best gloo" not in run.figures(seconds)
    found = run.figures(seconds | {"gloo 2": [3.2]})
    assert (found["ddp / gloo"], found["ddp / best gloo"], found["hidden ddp"]) == (0.8, 1.25, 0.5)


def test_the_page_describes_padded_computation_only_if_a_row_has_it():
    seconds = {"alone": [3.0], "allreduce": [2.0], "gloo": [5.0], "ddp": [4.0]}
    entry = {"seconds": seconds, "parameters": 1, "machine": "", "commit": ""}
    real, padded = (run.page({f"resnet18 {layout} mpich": entry}) for layout in ("2x1", "4x1"))
    assert "is real" in real and "padded" not in real
    assert "padded" in padded and "is real" not in padded


def test_autocast_has_its_steps_and_bytes_for_both_bucket_sizes_and_is_not_in_the_summary():
    seconds = {
        "alone": [3.0],
        "allreduce": [2.0],
        "gloo": [10.0],
        "backend": [9.0],
        "gloo 2": [8.0],
        "backend 2": [7.0],
    }
    sent_bytes = {"gloo": 25e6, "backend": 10e6, "gloo 2": 26e6, "backend 2": 20e6}
    entries = {"autocast 2x1 mpich": {"seconds": seconds, "sent_bytes": sent_bytes}}
    assert "| autocast | MPICH | 0.90 | 0.80 | 0.70 | 25.0 | 10.0 | 20.0 |" in run.buckets_table(entries)
    assert not [*run.summary_cases(entries, run.BACKEND, "2x1")]


def test_the_summary_keeps_the_layouts_apart_and_the_page_names_each_congestion_control():
    def entry(backend_s, congestion):
        seconds = {"alone": [3.0], "allreduce": [2.0], "gloo": [4.0], "backend": [backend_s]}
        return {"seconds": seconds, "parameters": 1, "machine": "", "commit": "", "congestion": congestion}

    cases = {"2x1": entry(5, "cubic"), "2x2": entry(2, "cubic"), "4x1": entry(1, "bbr")}
    text = run.page({f"resnet18 {layout} mpich": each for layout, each in cases.items()})
    assert f"| {run.BACKEND} |  | 1.25 | 0.50 | 1, 1 |" in text and "BBR and CUBIC" in text


def test_each_model_and_layout_times_every_way_that_the_readme_compares():
    timed = {}
    for job in run.jobs():
        if job.model != run.AUTOCAST:
            timed.setdefault((job.model, job.layout, job.mpi), set()).update(job.ways.split(","))
    assert len(timed) == 18 and len({job.key for job in run.jobs()}) == len([*run.jobs()])
    assert all(ways >= {"gloo", "ddp", "train", "sharded", "backend"} for ways in timed.values())


def test_a_new_folder_is_made_for_a_measurement_and_refused_for_a_report(tmp_path, monkeypatch, capsys):
    key, folder = "transformer 2x1 mpich", tmp_path / "new"
    monkeypatch.setattr(sys, "argv", ["run.py", "--report", "--folder", str(folder)])
    with pytest.raises(SystemExit):
        run.main()
    assert f"there is no {folder / 'steps.json'}" in capsys.readouterr().err
    monkeypatch.setattr(run, "missing", lambda: "")
    monkeypatch.setattr(run, "measure", lambda job: json.loads((RESULTS / "steps.json").read_text())[job.key])
    monkeypatch.setattr(sys, "argv", ["run.py", *key.split(), "--folder", str(folder)])
    assert run.main() == 0 and [*json.loads((folder / "steps.json").read_text())] == [key]
