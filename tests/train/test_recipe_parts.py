"""Several optimisers, --ema, --activation-checkpointing, --compile and cheap checkpoints, beside a plain loop."""

import copy
import pickle
from dataclasses import replace

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from layouts import LAYOUTS, SUMS, case_for, trained  # noqa: E402
from oracle import assert_same_model, generate, plain_loop  # noqa: E402
from torch import nn, optim  # noqa: E402
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn  # noqa: E402

from hpcdl.torch.checkpoint import CheckpointError, files, frozen  # noqa: E402
from hpcdl.train import Callback, ConfigError, Task, fit  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402
from hpcdl.train.evaluation.weights import load_weights  # noqa: E402
from hpcdl.train.task import forward  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("world")]
every_layout = pytest.mark.parametrize("layout", LAYOUTS)


def resumed(case, comm, folder, options, task=None):
    """Train for two steps, and then from that checkpoint to the end."""
    options = options | {"checkpoint": folder / "saved", "resume": True}
    trained(case, comm, folder, options | {"max_steps": 2}, task=task)
    return trained(case, comm, folder, options, task=task)


def two(parameters, first=lambda each: optim.SGD(each, lr=0.1, momentum=0.5)):
    trainable = [each for each in parameters if each.requires_grad]
    matrices, vectors = ([each for each in trainable if (each.ndim == 2) == wanted] for wanted in (True, False))
    return [first(matrices), optim.AdamW(vectors, lr=0.01)]


def with_muon(parameters):
    return two(parameters, lambda each: optim.Muon(each, lr=0.02))


@every_layout
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["replicated", "stages", "replicas of a stage"])
def test_several_optimisers_are_those_of_the_plain_loop(comm, folder, layout):
    case = case_for(2, layout, padded=False)
    result = resumed(case, comm, folder, LAYOUTS[layout], replace(case.task(), optimizer=two))
    assert_same_model(result.model, plain_loop(case, optimizers=two).model)


@pytest.mark.parametrize("layout", ["sharded optimiser", "replicated", "sharded model"])
@pytest.mark.thorough
def test_muon_beside_adamw(comm, folder, layout):
    case = generate(0, batches="pair", padded=False, batch_size=12)
    result = resumed(case, comm, folder, LAYOUTS[layout], replace(case.task(), optimizer=with_muon))
    tolerance = 2e-3 if layout == "sharded model" else 1e-9  # Muon multiplies in bfloat16, there shard by shard
    assert_same_model(result.model, plain_loop(case, optimizers=with_muon).model, tolerance)


@pytest.mark.parametrize("schedule", ["cosine", "onecycle"])
@pytest.mark.thorough
def test_a_schedule_and_a_learning_rate_reach_all_optimisers(comm, folder, schedule):
    class Rates(Callback):
        def on_step(self, run, result):
            rates.append([group["lr"] for group in run.learner.optimizer.param_groups])

    case, rates = generate(0, batches="pair", batch_size=2, micro_batch=None), []
    trained(case, comm, folder, {"lr": 0.2, "schedule": schedule}, [Rates()], replace(case.task(), optimizer=two))
    assert all(first == pytest.approx(10 * second) for first, second in rates)
    assert rates[-1][0] < 0.05 and 0.1 < max(rates)[0] <= 0.2


def test_optimisers_that_cannot_step_together_are_refused(comm, folder):
    case = generate(0)
    for made, words in {
        lambda each: [optim.SGD(every := [*each]), optim.Adam(every[:1])]: "SGD and Adam both have a parameter",
        lambda each: [optim.SGD([next(each)]), optim.LBFGS(each)]: "LBFGS evaluates the loss itself",
        lambda each: [optim.SGD(each), None]: "or a list of them, got a list with a NoneType",
    }.items():
        with pytest.raises(ConfigError, match=words):
            trained(case, comm, folder, {}, task=replace(case.task(), optimizer=made))


