"""--mode pipeline takes the steps of a plain loop, and a rank holds only its stage."""

import gc
import math
from dataclasses import replace

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")
load_file = pytest.importorskip("safetensors.torch", reason="safetensors is not installed").load_file

from oracle import assert_same_model, generate, plain_loop  # noqa: E402
from torch import nn  # noqa: E402

from hpcdl.train import Recipe, Task, fit  # noqa: E402
from hpcdl.train.callbacks import Callback  # noqa: E402
from hpcdl.train.config import PipelineConfig, TrainConfig  # noqa: E402

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.filterwarnings("ignore"),
    pytest.mark.usefixtures("world"),
    pytest.mark.thorough(only="np4"),
]

SHAPES = {2: [(2, 1), (1, 2), (1, 1)], 3: [(3, 1), (1, 1)], 4: [(2, 1), (2, 2), (4, 1), (1, 2)]}
"""Stages and parts of layers, by number of ranks; the rest are replicas."""
BATCHES = ("pair", "dict", "counted", "class weights", "per sample")


def train(task, comm, stages=2, split=1, schedule="1f1b", callbacks=(), **options):
    mode = PipelineConfig(stages=stages, split=split, pipeline_schedule=schedule)
    result = fit(task, TrainConfig(mode=mode, **{"recipe": Recipe(epochs=2), **options}), comm, callbacks=callbacks)
    assert result.status == 0, result.problem
    return result


def loaded(model, folder):
    model.load_state_dict(load_file(folder / "model.safetensors"))
    return model


@pytest.mark.ranks(2, 3, 4)
@pytest.mark.parametrize("seeds", [range(5), pytest.param(range(5, 30), marks=pytest.mark.exhaustive)], ids=str)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_awkward_tasks_train_as_in_a_plain_loop(comm, folder, seeds):
    for seed in seeds:
        case = generate(3 * seed + seed // 5, batches=BATCHES[seed % len(BATCHES)])
        stages, split = SHAPES[comm.size][seed % len(SHAPES[comm.size])]
        schedule = "gpipe" if case.micro_batch and case.batch_size < case.micro_batch * comm.size else "1f1b"
        result = train(case.task(), comm, stages, split, schedule, output=folder, **case.options())
        expected = plain_loop(case)
        assert_same_model(loaded(case.model(), folder), expected.model, case=(case, stages, split))
        assert [each.loss for each in result.history] == pytest.approx(expected.losses, rel=1e-9)
        assert result.history[-1].test_loss == pytest.approx(expected.metrics["test_loss"], rel=1e-9)


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_a_norm_below_the_limit_is_not_clipped(comm):
    case = generate(1, batches="pair")
    runs = [train(case.task(), comm, 2, 1, **case.options() | {"clip_norm": limit}) for limit in (None, 1e9)]
    unclipped, limited = ([each.loss for each in run.history] for run in runs)
    assert unclipped == limited


@pytest.mark.ranks(4)  # so that the parts of a layer are not the default group
@pytest.mark.exhaustive
def test_split_layers_train_again_after_the_process_group_was_destroyed(comm, folder, begin):
    case = generate(1, batches="pair")
    for _ in range(10):  # so that the first run's groups have names that the second run's do not
        torch.distributed.new_group()
    train(case.task(), comm, 1, 2, **case.options())
    torch.distributed.destroy_process_group()
    begin()
    train(case.task(), comm, 1, 2, output=folder, **case.options())
    assert_same_model(loaded(case.model(), folder), plain_loop(case).model, case=case)


@pytest.mark.ranks(2, 3, 4)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_a_run_resumes_on_other_stages_with_its_momentum(comm, folder):
    case = generate(1, batches="pair", container="collator", batch_size=8, micro_batch=1, tied=True, drop_last=False)
    options = case.options() | {"checkpoint": folder / "saved", "resume": True, "output": folder}
    expected = plain_loop(case)
    for steps, (stages, split) in enumerate([*SHAPES[comm.size], SHAPES[comm.size][0]], 1):
        train(case.task(), comm, stages, split, recipe=Recipe(epochs=2, max_steps=steps), **options)
    train(case.task(), comm, *SHAPES[comm.size][1], **options)
    assert_same_model(loaded(case.model(), folder), expected.model)


def pairs(count=32, width=4):
    x = torch.randn(count, width, generator=torch.Generator().manual_seed(0))
    return x, (x[:, 0] > 0).long()


def small():
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 8), nn.Linear(8, 2))


@pytest.mark.parametrize(("stages", "split"), SHAPES[2])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="1-1")
def test_a_resumed_run_has_the_same_bits(comm, folder, stages, split):
    class Stop(Callback):
        def on_step(self, run, result):
            if run.progress.step == 3:
                run.stop("the test")

    task, recipe = Task("small", small, pairs(), pairs()), Recipe(epochs=3, schedule="cosine", weight_decay=0.1)
    options = {"recipe": recipe, "batch_size": 16, "micro_batch": 4}
    train(task, comm, stages, split, output=folder / "whole", **options)
    options |= {"checkpoint": folder / "saved", "resume": True}
    train(task, comm, stages, split, callbacks=[Stop()], **options)
    train(task, comm, stages, split, output=folder / "resumed", **options)
    assert_same_model(loaded(small(), folder / "resumed"), loaded(small(), folder / "whole"), 0)


