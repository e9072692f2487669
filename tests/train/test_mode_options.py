"""An option means in every mode what it means in sync."""

import math
import random
from dataclasses import replace

import pytest
from mpi4py import MPI
from pretended import on_nodes

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")

from shard_tasks import Stop  # noqa: E402
from torch import nn  # noqa: E402
from training import flat  # noqa: E402

from hpcdl.compress import DGC, SignSGD  # noqa: E402
from hpcdl.torch.learner import Learner  # noqa: E402
from hpcdl.train import Callback, Recipe, Task, TrainConfig, fit  # noqa: E402
from hpcdl.train import config as modes  # noqa: E402
from hpcdl.train.config import DGCConfig, SignSGDConfig, SyncConfig  # noqa: E402
from hpcdl.train.config.modes import SameResultFederatedConfig, SameResultPipelineConfig  # noqa: E402
from hpcdl.train.loop import Run  # noqa: E402
from hpcdl.train.strategies.sync import SyncStrategy  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.filterwarnings("ignore")]
SAMPLES, STEPS = 22, 6
NEVER = 1000


class Halving(torch.optim.SGD):
    """Adapts its own learning rate."""

    def step(self, closure=None):
        super().step(closure)
        for group in self.param_groups:
            group["lr"] /= 2


class Relative(torch.optim.Optimizer):
    """Has no learning rate, as Adafactor with relative steps."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": None})

    @torch.no_grad()
    def step(self, closure=None):
        for each in (each for group in self.param_groups for each in group["params"] if each.grad is not None):
            each.sub_(0.1 * each.grad)


def task(dtype=torch.float64, width=6, **more):
    x = torch.randn(SAMPLES + 7, 4, generator=torch.Generator().manual_seed(0)).to(dtype)
    y = (x.sum(1) > 0).long()

    def model():
        return nn.Sequential(nn.Linear(4, width), nn.Linear(width, width), nn.Tanh(), nn.Linear(width, 2)).to(dtype)

    return Task("signs", model, (x[:SAMPLES], y[:SAMPLES]), (x[SAMPLES:], y[SAMPLES:]), **more)


def config(mode, recipe=None, **options):
    recipe = Recipe(**{"max_steps": STEPS, **(recipe or {})})
    return TrainConfig(mode=mode, recipe=recipe, **{"batch_size": 8, "device": "cpu", **options})


# ---- each option in each mode ----------------------------------------------------------------------------------------

TOGETHER = {
    "buckets": SyncConfig(bucket_cap_mb=1e-4, algorithm="ring"),
    "shard optimizer": SyncConfig(shard="optimizer"),
    "shard optimizer in buckets": SyncConfig(shard="optimizer", bucket_cap_mb=1),
    "shard model": SyncConfig(shard="model"),
    "same result": modes.SameResultConfig(),
    "stages": modes.PipelineConfig(stages=2),
    "replicas": modes.PipelineConfig(stages=1),
    "exact stages": SameResultPipelineConfig(stages=2),
    "parameter server": modes.ParameterServerConfig(),
    "backup workers": modes.BackupWorkersConfig(backups=0),
}
"""On two ranks these take the steps of sync: the modes with a server have a single worker."""
ALONE = {
    "local": modes.LocalConfig(every=2),
    "gossip": modes.GossipConfig(),
    "elastic": modes.ElasticConfig(every=NEVER),
    "diloco": modes.DiLoCoConfig(every=2, fragments=1, delay=0, outer_lr=1, outer_momentum=0),
    "federated": modes.FederatedConfig(clients=1, fraction=1, local_epochs=STEPS),
    "exact federated": SameResultFederatedConfig(clients=1, fraction=1, local_epochs=STEPS),
}
"""And these on one rank. The client shuffles in its own way, so it is compared on batches of all samples."""


def own(make):
    return {"task": {"optimizer": make}}


# Momentum is always given, and SGD is the task's own: some modes choose other defaults, as their pages say.
OPTIMISERS = {
    "own SGD": own(lambda each: torch.optim.SGD(each, 0.1, 0.5)),
    "adam": {"recipe": {"optimizer": "adam", "lr": 0.01, "momentum": 0.8}},
    "rmsprop": {"recipe": {"optimizer": "rmsprop", "momentum": 0.5}},
    "adagrad": {"recipe": {"optimizer": "adagrad"}},
    "lars": {"recipe": {"optimizer": "lars", "momentum": 0.7, "exclude_lr": 0.1}},
    "own rate": own(lambda each: Halving(each, 0.5)),
    "no rate": own(Relative),
}
RATES = {
    "lr": {"recipe": {"lr": 0.03}},
    "base batch": {"recipe": {"base_batch": 5}},
    "weight decay": {"recipe": {"weight_decay": 0.1}},
}
SCHEDULES = {
    "linear": {"recipe": {"schedule": "linear", "warmup_steps": 2}},
    "cosine": {"recipe": {"schedule": "cosine", "warmup_steps": 0}},
    "step": {"recipe": {"schedule": "step", "warmup_steps": 1}},
    "onecycle": {"recipe": {"schedule": "onecycle", "warmup_steps": 0}},
    "own scheduler": {
        "recipe": {"schedule": "constant"},
        "task": {"scheduler": lambda it, *_: torch.optim.lr_scheduler.ExponentialLR(it, 0.7)},
    },
}
OTHERS = {
    "clip norm": {"run": {"clip_norm": 0.05}},
    "micro batch": {"run": {"micro_batch": 3}},
    "drop last": {"run": {"drop_last": True}},
    "seed": {"run": {"seed": 7}},
    "eval batch size": {"run": {"eval_batch_size": 2}},
}
OPTIONS = OPTIMISERS | RATES | SCHEDULES | OTHERS


def drawn(seed):
    """Return the names of some options. The first `len(OPTIMISERS)` seeds have all of them between them."""
    chance, optimiser = random.Random(seed), [*OPTIMISERS][seed % len(OPTIMISERS)]
    groups = [OTHERS] if optimiser in ("own rate", "no rate") else [OTHERS, RATES, SCHEDULES]
    in_turn = [[*group][seed % len(group)] for group in groups] if seed < len(OPTIMISERS) else []
    return [optimiser, *chance.sample([name for group in groups for name in group], 3 - bool(in_turn)), *in_turn]


class Steps(Callback):
    """Keeps the model as it is after the last step, before any final average."""

    def on_step(self, run, result):
        self.values = flat(run.model).clone()


def outcome(names, mode, comm, **more):
    parts = {kind: {} for kind in ("task", "recipe", "run")}
    for name in names:
        for kind, values in OPTIONS[name].items():
            parts[kind] |= values
    is_elastic, steps = isinstance(mode, modes.ElasticConfig), Steps()
    settings = config(mode, parts["recipe"], **parts["run"] | more)
    result = fit(trained := task(**parts["task"]), settings, comm, callbacks=[steps] * is_elastic)
    assert result.status == 0, result.problem
    if is_elastic:  # it evaluates the centre
        nn.utils.vector_to_parameters(steps.values, result.model.parameters())
        with torch.no_grad():
            return float(trained.loss(result.model, trained.test(trained.test.indices)))
    return result.history[-1].test_loss


def check_seed(seed, comm):
    names = drawn(seed)
    expected = outcome(names, SyncConfig(), comm)
    found = {name: (outcome(names, mode, comm), expected) for name, mode in TOGETHER.items()}
    for name, mode in [*ALONE.items()][comm.rank :: comm.size]:
        whole = {"batch_size": SAMPLES} if "federated" in name else {}
        alone = MPI.COMM_SELF
        found[name] = (
            outcome(names, mode, alone, **whole),
            outcome(names, SyncConfig(), alone, **whole) if whole else expected,
        )
    # Exact sums round to 38 bits, and Adam's quotient magnifies that.
    wrong = {name: pair for name, pair in found.items() if not math.isclose(*pair, rel_tol=1e-7)}
    assert not any(comm.allgather(wrong)), (seed, names, wrong)


@pytest.mark.usefixtures("world")
@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(range(1), marks=pytest.mark.thorough),
        # In parts, since sharded and pipelined runs keep communicators until the process group is destroyed.
        *(pytest.param(range(first, first + 10), marks=pytest.mark.exhaustive) for first in range(1, 60, 10)),
    ],
    ids=str,
)
def test_each_option_means_in_each_mode_what_it_means_in_sync(comm, seeds):
    for seed in seeds:
        check_seed(seed, comm)


@pytest.mark.thorough
def test_each_option_of_that_table_changes_the_result_in_sync_unless_it_only_cuts_batches(comm):
    assert {name for seed in range(len(OPTIMISERS)) for name in drawn(seed)} == {*OPTIONS}
    plain = outcome(["own SGD"], SyncConfig(), comm)
    same = [name for name in OPTIONS if math.isclose(outcome(["own SGD", name], SyncConfig(), comm), plain)]
    assert same == ["own SGD", "micro batch", "eval batch size"]


# ---- the optimiser's learning rate -----------------------------------------------------------------------------------


@pytest.mark.parametrize("make", [lambda each: Halving(each, 1.0), Relative], ids=["adapts it", "has none"])
@pytest.mark.thorough(but="adapts it")
def test_an_optimiser_owns_its_learning_rate(comm, make):
    trained = task(optimizer=make)
    torch.manual_seed(0)
    optimizer = make((plain := trained.make()).parameters())
    for _ in range(STEPS):
        optimizer.zero_grad()
        trained.loss(plain, trained.train(trained.train.indices)).backward()
        optimizer.step()
    model = fit(trained, config(SyncConfig(), batch_size=SAMPLES), comm).model
    assert flat(model).allclose(flat(plain), rtol=0, atol=1e-12)


@pytest.mark.thorough
@pytest.mark.parametrize("mode", [SyncConfig(), modes.LocalConfig(every=1), modes.BackupWorkersConfig(backups=0)])
@pytest.mark.parametrize("make", [lambda each: Halving(each, 1.0), Relative], ids=["adapts it", "has none"])
def test_an_optimisers_own_rate_survives_a_resume(comm, folder, mode, make):
    trained, saving = task(optimizer=make), config(mode, checkpoint=folder, resume=True)
    fit(trained, saving, comm, callbacks=[Stop(3)])
    assert flat(fit(trained, saving, comm).model).equal(flat(fit(trained, config(mode), comm).model))


def test_a_factor_of_one_step_leaves_what_the_optimiser_did_to_its_rate(comm):
    model = nn.Linear(1, 1, bias=False)
    learner, before = Learner(model, Halving(model.parameters(), 1.0)), model.weight.item()
    model.weight.grad = torch.ones(1, 1)
    learner.update(0.0, rate=0.25)
    assert (learner.lr, before - model.weight.item()) == (0.5, pytest.approx(0.25))


@pytest.mark.parametrize(
    ("mode", "recipe", "words"),
    [
        (SyncConfig(), {"schedule": "cosine"}, "--schedule cosine requires a learning rate"),
        (modes.ParameterServerConfig(stale_rate=True), {}, "--stale-rate requires a learning rate"),
    ],
)
@pytest.mark.thorough(but="mode0")
def test_what_needs_a_learning_rate_is_refused_without_one(comm, mode, recipe, words):
    with pytest.raises(ValueError, match=words):
        fit(task(optimizer=Relative), config(mode, recipe), comm)


@pytest.mark.thorough
@pytest.mark.usefixtures("world")
def test_a_sharded_stage_keeps_the_names_of_its_parameters(comm, folder):
    trained = task(optimizer=lambda named_parameters: torch.optim.SGD(named_parameters, 0.1, 0.5))
    saving = config(modes.PipelineConfig(shard="optimizer"), checkpoint=folder, resume=True)
    fit(trained, saving, comm, callbacks=[Stop(2)])
    run = Run(trained, saving, comm)
    assert run.learner.optimizer.param_groups[0]["param_names"] == [
        name for name, _ in run.strategy.module.named_parameters()
    ]


# ---- compression methods as objects ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("options", "method", "mode", "recipe"),
    [
        (DGCConfig(density=0.25), lambda: DGC(0.25), SyncConfig, {}),
        (DGCConfig(density=0.25), lambda: DGC(0.25), SyncConfig, {"momentum": 0.5}),
        (DGCConfig(density=0.25), lambda: DGC(0.25), modes.LocalConfig, {"momentum": 0.5}),
        (SignSGDConfig(feedback=True), lambda: SignSGD(feedback=True), SyncConfig, {"optimizer": "sgd"}),
    ],
)
@pytest.mark.thorough
def test_a_methods_object_gets_the_options_of_the_run(comm, options, method, mode, recipe):
    def trained(compress, clip_norm=0.01):
        settings = config(mode(compress=compress), recipe | {"max_steps": 8}, clip_norm=clip_norm)
        return flat(fit(task(torch.float32), settings, comm).model)

    given = method()
    assert trained(given).equal(expected := trained(options))
    assert given.clip_norm is None and not expected.equal(trained(options, None))


def test_a_methods_object_that_contradicts_the_run_is_refused(comm):
    with pytest.raises(ValueError, match=r"clip_norm is 1 for the run, but 2 for DGC"):
        fit(task(), config(SyncConfig(compress=DGC(clip_norm=2)), clip_norm=1), comm)
    with pytest.raises(ValueError, match="--mode gossip cannot be combined with --compress-nesterov"):
        config(modes.GossipConfig(compress=DGC(nesterov=True)))


@pytest.mark.thorough
@pytest.mark.parametrize("is_released", [False, True])
def test_a_resumed_run_of_signs_with_feedback_keeps_its_rate(comm, folder, monkeypatch, is_released):
    mode = SyncConfig(compress=SignSGDConfig(feedback=True))
    saving = config(mode, {"optimizer": "sgd", "schedule": "cosine"}, checkpoint=folder, resume=True)
    with monkeypatch.context() as release:
        if is_released:  # which took a thousandth, and did not record that
            state = SyncStrategy.state
            release.setattr("hpcdl.train.sums.compression_rules.rate_factor", lambda *_: 0.001)
            release.setattr(SyncStrategy, "state", lambda it: state(it)._replace(replicated={"algorithm": "auto"}))
        fit(task(torch.float32), saving, comm, callbacks=[Stop(2)])
    for step in (4, STEPS):
        result = fit(task(torch.float32), saving, comm, callbacks=[Stop(step)])
        rate = 0.05 * (1 + math.cos(math.pi * (step - 1) / STEPS)) / 2
        assert result.history[-1].lr == pytest.approx(rate * (0.001 if is_released else 1))


# ---- precision and algorithm -----------------------------------------------------------------------------------------


class Sent(Callback):
    def __init__(self):
        self.totals = []

    def on_step(self, run, result):
        self.totals.append(hpcdl.sent_bytes())


@pytest.mark.parametrize(
    ("mode", "ratio"),
    [
        (SyncConfig(), 1 / 2),
        (SyncConfig(shard="optimizer"), 3 / 4),  # parameters keep their dtype
        (SyncConfig(shard="optimizer", bucket_cap_mb=24), 3 / 4),
        (SyncConfig(shard="model"), 5 / 6),
        (modes.PipelineConfig(stages=1), 1 / 2),
        (SyncConfig(shard="optimizer", algorithm="ring"), 1),
    ],
    ids=["sync", "optimizer", "buckets", "model", "replicas", "named"],
)
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["optimizer", "model"])
def test_gradients_cross_nodes_in_the_16_bits_of_the_precision(comm, begin, mode, ratio):
    found = {}
    with on_nodes(comm, "1+1") as apart:
        begin()
        for precision in ("fp32", "bf16", "fp16"):
            sent, settings = Sent(), config(mode, {"max_steps": 2, "optimizer": "sgd"}, precision=precision)
            result = fit(task(torch.float32, 128), settings, apart, callbacks=[sent])
            found[precision] = sent.totals[1] - sent.totals[0], result.history[-1].test_loss
    for precision in ("bf16", "fp16"):
        assert found[precision][0] / found["fp32"][0] == pytest.approx(ratio, abs=0.04)
        assert found[precision][1] == pytest.approx(found["fp32"][1], rel=0.01)  # bfloat16 has 8 bits


@pytest.mark.thorough
@pytest.mark.parametrize("precision", ["bf16", "fp16"])
def test_workers_push_the_16_bits_of_the_precision_and_resume_to_the_same_bits(comm, folder, monkeypatch, precision):
    from hpcdl.sgd.server.pushes import Pushes

    ratios, encode = [], Pushes.encode

    def counted(*arguments):
        messages, sizes = encode(*arguments)
        ratios.append(sizes["sent_bytes"] / sizes["dense_bytes"])
        return messages, sizes

    monkeypatch.setattr(Pushes, "encode", counted)
    trained, settings = task(torch.float32, 64), config(modes.BackupWorkersConfig(backups=0), precision=precision)
    saving = replace(settings, checkpoint=folder, resume=True)
    with on_nodes(comm, "1+1") as apart:
        fit(trained, saving, apart, callbacks=[Stop(3)])
        assert flat(fit(trained, saving, apart).model).equal(flat(fit(trained, settings, apart).model))
    assert max(comm.bcast(ratios, 1)) == pytest.approx(0.5, abs=0.02)


@pytest.mark.ranks(3)
@pytest.mark.parametrize(
    "mode",
    [
        SyncConfig(),
        SyncConfig(shard="optimizer"),
        modes.SameResultConfig(),
        modes.LocalConfig(every=2),
        modes.ElasticConfig(every=2),
        modes.DiLoCoConfig(every=2, delay=0, fragments=1),
        modes.FederatedConfig(clients=4),
        SameResultFederatedConfig(clients=4),
    ],
    ids=lambda mode: type(mode).__name__,
)
@pytest.mark.thorough
@pytest.mark.exhaustive(
    only=[
        "SyncConfig1",
        "SameResultConfig",
        "ElasticConfig",
        "DiLoCoConfig",
        "LocalConfig",
        "SameResultFederatedConfig",
    ]
)
def test_a_resumed_run_keeps_its_algorithm_if_that_can_serve_the_new_ranks(comm, folder, mode):
    two = comm.Split(0 if comm.rank < 2 else MPI.UNDEFINED)
    for algorithm, expected in (("halving", "auto"), ("ring", "ring")):
        saving = config(mode, checkpoint=folder / algorithm, resume=True)
        if two:
            fit(task(), replace(saving, mode=replace(mode, algorithm=algorithm)), two, callbacks=[Stop(2)])
        comm.Barrier()
        run = Run(task(), saving, comm)
        assert run.resumed_from and run.strategy.state().replicated["algorithm"] == expected
        assert run.fit().status == 0 and run.progress.step == STEPS
