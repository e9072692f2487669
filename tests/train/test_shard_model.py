"""--shard model takes the steps of a plain loop from the same initial weights, and no rank holds the whole model."""

from dataclasses import replace

import pytest
from mpi4py import MPI
from pretended import on_nodes

torch = pytest.importorskip("torch", reason="torch is not installed")

from oracle import assert_same_model, generate  # noqa: E402
from shard_tasks import Stop, awkward, check_resumed_algorithm, loaded, train  # noqa: E402
from torch import nn  # noqa: E402
from torch.multiprocessing.reductions import StorageWeakRef  # noqa: E402
from torch.utils._python_dispatch import TorchDispatchMode  # noqa: E402

from hpcdl.compress import QSGD  # noqa: E402
from hpcdl.compress.wire import Wire  # noqa: E402
from hpcdl.errors import MismatchError  # noqa: E402
from hpcdl.train import Recipe, Task  # noqa: E402
from hpcdl.train.config import QSGDConfig, SyncConfig  # noqa: E402
from hpcdl.train.layouts.sharded_model.quantised import QuantisedReduceScatter  # noqa: E402
from hpcdl.train.task.blocks import blocks_of  # noqa: E402

pytestmark = [pytest.mark.ranks(3), pytest.mark.usefixtures("world")]
SHARDED = SyncConfig(shard="model")


def thorough(*values):
    return pytest.param(*values, marks=pytest.mark.thorough)


@pytest.mark.parametrize(("dtype", "algorithm"), [("bfloat16", None), ("float16", "binary_blocks")])
@pytest.mark.thorough
@pytest.mark.exhaustive(only="bfloat16-None")
def test_gradients_travel_in_the_wires_dtype(comm, folder, dtype, algorithm):
    case = generate(12, dtype=torch.float32)
    for name in (None, dtype):
        with on_nodes(comm, "1+1+1") as among:
            mode = replace(SHARDED, wire_dtype=name, algorithm=algorithm)
            train(case.task(), among, mode, recipe=Recipe(epochs=2), output=folder / str(name), **case.options())
    wide, narrow = (loaded(case.model(), folder / str(name)) for name in (None, dtype))
    assert_same_model(narrow, wide, 2e-3)
    assert not torch.equal(narrow[-1].bias, wide[-1].bias)


@pytest.mark.exhaustive
def test_compressed_gradients_stay_near_the_plain_ones_and_resume_to_the_same_bits(comm, folder):
    case = generate(12, dtype=torch.float32)
    options = case.options() | {"recipe": Recipe(epochs=2)}

    def trained(name, method, callbacks=(), **more):
        mode = replace(SHARDED, compress=method)
        train(case.task(), comm, mode, output=folder / name, callbacks=callbacks, **options, **more)
        return None if callbacks else loaded(case.model(), folder / name)

    def distance(one, other):
        return max((a - b).abs().max().item() for a, b in zip(one.parameters(), other.parameters(), strict=True))

    plain, found = trained("plain", None), {}
    for name, method in {"fp16": "fp16", "bf16": "bf16", "8": "qsgd", "4": QSGDConfig(bits=4, bucket=16)}.items():
        found[name] = trained(name, method)
    errors = [distance(each, plain) / distance(plain, case.model()) for each in found.values()]
    assert 0 < errors[0] < errors[1] < errors[2] < errors[3] < 0.2
    saving = {"checkpoint": folder / "saved", "resume": True}
    trained("resumed", "qsgd", [Stop(2)], **saving)
    assert_same_model(trained("resumed", "qsgd", **saving), found["8"], 0)
    unsharded = train(case.task(), comm, SyncConfig(compress="qsgd"), **options, **saving)
    assert_same_model(unsharded.model, found["8"], 0)
    with pytest.raises(ValueError, match="--compress qsgd cannot be combined with --wire-dtype"):
        train(case.task(), comm, replace(SHARDED, compress="qsgd", wire_dtype="float16"), **options)


