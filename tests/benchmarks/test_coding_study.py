"""The study of the lossless code measures what it says, and its page shows what falls short."""

import json
import sys

import pytest
from limits import HANG_S
from pages import ROOT

from hpcdl.testing import run_ranks

sys.path.append(str(ROOT))

from benchmarks.training.coding import run


def entry(same_bits=True):
    seconds = {"hpcdl": [1.0, 1.2, 9.0], "gloo": [2.0]}
    autocast = {"seconds": seconds, "saved": {"hpcdl": 0.66, "gloo": 0.0}, "same_bits": same_bits}
    return {"machine": "a machine", "commit": "abc", "cases": {"autocast": autocast}}


def test_the_page_compares_medians_and_leaves_unmeasured_cells_empty():
    text = run.page({"resnet18 4-hosts openmpi": entry()})
    assert "4 hosts |  | **0.60** (1,200 / 2,000, n=3) |  |  |" in text and "|  | 0.34 |  |  |" in text
    assert "equal in every case" in text


def test_a_job_replaces_its_own_entry_and_other_bits_fail_the_run(tmp_path, monkeypatch):
    monkeypatch.setattr(run, "missing", lambda: "")
    monkeypatch.setattr(run, "download", lambda chosen: None)
    for words, same_bits in (["4-hosts", "resnet18"], True), (["4-hosts", "resnet18", "mpich"], False):
        monkeypatch.setattr(run, "measure", lambda key, more, same_bits=same_bits: entry(same_bits))
        monkeypatch.setattr(sys, "argv", ["run.py", *words, "--folder", str(tmp_path / "new")])
        assert run.main() == (not same_bits)
    assert len(json.loads((tmp_path / "new/coding.json").read_text())) == 2
    assert "They differed in: resnet18 4-hosts mpich." in (tmp_path / "new/coding.md").read_text()


def test_the_fast_products_give_the_gradients_of_autocast(tmp_path):
    torch = pytest.importorskip("torch")
    from benchmarks.training.coding import workloads

    model, (inputs, labels) = workloads.make("tiny"), workloads.batch("tiny", 0)
    with torch.autocast("cpu", torch.bfloat16):
        loss = torch.nn.functional.cross_entropy(model(inputs), labels)
    right = torch.cat([each.flatten() for each in torch.autograd.grad(loss, [*model.parameters()])])
    mixed, plain = (workloads.gradients("tiny", 0, autocast, tmp_path) for autocast in (True, False))
    assert torch.equal(mixed, mixed.bfloat16().float()) and not torch.equal(plain, plain.bfloat16().float())
    # The kernels add in different orders, which changes a rounding now and then.
    assert (mixed - right).norm() < 0.5 * (plain - right).norm()


@pytest.mark.exhaustive
def test_the_ranks_count_saved_bytes_and_compare_bits(tmp_path):
    pytest.importorskip("torch")
    port = "29573"  # below the range from which outgoing connections take theirs
    env = {"HPCDL_NODES": "1+1", "HPCDL_CODING": "1", "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port}
    words = ["tiny", "autocast", "random", "--rounds=2", f"--cache={tmp_path}", f"--output={tmp_path}/found"]
    done = run_ranks(2, str(ROOT / "benchmarks/training/coding/ranks.py"), *words, env=env, timeout_s=HANG_S)
    assert done.returncode == 0, done.stderr
    found = json.loads((tmp_path / "found").read_text())
    assert run.has_same_bits({"cases": found})
    assert 0.6 < found["autocast"]["saved"]["hpcdl"] < 0.7 and found["random"]["saved"] == {"hpcdl": 0, "uncoded": 0}
    assert all(run.ratio(row, found[row.case]) for row in run.ROWS if row.setting in ("4-hosts", "random"))
