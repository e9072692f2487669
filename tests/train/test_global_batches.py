"""Training on several ranks is training on one with the same global batches."""

import os
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from mpi4py import MPI

from hpcdl.comm.launch import cores_per_rank, crowding

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from training import assert_trained_alike, build, flat, noise, prattle, train, trainer  # noqa: E402

from hpcdl.torch import CheckpointError  # noqa: E402
from hpcdl.train.evaluation.evaluate import evaluate  # noqa: E402
from hpcdl.train.ranks.consistency import spread  # noqa: E402
from hpcdl.train.ranks.group import CommGroup  # noqa: E402
from hpcdl.train.task.definition import Samples, Task  # noqa: E402
from hpcdl.train.task.loss import cross_entropy  # noqa: E402

pytestmark = pytest.mark.ranks(3)


def some(model: str, n: int) -> Task:
    """So many images at random or, for a transformer, windows of 6 letters."""
    return prattle(n) if model == "transformer" else noise(n)


@pytest.mark.ranks(2, 3, 4)
@pytest.mark.parametrize(
    ("model", "options"),
    [("mlp", {"overlap": True, "bucket_cap_mb": 0.01}), ("cnn", {"algorithm": "native"}), ("transformer", {})],
)
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["np2", "cnn-options1-np3", "transformer-options2-np4"])
def test_several_ranks_follow_one_also_if_some_have_no_sample(comm: MPI.Intracomm, model: str, options: Any) -> None:
    task = some(model, 25)  # in the last batch there is one
    one, several = trainer(task, MPI.COMM_SELF, model=model), trainer(task, comm, model=model, **options)
    (first, _), _ = train(one, 2), train(several, 2)
    assert first.loss == pytest.approx(np.log(5 if model == "transformer" else 10), abs=1)  # of a label, not a window
    assert_trained_alike(one, several)


@pytest.mark.parametrize("model", ["mlp", "transformer"])
@pytest.mark.thorough
def test_micro_batches_follow_one_large_batch_and_are_reduced_once(comm: MPI.Intracomm, model: str) -> None:
    task = some(model, 100)  # the last batch has 4 samples: one rank waits, or more
    one = trainer(task, MPI.COMM_SELF, batch_size=48, model=model)
    several = trainer(task, comm, batch_size=48, micro_batch=5, model=model)
    reductions, reduce = [], several.strategy.module.reducer.reduce
    several.strategy.module.reducer.reduce = lambda **options: (reductions.append(1), reduce(**options))
    train(one, 2)
    train(several, 2)
    assert len(reductions) == several.progress.step == 6
    assert_trained_alike(one, several)


def test_a_step_is_that_of_torchs_sgd(comm: MPI.Intracomm) -> None:
    task = noise(24)
    several = trainer(task, comm, batch_size=24, decay=0)
    train(several, 5)
    model = build().double()
    optimiser = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)
    inputs, labels = task.train(np.arange(24))
    for _ in range(5):
        optimiser.zero_grad()
        nn.functional.cross_entropy(model(inputs), labels).backward()
        optimiser.step()
    torch.testing.assert_close(flat(several.model), flat(model), rtol=1e-10, atol=1e-12)


def test_each_held_out_label_is_counted_once(comm: MPI.Intracomm) -> None:
    letters = torch.tensor([[*map("abc".index, window)] for window in ("abcab", "caabc", "bcabc", "cabca", "abbca")])
    samples = Samples((letters[:, :-1], letters[:, 1:]))
    task = Task("letters", build, samples, samples)

    class Alphabet(nn.Module):
        """Says that b follows a, c follows b and a follows c."""

        def forward(self, characters: Any) -> Any:
            return nn.functional.one_hot((characters + 1) % 3, 3).double()

    found = evaluate(Alphabet(), task, CommGroup(comm), batch_size=2)
    assert found["accuracy"] == pytest.approx(1 - 2 / 20)  # an a that is followed by another, and a b
    assert found["test_loss"] == pytest.approx(cross_entropy(Alphabet(), task.test(np.arange(5))).item())


def test_a_parameter_that_drifts_on_one_rank_is_seen_by_all(comm: MPI.Intracomm) -> None:
    model = build()
    assert spread(model, comm) == 0
    drifting = next(model.parameters()).data.view(-1)
    drifting[7] = 0.5 if comm.rank == 1 else 0.25
    assert spread(model, comm) == 0.25
    for lost in [{0}, {1}, {2}, {0, 1, 2}]:  # each, since MPI's max may keep the first or the last it is given
        drifting[7] = np.nan if comm.rank in lost else 0.25
        assert not np.isfinite(spread(model, comm))


@pytest.mark.thorough
def test_a_checkpoint_of_another_training_is_not_read(comm: MPI.Intracomm, folder: Path) -> None:
    ready = trainer(noise(20), comm, batch_size=6)
    assert ready.resume(folder) is None
    ready.save(folder)
    assert trainer(noise(20), comm, batch_size=6).resume(folder) is not None
    for others, words in [
        ({"batch_size": 9}, "a global batch of 6, this one has 9"),
        ({"seed": 1}, "seed 0, this one has 1"),
        ({"n": 21}, "this one has 21 training"),
        ({"model": "cnn"}, "in the model it is"),
    ]:
        with pytest.raises(CheckpointError, match=words):
            trainer(noise(others.pop("n", 20)), comm, **{"batch_size": 6, **others}).resume(folder)


@pytest.mark.thorough
def test_more_or_fewer_ranks_go_on_with_the_same_batches(comm: MPI.Intracomm, folder: Path) -> None:
    whole, begun, alone = (trainer(noise(20), among, batch_size=6) for among in (comm, comm, MPI.COMM_SELF))
    train(whole, 3)
    train(begun, 3, lambda samples: begun.progress.step == 6)  # of 4 an epoch
    begun.save(folder)
    assert alone.resume(folder) is not None
    train(alone, 3)
    assert_trained_alike(alone, whole)


def test_the_rate_is_of_all_ranks_and_waiting_is_for_the_reduction(comm: MPI.Intracomm, monkeypatch: Any) -> None:
    now = [0.0]
    for module in ("train.step", "train.sums.base", "train.strategies.base", "torch.ddp.reducer"):
        monkeypatch.setattr(f"hpcdl.{module}.perf_counter", lambda: now[0])
    ready = trainer(noise(60), comm)
    reduce = ready.strategy.module.reducer.reduce

    def slowly(**options: Any) -> None:
        now[0] += 3
        reduce(**options)

    ready.strategy.module.reducer.reduce = slowly
    ready.model.register_forward_hook(lambda *_: now.append(now.pop() + 1))
    (epoch,) = train(ready, 1)
    assert (epoch.samples_per_s, epoch.communication) == (12 / 4, 3 / 4)


@pytest.mark.ranks(1, 2)
@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="this system binds no process to cores")
@pytest.mark.thorough(but="np2")
def test_the_ranks_of_a_node_share_its_cores(comm: MPI.Intracomm) -> None:
    before = os.sched_getaffinity(0)
    cores = set().union(*comm.allgather(before))  # the launcher may have bound each rank to its own
    try:
        os.sched_setaffinity(0, {min(cores)})
        assert cores_per_rank(comm) == 1
        hint = crowding(comm)
        assert hint is None if comm.size == 1 else hint and "2 ranks share 1 core of a node" in hint
        os.sched_setaffinity(0, cores)
        assert cores_per_rank(comm) == max(1, len(cores) // comm.size)
    finally:
        os.sched_setaffinity(0, before)
