"""Layers on several ranks learn what the whole learns on one, by torch's parts over the backend hpcdl."""

from pathlib import Path
from typing import Any

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor, nn  # noqa: E402
from torch.distributed.tensor import DTensor  # noqa: E402
from training import build, make_run, noise, prattle, train  # noqa: E402

from hpcdl.sgd import Pace, Pipeline, cut, layers, mesh_of, split  # noqa: E402
from hpcdl.torch import load_checkpoint, save_checkpoint  # noqa: E402
from hpcdl.train import Recipe, Run  # noqa: E402
from hpcdl.train.config import PipelineConfig  # noqa: E402

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("world"),
    pytest.mark.thorough(only="np4"),
]


RECIPE = Recipe(optimizer="sgd", lr=0.02)


def network() -> nn.Module:
    torch.manual_seed(0)
    first, last = (nn.Linear(6, 12), nn.Tanh(), nn.Linear(12, 8)), (nn.Linear(8, 8), nn.ReLU(), nn.Linear(8, 4))
    return nn.Sequential(nn.Flatten(), *first, nn.LayerNorm(8), *last).double()


def loss(output: Tensor, labels: Tensor) -> Tensor:
    return (output - labels).square().sum()


def batch(replica: int, n: int = 12) -> tuple[Tensor, Tensor]:
    random = torch.Generator().manual_seed(replica)
    return torch.randn(n, 6, generator=random).double(), torch.randn(n, 4, generator=random).double()


def whole_of(each: Tensor) -> Tensor:
    return each.full_tensor() if isinstance(each, DTensor) else each


SHAPES = {
    2: [(1, 2, 1), (2, 1, 1), (1, 1, 2)],
    3: [(1, 3, 1)],
    4: [(2, 2, 1), (2, 1, 2), (1, 4, 1), (1, 2, 2), (1, 1, 4)],
}
"""By number of ranks: replicas, stages and parts."""


@pytest.mark.ranks(2, 3, 4)
@pytest.mark.exhaustive(but="np3")
def test_gradients_are_those_of_one_process(comm: MPI.Intracomm) -> None:
    """In float64: of 16 digits a few are lost, as the numbers are added in another order."""
    for replicas, stages, parts in SHAPES[comm.size]:
        mesh = mesh_of(stages, parts)
        assert mesh.shape == (replicas, stages, parts)
        alone = network()
        inputs, labels = (torch.cat(each) for each in zip(*map(batch, range(replicas)), strict=True))
        loss(alone(inputs), labels).backward()
        own = cut(layers(alone), stages)[mesh.stage]
        for schedule in ("gpipe", "1f1b") if stages > 1 else ("gpipe",):
            pipeline = Pipeline(network(), mesh, loss=loss, micro_batches=4, schedule=schedule)
            for _ in range(2):
                pipeline.stage.zero_grad()
                losses = pipeline.step(*batch(mesh.replica))
                assert len(losses) == (4 if pipeline.last else 0)
                for (name, mine), theirs in zip(pipeline.stage.named_parameters(), own.parameters(), strict=True):
                    assert torch.allclose(whole_of(mine.grad), theirs.grad, rtol=1e-12, atol=1e-13), name
            result = pipeline.look(*batch(mesh.replica))
            if pipeline.last:
                assert torch.allclose(result, alone(batch(mesh.replica)[0]), rtol=1e-12)
            else:
                assert result is None


def test_each_rank_saves_and_loads_its_own_stage(comm: MPI.Intracomm, folder: Path) -> None:
    stage = Pipeline(network(), mesh_of(2, 1), loss=loss, micro_batches=2).stage
    before = nn.utils.parameters_to_vector(stage.parameters())
    save_checkpoint(folder, model=stage, comm=comm)
    for parameter in stage.parameters():
        nn.init.zeros_(parameter)
    load_checkpoint(folder, model=stage, comm=comm)
    assert nn.utils.parameters_to_vector(stage.parameters()).equal(before)


def test_a_split_layer_is_on_all_ranks_in_parts(comm: MPI.Intracomm) -> None:
    model = network()
    split(model, mesh_of(1, 2).mesh["part"])
    shapes = {name: tuple(each.to_local().shape) for name, each in model.named_parameters() if each.ndim > 1}
    assert shapes == {"1.weight": (6, 6), "3.weight": (8, 6), "5.weight": (4, 8), "7.weight": (4, 4)}


ROWS = {
    2: [("mlp", 2, 1, "gpipe"), ("transformer", 2, 1, "1f1b"), ("transformer", 1, 2, "1f1b")],
    3: [("cnn", 3, 1, "1f1b")],
    4: [("mlp", 2, 1, "1f1b"), ("mlp", 2, 2, "1f1b")],
}
"""By number of ranks: the model, stages, parts and the schedule."""