@pytest.mark.parametrize("algorithm", ["auto", "ring"])
@pytest.mark.thorough
def test_a_quantised_reduce_scatter_is_unbiased_and_passes_an_overflow_on(comm, algorithm):
    reduce = QuantisedReduceScatter(Wire(comm, algorithm), QSGD(bits=4, bucket=8))
    every = torch.randn(comm.size, comm.size, 21, generator=torch.Generator().manual_seed(0))
    found, wanted = torch.empty(64, 21), every[:, comm.rank].mean(0)
    for step, out in enumerate(found):
        reduce.begin_step(step)
        reduce(out, every[comm.rank].view(-1), None, torch.distributed.ReduceOp.AVG)
    assert (found.mean(0) - wanted).norm() < (found - wanted).norm(dim=1).mean() / 4  # 1 / sqrt(64) is expected
    every[0, 1, 20] = torch.inf
    reduce(out, every[comm.rank].view(-1), None, torch.distributed.ReduceOp.SUM)
    assert out.isfinite().all() == (comm.rank != 1)


def fused(parameters):
    return torch.optim.AdamW([each for each in parameters if each.requires_grad], fused=True)


@pytest.mark.parametrize("optimizer", ["lars", fused, thorough("adagrad"), thorough(None)])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="fused")
def test_optimisers_step_as_unsharded_with_unused_weights_buffers_and_a_schedule(comm, folder, optimizer):
    task, name = (replace(awkward(), optimizer=optimizer), None) if callable(optimizer) else (awkward(), optimizer)
    recipe = Recipe(epochs=2, optimizer=name, schedule="cosine", warmup_steps=2, weight_decay=0.1)
    options = {"recipe": recipe, "batch_size": 16, "micro_batch": 4, "clip_norm": 0.5, "keep_best": "loss"}
    train(task, comm, SyncConfig(), output=folder / "plain", **options)
    options |= {"checkpoint": folder / "saved", "resume": True, "output": folder}
    train(task, comm, SHARDED, callbacks=[Stop(2)], **options)
    train(task, comm, SHARDED, **options)
    assert_same_model(loaded(task.make(), folder), loaded(task.make(), folder / "plain"), 1e-7)


@pytest.mark.parametrize(
    ("dtype", "precision"),
    [(torch.float32, "fp16"), thorough(torch.float32, "bf16"), thorough(torch.bfloat16, "fp32")],
    ids=str,
)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="torch.float32-fp16")
def test_16_bit_runs_follow_the_unsharded_one(comm, dtype, precision):
    options = {"recipe": Recipe(epochs=2, optimizer="sgd"), "batch_size": 8, "precision": precision, "clip_norm": 1.0}
    ours, theirs = (train(awkward(dtype), comm, mode, **options).history for mode in (SHARDED, SyncConfig()))
    assert [each.skipped for each in ours] == [each.skipped for each in theirs]
    assert ours[-1].loss == pytest.approx(theirs[-1].loss, rel=0.05)


@pytest.mark.exhaustive
def test_a_resumed_run_keeps_its_algorithm_unless_another_is_asked_for(comm, folder):
    check_resumed_algorithm(comm, folder, SHARDED)


class Cast(nn.Module):
    """Autocast copies a trainable, a frozen and a transposed weight, each of a size of its own."""

    def __init__(self):
        super().__init__()
        self.first, self.frozen = nn.Linear(4, 11), nn.Linear(11, 13).requires_grad_(False)
        self.last = nn.Parameter(torch.randn(4, 13))

    def forward(self, x):
        return x + self.frozen(self.first(x).tanh()) @ self.last.T


class Copies(TorchDispatchMode):
    def __init__(self):
        super().__init__()
        self.storages = []

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        result = function(*args, **kwargs or {})
        if function is torch.ops.aten._to_copy.default and result.numel() in (4 * 11, 11 * 13, 4 * 13):
            self.storages.append(StorageWeakRef(result.untyped_storage()))
        return result


@pytest.mark.thorough
def test_autocast_keeps_no_copy_of_a_block_until_the_backward_pass(comm, folder):
    alive = []

    def loss(model, batch):
        with Copies() as copies:
            value = nn.functional.cross_entropy(model(batch[0]), batch[1])
        if value.requires_grad:
            alive.append(sum(not each.expired() for each in copies.storages))
        return value

    task = replace(awkward(torch.float32), make=lambda: nn.Sequential(Cast(), Cast(), Cast()), loss=loss, test=None)
    options = {"recipe": Recipe(epochs=1, optimizer="sgd"), "batch_size": 8, "precision": "bf16"}
    expected = train(task, comm, SyncConfig(), **options).model
    assert alive[-1] == 9
    train(task, comm, SHARDED, output=folder, **options)
    assert alive[-1] == 0
    assert_same_model(loaded(task.make(), folder), expected, 2e-3)  # the loss is rounded to 8 bits at another scale
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        train(replace(task, loss=lambda model, batch: model(batch[0]).exp().add_(1).mean()), comm, SHARDED, **options)