@pytest.mark.thorough
def test_a_rank_holds_only_its_stage(comm, folder):
    width, held = 61, []

    class Count(Callback):
        def on_end(self, run, result):
            gc.collect()
            tensors = [each for each in gc.get_objects() if type(each) in (nn.Parameter, torch.Tensor)]
            held.append(len({each.data_ptr() for each in tensors if each.shape == (width, width) and not each.is_meta}))

    def make():
        return nn.Sequential(*(nn.Linear(width, width) for _ in range(4)))

    task = Task("wide", make, pairs(8, width), pairs(8, width))
    for epochs in (1, 2):
        files = {"checkpoint": folder / "saved", "resume": True, "output": folder}
        train(task, comm, recipe=Recipe(epochs=epochs), callbacks=[Count()], **files)
    assert held == [2 * 4] * 2  # two weights, each with its gradient and Adam's two moments


class Flipped(torch.utils.data.Dataset):
    """Draws input and label together, from a generator that no seed reaches."""

    def __init__(self, rank):
        self.flips = iter(torch.randint(2, (10_000,), generator=torch.Generator().manual_seed(rank)).tolist())

    def __len__(self):
        return 128

    def __getitem__(self, number):
        flip = next(self.flips)
        return {"x": torch.full((4,), 1.0 - 2 * flip), "y": flip}


@pytest.mark.parametrize(("stages", "split"), SHAPES[2][:2])
@pytest.mark.thorough
def test_inputs_and_labels_come_from_one_draw(comm, stages, split):
    def loss(model, batch):
        x, y = batch.pop("x"), batch.pop("y")
        again = torch.randint(2, y.shape)
        return nn.functional.cross_entropy(model(x.mul_(1 - 2 * again[:, None])), y ^ again)

    def make():
        return nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 2))

    task = Task("flipped", make, Flipped(comm.rank), None, loss)
    result = train(task, comm, stages, split, batch_size=32, recipe=Recipe(epochs=3, lr=0.05))
    assert result.history[-1].loss < 0.05  # guessing gives 0.69


class Fork(nn.Linear):
    def forward(self, x):
        return {"hidden": super().forward(x), "unused": x * self.bias.sum(), "mask": x > 0, "scale": 2}


class Join(nn.Linear):
    def forward(self, given):
        return super().forward(given["hidden"].relu_() * given["mask"] * given["scale"])


@pytest.mark.parametrize("frozen", [False, True])
@pytest.mark.thorough
def test_stages_may_pass_any_structure_or_be_frozen(comm, folder, frozen):
    def make():
        torch.manual_seed(0)
        return nn.Sequential(Fork(4, 4).requires_grad_(not frozen), Join(4, 2))

    def optimizer(parameters):
        return torch.optim.SGD([each for each in parameters if each.requires_grad], 0.1)

    expected, (x, y) = make(), pairs()
    nn.functional.cross_entropy(expected(x), y).backward()
    optimizer(expected.parameters()).step()
    train(Task("fork", make, pairs(), None, optimizer=optimizer), comm, recipe=Recipe(epochs=1), output=folder)
    assert_same_model(loaded(make(), folder), expected, 1e-6)


@pytest.mark.parametrize(("stages", "split"), SHAPES[2][:2])
@pytest.mark.parametrize("precision", [pytest.param("bf16", marks=pytest.mark.thorough), "fp16"])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="2-1")
def test_half_precision_follows_full_precision(comm, precision, stages, split):
    def make():
        return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 2))

    task = Task("small", make, pairs(), pairs())
    options = {"batch_size": 16, "clip_norm": 0.2, "recipe": Recipe(epochs=3, optimizer="sgd", lr=0.1)}
    full, half = (train(task, comm, stages, split, precision=each, **options).history for each in ("fp32", precision))
    assert 0 < abs(half[-1].test_loss - full[-1].test_loss) < 0.01 < full[0].test_loss - full[-1].test_loss


def test_an_overflow_on_one_stage_skips_the_step_on_all(comm, folder):
    def make():
        torch.manual_seed(0)
        return nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 2))

    def overflowing():
        model = make()
        model[0].weight.register_hook(lambda gradient: gradient * math.inf)
        return model

    config = TrainConfig(mode=PipelineConfig(), precision="fp16", recipe=Recipe(epochs=1))
    result = fit(Task("overflow", overflowing, pairs(), None), config, comm, check=False)
    assert result.history[0].skipped == 1
    assert result.model[comm.rank].weight.equal(make()[comm.rank].weight)


def test_what_a_pipeline_cannot_run_is_refused_on_all_ranks(comm):
    class Residual(nn.Sequential):
        def forward(self, x):
            return x + super().forward(x)

    own, norm = torch.Generator(), nn.BatchNorm1d(4)
    task = Task("small", small, pairs(), None)
    for changes, reason in (
        ({"loss": lambda model, batch: (model(batch[0]) - model(batch[0])).mean()}, "exactly once"),
        ({"loss": lambda model, batch: model(input=batch[0]).mean()}, "one positional argument"),
        ({"loss": lambda model, batch: model(batch[0]).mean() + next(model.parameters()).sum()}, "model.parameters"),
        ({"loss": lambda model, batch: model(batch[0] + torch.rand(4, generator=own)).mean()}, "same input each time"),
        ({"make": lambda: Residual(nn.Linear(4, 4), nn.Linear(4, 4))}, "Residual has a forward of its own"),
        ({"make": lambda: nn.Sequential(norm, nn.Linear(4, 4), nn.Linear(4, 4), norm)}, "on several stages"),
    ):
        with pytest.raises(ValueError, match=reason):
            train(replace(task, **changes), comm)
