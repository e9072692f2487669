"""What release 8368694 offered of hpcdl.data, hpcdl.sgd and hpcdl train, on the ranks that are here."""

from __future__ import annotations

import json
import pickle
from pathlib import Path

import numpy as np
import pytest
from idx import write_images
from mpi4py import MPI

from hpcdl import data, sgd

pytestmark = pytest.mark.ranks(2)


def test_all_ranks_load_the_same_images_or_raise_alike(comm: MPI.Intracomm, folder: Path) -> None:
    same, own = (write_images(folder / f"{name}{comm.rank}", seed=seed) for name, seed in (("a", 0), ("b", comm.rank)))
    data.load(str(same)).train.images[:] = 0  # which must not show in the next one
    images = data.load_together(str(same), comm)
    assert images.counts == "400 training and 50 test images"
    assert isinstance(images.train, data.Part) and images.train.images.any()
    with pytest.raises(data.DataError, match="same data"):
        data.load_together(str(own), comm)
    with pytest.raises(data.DataError, match=r"no data 'nowhere'.*on rank 1"):
        data.load_together("nowhere" if comm.rank else str(same), comm)


def test_a_stream_has_the_shares_of_every_epoch(comm: MPI.Intracomm) -> None:
    how = {"seed": 3, "batch": 4, "rank": comm.rank, "size": comm.size}
    stream, expected = sgd.Stream(10, **how), [each for epoch in range(3) for each in data.shares(10, epoch, **how)]
    for step in (0, 2, 3, 8, 1):
        assert np.array_equal(stream[step].indices, expected[step].indices)


def test_old_names_of_the_torch_layer(comm: MPI.Intracomm) -> None:
    pytest.importorskip("torch")
    from hpcdl.torch.recipe import light

    from hpcdl.compress import METHODS
    from hpcdl.torch.optim.growth import split

    assert (METHODS["topk"], METHODS["topk"](0.25).density) == ("sparse.TopK", 0.25)
    assert light.__module__ == "hpcdl.torch.optim.fast_import"
    assert [split(1600, 4, 200), split(100, 3, 16)] == [(200, 2), (12, 3)]
    for passed in (sgd.Passed(*range(8), serve=print), sgd.Passed(*range(8), print)):
        assert pickle.loads(pickle.dumps(passed)) == (*range(8), False, print)
    assert sgd.Passed(*range(8), True, print).stops


@pytest.fixture
def train(comm: MPI.Intracomm, command, folder: Path, monkeypatch: pytest.MonkeyPatch):
    """Run hpcdl train in a folder with images and words; return its output, and the losses of its epochs."""
    pytest.importorskip("torch")
    monkeypatch.setattr(MPI, "COMM_WORLD", comm)
    monkeypatch.chdir(folder)
    if comm.rank == 0:
        write_images(folder / "images", train=96)
        (folder / "words").write_text("the ranks add up what each has found\n" * 10)
    comm.Barrier()

    def run(line: str, log: str = "log") -> tuple[str, list[float]]:
        done = command("train", *line.split(), "--log-dir", log)
        assert done.returncode == 0, done.stderr
        lines = map(json.loads, (folder / log / "log.jsonl").read_text().splitlines())
        return done.stdout, [each["loss"] for each in lines if each["kind"] == "epoch"]

    return run


@pytest.mark.thorough
def test_accumulate_multiplies_the_batch(train) -> None:
    said, losses = train("--data images --epochs 2 --batch-size 16 --accumulate 3")
    assert "batch 48 in micro-batches of 8," in said
    assert losses == pytest.approx(train("--data images --epochs 2 --batch-size 48", "whole")[1], rel=1e-5)


@pytest.mark.thorough
def test_a_text_is_trained_on_without_naming_the_task(train) -> None:
    said, losses = train("--data words --model transformer --block-size 8 --compress topk --density 0.5")
    assert "task text" in said and "density 0.5" in said and len(losses) == 1