@pytest.mark.ranks(2, 3, 4)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_a_training_in_stages_follows_that_of_one_rank(comm: MPI.Intracomm) -> None:
    """Also with a last batch that is short, and with a stage that holds up the others."""
    for model, stages, parts, schedule in ROWS[comm.size]:
        task = prattle(30) if model == "transformer" else noise(25 + comm.size)
        options = {"recipe": RECIPE, "batch_size": 4 * comm.size}
        one = make_run(task, MPI.COMM_SELF, build(model).double(), **options)
        alone = one.model
        train(one, 2)
        options["mode"] = PipelineConfig(stages=stages, split=parts, pipeline_schedule=schedule)
        pace = Pace(0.002, slow_rank=1, slow_factor=5)
        training = make_run(task, comm, build(model).double(), pace=pace, micro_batch=1, **options)
        seen: list[int] = []
        results = train(training, 2, seen.append)
        assert training.progress.step == one.progress.step and sum(seen) == 2 * len(task.train)
        for ours, theirs in zip(results, one.history, strict=True):
            assert ours.loss == pytest.approx(theirs.loss, rel=1e-9)
            assert ours.test_loss == pytest.approx(theirs.test_loss, rel=1e-9)
            assert ours.accuracy == pytest.approx(theirs.accuracy)
            assert ours.samples_per_s <= len(task.train) / (one.progress.step / 2 * 0.009)
            assert 0 < ours.communication < 1
        own = cut(layers(alone), stages)[training.strategy.layout.mesh.stage]
        for mine, expected in zip(training.strategy.module.parameters(), own.parameters(), strict=True):
            assert torch.allclose(whole_of(mine), expected, rtol=1e-9, atol=1e-12)
        assert training.strategy.spread() == 0
        assert training.strategy.parameters == sum(each.numel() for each in alone.parameters())


def test_stages_are_cut_as_evenly_as_can_be(comm: MPI.Intracomm) -> None:
    def sizes(stages: int) -> list[int]:
        return [sum(p.numel() for p in stage.parameters()) for stage in cut(layers(network()), stages)]

    assert sizes(1) == [84 + 104 + 16 + 72 + 36]
    assert sizes(2) == [84 + 104, 16 + 72 + 36]  # the next cut would be 204 and 108
    assert sizes(3) == [84, 104 + 16, 72 + 36]
    assert sizes(5) == [84, 104, 16, 72, 36]


@pytest.mark.ranks(3)
def test_what_cannot_be_is_refused_by_all(comm: MPI.Intracomm) -> None:
    def pipeline(stages: int = 1, parts: int = 1, micro_batches: int = 1, **options: Any) -> Pipeline:
        return Pipeline(network(), mesh_of(stages, parts), loss=loss, micro_batches=micro_batches, **options)

    for attempt, line in (
        (lambda: cut(layers(network()), 6), "5 layers with parameters make 1 to 5 stages, not 6"),
        (lambda: layers(nn.Linear(2, 2)), "a Linear is not a sequence of layers"),
        (lambda: mesh_of(5), r"3 ranks are not a multiple of 5 stages x 1 parts"),
        (lambda: pipeline(micro_batches=0), "needs 1 micro-batches or more, not 0"),
        (lambda: pipeline(schedule="x"), "schedule must be one of gpipe"),
        (lambda: pipeline(parts=3), "layer 5, from 8 to 8 features, cannot be split evenly among 3 ranks"),
    ):
        with pytest.raises(ValueError, match=line):
            attempt()


@pytest.mark.parametrize(("stages", "parts"), [(2, 1), (1, 2)])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="2-1")
def test_a_saved_training_goes_on_to_the_bit_and_in_other_stages(
    comm: MPI.Intracomm, folder: Path, stages: int, parts: int
) -> None:
    def make(stages: int, split: int) -> Run:
        cuts = {"mode": PipelineConfig(stages=stages, split=split), "micro_batch": 4, "batch_size": 8}
        return make_run(noise(30), comm, build().double(), recipe=RECIPE, **cuts)

    begun, again, apart = make(stages, parts), make(stages, parts), make(parts, stages)
    train(begun, 2, lambda _: begun.progress.step == 5)  # of 4 an epoch
    begun.save(folder)
    assert again.resume(folder) is not None and apart.resume(folder) is not None
    for training in (begun, again, apart):
        train(training, 2)
        assert training.progress.step == 8 and training.strategy.spread() == 0
    for ours, theirs in zip(again.strategy.module.parameters(), begun.strategy.module.parameters(), strict=True):
        assert torch.equal(whole_of(ours), whole_of(theirs))