class Built(nn.Module):
    """Makes large parameters in many ways, and keeps values that it has derived from them."""

    def __init__(self, width=128):
        super().__init__()
        values = torch.empty(width, width)
        self.late = nn.Parameter(values)
        self.encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(width, 2, width, 0, batch_first=True), 2)
        nn.init.normal_(values, std=0.1)
        self.layers = nn.Sequential(nn.Linear(width, width), nn.ReLU(inplace=True), nn.Linear(width, width))
        self.outside = [nn.Linear(width, width).double().requires_grad_(False), nn.Linear(width, width)]
        self.register_buffer("initial", self.layers[0].weight.detach()[0].clone(), persistent=False)
        self.plain = self.layers[0].weight.detach()[1].clone()

    def encode(self, x):
        x = self.encoder(self.outside[0](x) @ self.late) + self.initial + self.plain
        return self.layers(x).mean(1)


@pytest.mark.thorough
def test_the_initial_weights_are_those_of_the_unsharded_run(comm, folder):
    x, private = torch.randn(6, 2, 128, generator=torch.Generator().manual_seed(0)).double(), []

    def make():
        model = Built().double()
        private.append([name for name, each in model.named_parameters() if each.untyped_storage().resizable()])
        return model

    task = Task(
        "built", make, (x, x[:, 0]), None, loss=lambda model, batch: (model.encode(batch[0]) - 1).square().mean()
    )
    options = {"recipe": Recipe(epochs=1, optimizer="sgd"), "batch_size": 3}
    expected = train(task, comm, SyncConfig(), **options).model
    train(task, comm, SHARDED, output=folder, **options)
    assert_same_model(loaded(make(), folder), expected)
    assert not [name for name in private[1] if expected.get_parameter(name).ndim > 1], "these were in memory"


class Routed(nn.Module):
    def __init__(self, no_split):
        super().__init__()
        self.experts, self._no_split_modules = nn.ModuleList(nn.Linear(4, 2) for _ in range(3)), no_split

    def forward(self, x):
        return self.experts[MPI.COMM_WORLD.rank % 2 if self.training else 0](x)


@pytest.mark.thorough
def test_ranks_may_use_different_parameters_of_a_block(comm, folder):
    task = replace(awkward(torch.float32), make=lambda: Routed([]), optimizer=fused)
    expected = train(task, comm, SyncConfig(), batch_size=6).model
    train(task, comm, SHARDED, batch_size=6, output=folder)
    assert_same_model(loaded(task.make(), folder), expected, 1e-6)


@pytest.mark.thorough
def test_ranks_that_run_different_blocks_get_an_error(comm):
    with pytest.raises(MismatchError, match=r"rank 0 runs experts\.0 while rank 1 runs experts\.1"):
        train(replace(awkward(torch.float32), make=lambda: Routed(None)), comm, SHARDED, batch_size=6)


@pytest.mark.thorough
def test_what_cannot_be_sharded_is_refused(comm):
    for changes, message in [
        ({"make": lambda: nn.LazyLinear(2)}, "weight has no values yet"),
        ({"make": lambda: nn.Embedding(4, 2, sparse=True)}, "has sparse=True"),
        ({"make": lambda: nn.Embedding(4, 2, max_norm=1)}, "has max_norm"),
        ({"make": lambda: nn.Linear(4, 2 + comm.rank)}, "parameters"),
        ({"optimizer": lambda parameters: torch.optim.LBFGS(parameters)}, "LBFGS cannot step on shards"),
    ]:
        with pytest.raises(ValueError, match=message):
            train(replace(awkward(), **changes), comm, SHARDED)
    with pytest.raises(ValueError, match="--shard model runs on torch's default process group"):
        train(awkward(), MPI.COMM_SELF, SHARDED)


def test_blocks_are_the_repeated_layers_that_share_no_weight(comm):
    assert [*blocks_of(awkward().make())] == ["blocks.1"]
    model = nn.Sequential(nn.Linear(2, 2), Built())
    assert [*blocks_of(model)] == ["0", "1.encoder.layers.0", "1.encoder.layers.1", "1.layers.0", "1.layers.2"]
    model._no_split_modules = ["TransformerEncoder"]
    assert [*blocks_of(model)] == ["1.encoder"]