@every_layout
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["replicated", "sharded replicas"])
def test_the_moving_average_is_torchs_and_is_evaluated_written_and_resumed(comm, folder, layout):
    case = case_for(1, layout, tied=False)
    average = AveragedModel(case.model(), multi_avg_fn=get_ema_multi_avg_fn(0.8))
    expected = plain_loop(case, after_step=average.update_parameters)
    result = resumed(case, comm, folder, LAYOUTS[layout] | {"ema": 0.8})
    assert_same_model(result.model, average.module)
    assert [each.loss for each in result.history] == pytest.approx(expected.losses, rel=1e-9)
    assert result.history[-1].test_loss == pytest.approx(case.mean_loss(average.module, case.test())[0].item(), 1e-9)
    if comm.rank == 0:  # as hpcdl evaluate reads it, on another number of ranks
        load_weights(folder / "saved", model := case.model(), MPI.COMM_SELF)
        assert_same_model(model, average.module)
    with pytest.raises(CheckpointError, match=r"pass --ema 0\.8"):
        trained(case, comm, folder, LAYOUTS[layout] | {"checkpoint": folder / "saved", "resume": True})


class Block(nn.Module):
    calls = 0

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 16), nn.BatchNorm1d(16), nn.Dropout(0.3), nn.Linear(16, 4))

    def forward(self, x):
        if not torch.compiler.is_compiling():
            Block.calls += self.training
        return x + self.layers(x)


def blocks():
    return nn.Sequential(Block(), Block(), Block(), nn.Linear(4, 2))


def of_blocks(comm, folder, options):
    """Return the model of --output, and how often this rank has run a block uncompiled."""
    x = torch.randn(32, 4, generator=torch.Generator().manual_seed(0))
    task, Block.calls = Task("blocks", blocks, (x, (x[:, 0] > 0).long()), None), 0
    if options.get("mode") == "pipeline":
        options = options | {"allow": "batch-norm"}
    config = from_options({"epochs": 2, "batch_size": 16, "optimizer": "sgd", "checkpoint": folder, **options})
    assert fit(task, config, comm).status == 0
    load_weights(folder, model := blocks(), comm)
    return model, Block.calls


@pytest.mark.parametrize("layout", [*LAYOUTS][:-1])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="replicated")
def test_recomputing_activations_changes_no_bit_of_dropout_or_running_statistics(comm, folder, layout):
    plain, calls = of_blocks(comm, folder / "plain", LAYOUTS[layout])
    again, more = of_blocks(comm, folder / "again", LAYOUTS[layout] | {"activation_checkpointing": True})
    assert_same_model(again, plain, 0)
    assert more > calls


def test_recomputed_blocks_keep_only_their_inputs_and_are_copied_with_the_model():
    def saved_bytes(model):
        sizes = []
        with torch.autograd.graph.saved_tensors_hooks(lambda each: sizes.append(each.nbytes) or each, lambda x: x):
            model(torch.ones(256, 4, requires_grad=True))
        return sum(sizes)

    forward.checkpoint_activations(model := blocks())
    assert saved_bytes(model) < saved_bytes(blocks()) / 5
    for other in (copy.deepcopy(model), pickle.loads(pickle.dumps(model))):
        other(torch.randn(8, 4)).sum().backward()
        assert other[0].layers[0].weight.grad is not None and model[0].layers[0].weight.grad is None
    with pytest.raises(ValueError, match="--activation-checkpointing: the model has no blocks"):
        forward.checkpoint_activations(nn.Linear(2, 2))


@pytest.mark.parametrize("layout", ["replicated", "sharded optimiser", "sharded model", "stages"])
@pytest.mark.exhaustive
def test_compiled_blocks_train_the_same_model(comm, folder, layout, monkeypatch):
    compiled = torch.compile
    monkeypatch.setattr(torch, "compile", lambda function: compiled(function, backend="aot_eager"))  # no C++
    forward._compiled.cache_clear()
    plain, calls = of_blocks(comm, folder / "plain", LAYOUTS[layout])
    recomputes = layout == "sharded model"
    options = LAYOUTS[layout] | {"compile": True, "activation_checkpointing": recomputes}
    again, uncompiled = of_blocks(comm, folder / "again", options)
    forward._compiled.cache_clear()
    assert_same_model(again, plain, 1e-5)
    assert uncompiled < calls


@pytest.mark.exhaustive
def test_torchs_own_compiler_trains_the_model_of_the_plain_loop(comm, folder):
    case = generate(0, batches="pair", micro_batch=None)
    options = {"compile": True, "shard": "optimizer", "overlap": "on"}
    assert_same_model(resumed(case, comm, folder, options).model, plain_loop(case).model)


def test_what_cannot_be_honoured_is_refused(comm, folder, monkeypatch):
    saved = {"background_save": True, "checkpoint": folder}
    for options in (
        *({"ema": 0.9, "mode": mode} for mode in ("local", "diloco", "gossip", "federated", "parameter-server")),
        *({"ema": 0.9, "survive": True}, {"compile": True, **SUMS["exact"]}),
        *(saved | {"survive": True}, saved | {"mode": "backup-workers"}),
    ):
        with pytest.raises(ConfigError, match="cannot be combined"):
            from_options(options)
    monkeypatch.setenv("CXX", "no-such-compiler" if comm.rank else "sh")
    with pytest.raises(ValueError, match="no-such-compiler is not on PATH"):
        trained(generate(0), comm, folder, {"compile": True})


@every_layout
@pytest.mark.thorough
@pytest.mark.exhaustive(but="replicated")
def test_checkpoints_in_the_background_share_the_frozen_weights_and_resume(comm, folder, layout, monkeypatch):
    monkeypatch.setattr(frozen, "MIN_BYTES", 1)
    case = case_for(3, layout, frozen=True, batch_size=8)
    options = LAYOUTS[layout] | {"background_save": True, "checkpoint_every": 1, "keep_checkpoints": 3}
    assert_same_model(resumed(case, comm, folder, options).model, plain_loop(case).model)
    kept = sorted((folder / "saved").iterdir())
    assert [(each / files.FROZEN).stat().st_nlink for each in kept] == [3] * 3
    (weights,) = torch.load(kept[0] / files.FROZEN)["model"].values()
    assert weights.equal([*case.model().parameters()][1])
    comm.Barrier()
    options |= {"checkpoint": kept[0], "resume": True}  # written while later steps were changing the model
    assert_same_model(trained(case, comm, folder, options).model, plain_loop(case).model)


@pytest.mark.parametrize("mode", ["local", "federated"])
@pytest.mark.thorough
def test_other_modes_take_these_options_and_keep_their_bits(comm, folder, mode):
    case = generate(0, batches="pair", micro_batch=None, drop_last=False, padded=False)
    task = replace(case.task(), optimizer=two)
    options = {"mode": mode, "background_save": True, "checkpoint_every": 1, "activation_checkpointing": True}
    expected = trained(case, comm, folder, {"mode": mode}, task=task).model
    saved = {"checkpoint": folder / "saved", "keep_checkpoints": 2}
    trained(case, comm, folder, options | saved, task=task)
    saved |= {"checkpoint": min((folder / "saved").iterdir()), "resume": True}
    comm.Barrier()
    assert_same_model(trained(case, comm, folder, options | saved, task=task).model, expected, 0)


def test_a_failure_in_the_background_fails_the_run_and_keeps_the_earlier_checkpoint(comm, folder, monkeypatch):
    def write(path, content):
        if path.parent.name >= "checkpoint-000002":
            raise CheckpointError(f"{path}: No space left on device")
        return plain(path, content)

    plain, case = files.write_tensors, generate(0, batch_size=5)
    monkeypatch.setattr(files, "write_tensors", write)
    config = from_options({"epochs": 3, "checkpoint": folder, "checkpoint_every": 2, "background_save": True})
    result = fit(case.task(), config, comm, check=False)
    assert result.status == 1 and "No space left" in result.problem
    assert [each.name for each in folder.glob("checkpoint-*")] == ["checkpoint-000001"]
