"""The averaging, federated and server modes under `fit`: a plain loop in their limits, and all callbacks."""

import json
import os
import signal
from dataclasses import replace

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from oracle import CONTAINERS, STREAMS, Stream, assert_same_model, generate, plain_loop  # noqa: E402
from torch import nn  # noqa: E402

from hpcdl.errors import HpcdlError  # noqa: E402
from hpcdl.sgd import Gossip, Pace  # noqa: E402
from hpcdl.train import Recipe, Task  # noqa: E402
from hpcdl.train.callbacks import Callback  # noqa: E402
from hpcdl.train.config import (  # noqa: E402
    BackupWorkersConfig,
    CustomConfig,
    DiLoCoConfig,
    ElasticConfig,
    FederatedConfig,
    GossipConfig,
    LocalConfig,
    ParameterServerConfig,
    TrainConfig,
)
from hpcdl.train.loop import Run, fit  # noqa: E402
from hpcdl.train.strategies.averaging import AveragingStrategy  # noqa: E402
from hpcdl.train.task.definition import BUILT_IN  # noqa: E402

pytestmark = pytest.mark.ranks(2)

MODES = {
    "local": LocalConfig(every=3),
    "elastic": ElasticConfig(every=3),
    "gossip": GossipConfig(every=3),
    "diloco": DiLoCoConfig(every=3, delay=2, compress="chunked"),
    "federated": FederatedConfig(clients=4, fraction=0.75, drop_out=0.2),
    "parameter-server": ParameterServerConfig(),
    "backup-workers": BackupWorkersConfig(backups=0),
}
every_mode = pytest.mark.parametrize("mode", MODES.values(), ids=MODES)
with_servers = pytest.mark.parametrize("mode", list(MODES.values())[-2:], ids=list(MODES)[-2:])


def limit(name, comm):
    """The mode in which it takes the plain loop's steps, and what the task must be like for that."""
    return {
        "local": (LocalConfig(every=1), {"clip_norm": None}),  # each rank clips its own gradient
        "gossip": (GossipConfig(every=1), {"clip_norm": None}),
        "parameter-server": (ParameterServerConfig(servers=comm.size - 1), {}),
        "backup-workers": (BackupWorkersConfig(backups=0), {}),
    }[name]


def trained(case, mode, comm, epochs=2, task=None, callbacks=(), recipe=None, **options):
    config = TrainConfig(**case.options() | options, mode=mode, recipe=recipe or Recipe(epochs=epochs))
    return fit(task or case.task(), config, comm, callbacks=callbacks)


def plain(**fixed):
    usual = {"batches": "pair", "container": "tensors", "samples": 26, "batch_size": 6, "drop_last": False}
    return generate(0, **usual | {"clip_norm": None, "micro_batch": 2, "tied": True, "frozen": True} | fixed)


def assert_as_plain_loop(result, case):
    expected = plain_loop(case)
    assert_same_model(result.model, expected.model, case=case)
    assert [epoch.loss for epoch in result.history] == pytest.approx(expected.losses, rel=1e-9), case
    assert result.history[-1].test_loss == pytest.approx(expected.metrics["test_loss"], rel=1e-9), case


def assert_one_model(comm, result):
    states = comm.allgather(result.model.state_dict())
    torch.testing.assert_close(states[1:], states[:1] * (comm.size - 1), rtol=0, atol=0)
    assert len(set(comm.allgather(repr((result.status, result.history and result.history[-1].loss))))) == 1


# ---- against the plain loop ------------------------------------------------------------------------------------------


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("name", ["local", "gossip", "parameter-server", "backup-workers"])
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["local-np3", "gossip-np3"])
def test_in_its_limit_a_mode_is_the_plain_loop(comm, name):
    if name == "gossip" and comm.size > 2:
        pytest.skip("only one pair is all ranks")
    mode, fixed = limit(name, comm)
    for seed in range(comm.size % 2, len(CONTAINERS), 1 + (name != "backup-workers")):
        case = generate(seed + 15 * comm.size, **fixed)
        assert_as_plain_loop(trained(case, mode, comm), case)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("name", ["local", "parameter-server", "backup-workers"])
@pytest.mark.parametrize("container", ["tensors", "batch sampler", "stream"])
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["local", "tensors-parameter-server", "stream"])
def test_so_it_is_after_a_resume_inside_an_epoch(comm, folder, name, container):
    """The servers' momentum is restored too, on another number of them."""
    mode, fixed = limit(name, comm)
    case = plain(container=container, **fixed)
    steps = plain_loop(case).steps // 2 + 2
    trained(case, mode, comm, recipe=Recipe(epochs=2, max_steps=steps), checkpoint=folder)
    ranks = comm if name == "local" else comm.Split(comm.rank < 2)  # local SGD's momenta are each rank's own
    if ranks.size > 1:
        assert_as_plain_loop(trained(case, limit(name, ranks)[0], ranks, checkpoint=folder, resume=True), case)


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough
@pytest.mark.exhaustive(only="np2")
def test_federated_rounds_of_full_batches_are_the_plain_loops_steps(comm, folder):
    """The clients are of unequal sizes, and have unequal numbers of valid targets."""
    mode = FederatedConfig(clients=4, fraction=1.0, skew="sizes")
    for seed in (0, 1, 2, 3, 4, 5, 6, 9):
        case = generate(seed, batch_size=40, drop_last=False, clip_norm=None)
        object.__setattr__(case, "optimizer", lambda each: torch.optim.SGD([p for p in each if p.requires_grad], 0.1))
        trained(case, mode, comm, epochs=1, checkpoint=folder / str(seed))
        assert_as_plain_loop(trained(case, mode, comm, checkpoint=folder / str(seed), resume=True), case)


def test_easgd_is_the_papers(comm):
    """Zhang et al. 2015, section 3, by hand: each rank has the gradient of its own half of the batch."""
    case = plain(padded=False, container="sequential", samples=24)
    result = trained(case, ElasticConfig(every=2, moving_rate=0.6), comm, epochs=1)
    centre, ranks = case.model(), [case.model(), case.model()]
    optimizers = [case.optimizer(each.parameters()) for each in ranks]
    for step, (x, y) in enumerate(case.train(), 1):
        for model, optimizer, half in zip(ranks, optimizers, zip(x.chunk(2), y.chunk(2), strict=True), strict=True):
            optimizer.zero_grad()
            case.mean_loss(model, half)[0].backward()
            optimizer.step()
        for middle, *own in zip(*(each.parameters() for each in (centre, *ranks)), strict=True):
            pulls = [0.3 * (each.data - middle.data) * (step % 2 == 0) for each in own]
            middle.data += sum(pulls)
            for each, pull in zip(own, pulls, strict=True):
                each.data -= pull
    assert_same_model(result.model, centre)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("mode", [LocalConfig(every=3), MODES["backup-workers"]], ids=["local", "backup-workers"])
@pytest.mark.thorough
def test_micro_batches_do_not_change_a_ranks_share(comm, mode):
    whole, cut = (trained(plain(micro_batch=size), mode, comm) for size in (None, 5))
    assert_same_model(cut.model, whole.model)


# ---- what every mode has ---------------------------------------------------------------------------------------------


def noisy(**more):
    """A task with dropout, batch norm, and a last batch that leaves ranks idle."""
    x = torch.randn(25, 4, generator=torch.Generator().manual_seed(0))
    data = x, (x.sum(1) > 0).long()

    def model():
        return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.3), nn.Linear(8, 2))

    return Task("noisy", model, data, data, **more)


def run_noisy(mode, comm, task=None, callbacks=(), batch_size=11, recipe=None, **options):
    config = TrainConfig(mode=mode, batch_size=batch_size, recipe=recipe or Recipe(epochs=4), **options)
    return fit(task or noisy(), config, comm, callbacks=callbacks, check=False)


class Recorder(Callback):
    def __init__(self, at_step=lambda run: None):
        self.steps, self.evaluated, self.rates, self.at_step = [], {}, [], at_step

    def on_step(self, run, result):
        self.steps.append(run.progress.step)
        self.rates.append(run.last_lr)
        self.at_step(run)

    def on_evaluation(self, run, metrics):
        with run.strategy.consensus():
            self.evaluated[run.progress.step] = {name: each.clone() for name, each in run.model.state_dict().items()}


@pytest.mark.ranks(2, 3)
@every_mode
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["np2", "elastic", "gossip", "diloco", "federated"])
def test_all_ranks_end_with_the_model_that_was_evaluated_last(comm, mode):
    result = run_noisy(mode, comm, callbacks=[recorder := Recorder()])
    assert_one_model(comm, result)
    assert result.status == 0 and result.history[-1].number == 4
    assert result.model[1].running_mean.abs().min() > 0
    if comm.rank == 0:
        torch.testing.assert_close(result.model.state_dict(), [*recorder.evaluated.values()][-1], rtol=0, atol=0)


@every_mode
@pytest.mark.thorough
@pytest.mark.exhaustive(but="backup-workers")
def test_a_run_that_a_signal_interrupts_resumes_to_the_same_bits(comm, folder, mode):
    recipe = Recipe(epochs=8, schedule="cosine")
    whole = run_noisy(mode, comm, recipe=recipe)
    calls = []

    def loss(model, batch):  # on the last rank, which is a worker where there are servers
        if torch.is_grad_enabled() and model.training and comm.rank == 1:
            calls.append(len(calls) == 1 and os.kill(os.getpid(), signal.SIGUSR1))
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    stopped = run_noisy(mode, comm, noisy(loss=loss), recipe=recipe, checkpoint=folder)
    assert stopped.status == 75 and len(stopped.history) < 8
    resumed = run_noisy(mode, comm, recipe=recipe, checkpoint=folder, resume=True)
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)
    assert [(each.loss, each.lr) for each in resumed.history] == [(each.loss, each.lr) for each in whole.history]


@every_mode
@pytest.mark.thorough
def test_limits_and_intervals_in_steps_hold(comm, folder, mode):
    options = {"eval_every": 2, "log_every": 4, "log_dir": folder, "eval_batch_size": 3, "batch_size": 3}
    recorder = Recorder()
    result = run_noisy(mode, comm, callbacks=[recorder], recipe=Recipe(max_steps=7), **options)
    assert_one_model(comm, result)
    if comm.rank == 0:
        assert recorder.steps[-1] == 7
        assert [*recorder.evaluated] == [2, 4, 6, 7]  # a federated round has two steps, and the last is cut short
        records = [json.loads(line) for line in (folder / "log.jsonl").read_text().splitlines()]
        assert [each["step"] for each in records if each["kind"] == "train"] == [4]


@every_mode
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["elastic", "gossip", "diloco", "federated"])
def test_early_stopping_keeps_the_best_model(comm, folder, mode):
    from safetensors.torch import load_file

    scores, recorder = (
        iter([-1.0, 3.0, 1.0, 2.0, 2.0, 0.0]),
        Recorder(),
    )  # the trial takes the first, which must not count
    task = noisy(metrics=lambda predictions, labels: {"error": next(scores)})
    options = {"keep_best": "min:error", "early_stopping": 2, "output": folder, "eval_batch_size": 3}
    result = run_noisy(mode, comm, task, [recorder], recipe=Recipe(epochs=9), **options)
    assert_one_model(comm, result)
    assert [each.error for each in result.history] == [3, 1, 2, 2] and "early stopping" in result.stopped_by
    if comm.rank == 0:
        _, best, _, last = recorder.evaluated.values()
        torch.testing.assert_close(load_file(folder / "model.safetensors"), best, rtol=0, atol=0)
        torch.testing.assert_close(result.model.state_dict(), last, rtol=0, atol=0)


@pytest.mark.ranks(3)
@every_mode
@pytest.mark.thorough(but="local")
def test_ranks_draw_different_random_numbers(comm, mode):
    drawn = []

    def loss(model, batch):
        drawn.extend([torch.rand(()).item()] * model.training)
        return nn.functional.cross_entropy(model(batch[0]), batch[1])

    class AfterTheChecks(Callback):
        def on_setup(self, run):
            drawn.clear()

    run_noisy(mode, comm, noisy(loss=loss), [AfterTheChecks()], recipe=Recipe(epochs=2))
    every = [number for each in comm.allgather(drawn) for number in each]
    assert len(set(every)) == len(every) > 3


@every_mode
@pytest.mark.thorough
def test_the_tasks_optimizer_and_scheduler_decide_each_step(comm, mode):
    """Only the last layer is given to the optimiser, by name, and from the third step on its learning rate is 0."""

    def optimizer(named_parameters):
        return torch.optim.SGD([each for name, each in named_parameters if name.startswith("3.")], 0.5, momentum=0.5)

    task = noisy(optimizer=optimizer, scheduler=lambda made, *lengths: torch.optim.lr_scheduler.StepLR(made, 2, 0.0))
    if isinstance(mode, ElasticConfig | GossipConfig | LocalConfig):
        mode = replace(mode, every=1)
    elif isinstance(mode, DiLoCoConfig):
        mode = replace(mode, outer_lr=1.0, outer_momentum=0.0)  # else the outer steps go on
    recorder = Recorder()
    short, long = (run_noisy(mode, comm, task, [recorder], 3, Recipe(max_steps=steps)).model for steps in (2, 7))
    torch.manual_seed(0)
    initial = task.make()
    assert long[0].weight.equal(initial[0].weight) and not long[3].weight.allclose(initial[3].weight)
    assert isinstance(mode, ElasticConfig) or long[3].weight.allclose(short[3].weight)  # the centre lags
    assert comm.rank or (recorder.rates[0], recorder.rates[-1]) == (0.5, 0.0)


@every_mode
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["parameter-server", "backup-workers"])
def test_a_plateau_lowers_the_learning_rate_also_after_a_resume(comm, folder, mode):
    def scheduler(optimizer, *lengths):
        return {"scheduler": torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "min", 0.5, 0), "monitor": "flat"}

    task = noisy(scheduler=scheduler, metrics=lambda predictions, labels: {"flat": 1.0})

    class Interrupter(Callback):
        def on_epoch(self, run, figures):
            if figures.number == 3:
                run.interrupt("the test")

    recipe = Recipe(epochs=5, lr=0.08, optimizer="adam")
    for status in (75, 0):
        result = run_noisy(mode, comm, task, [Interrupter()], recipe=recipe, checkpoint=folder, resume=True)
        assert result.status == status
    assert [each.lr for each in result.history] == [0.08, 0.08, 0.04, 0.02, 0.01]


@pytest.mark.parametrize("mode", list(MODES.values())[:-2], ids=list(MODES)[:-2])
@pytest.mark.parametrize("schedule", [{"schedule": "step", "milestones": (1, 2)}, {"schedule": "onecycle"}], ids=str)
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["local", "{'schedule': 'step', 'milestones': (1, 2)}-federated"])
def test_other_ranks_resume_at_the_schedules_learning_rate(comm, folder, mode, schedule):
    config = TrainConfig(mode=mode, batch_size=11, recipe=Recipe(epochs=4, optimizer="sgd", lr=0.1, **schedule))
    first, alone = Run(noisy(), config, comm), Run(noisy(), config, MPI.COMM_SELF)
    for epoch in first.train():
        if epoch.number == 3:
            first.save(folder)
    alone.resume(folder)
    assert [each.lr for each in alone.fit().history] == [each.lr for each in first.history]
    assert first.history[-1].lr < 0.02


@every_mode
@pytest.mark.parametrize("container", STREAMS)
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["stream-elastic", "federated", "stream-parameter-server", "stream-backup-workers"])
def test_a_stream_is_trained_on_or_refused_by_name(comm, mode, container):
    case = plain(container=container)
    if mode is MODES["federated"]:
        with pytest.raises(ValueError, match="--mode federated cannot train on a stream"):
            trained(case, mode, comm)
    else:  # as the same samples in the same order
        indexed = replace(case, container="sequential" if container == "stream" else "collator")
        assert_same_model(trained(case, mode, comm).model, trained(indexed, mode, comm).model)


# ---- servers ---------------------------------------------------------------------------------------------------------


@pytest.mark.ranks(2, 3)
@with_servers
@pytest.mark.parametrize("schedule", ["onecycle", "cosine"])
@pytest.mark.thorough
@pytest.mark.exhaustive(only="np2")
def test_a_schedule_spans_the_updates_of_short_batches_too(comm, mode, schedule):
    pace = Pace(0.001, slow_rank=1, slow_factor=10)
    recipe, recorder = Recipe(epochs=6, schedule=schedule, lr=0.1), Recorder()
    result = run_noisy(mode, comm, callbacks=[recorder], recipe=recipe, pace=pace)
    assert result.status == 0 and len(result.history) == 6
    if comm.rank == 0:
        falling = recorder.rates[recorder.rates.index(max(recorder.rates)) :]
        assert falling == sorted(falling, reverse=True) and 0 < falling[-1] < 0.03
        # With one worker the number of updates is known, and the schedule ends with the last.
        assert comm.size == 3 or falling[-1] < min(falling[-2], 0.001)


def test_a_mode_adjusts_a_built_in_tasks_momentum_and_leaves_the_users_alone(comm):
    users = noisy(optimizer=lambda parameters: torch.optim.SGD(parameters, 0.1, momentum=0.9))

    def group(task, mode):
        found = Run(task, TrainConfig(mode=mode), comm).learner.optimizer.param_groups[0]
        return found["lr"], found["momentum"], found["nesterov"]

    built_in = replace(users, path=BUILT_IN / "digits.py")
    assert group(users, ParameterServerConfig()) == group(users, ElasticConfig()) == (0.1, 0.9, False)
    assert group(built_in, ParameterServerConfig()) == (0.2, 0, False)
    assert group(built_in, ElasticConfig()) == (0.1, 0.9, True)


@with_servers
@pytest.mark.thorough(but="parameter-server")
def test_the_workers_raise_too_if_a_callback_on_rank_0_does(comm, mode):
    with pytest.raises(HpcdlError if comm.rank else ZeroDivisionError, match="division by zero"):
        run_noisy(mode, comm, callbacks=[Recorder(lambda run: 1 / (run.progress.step - 2))])


@with_servers
@pytest.mark.thorough(but="parameter-server")
def test_servers_refuse_a_stream_that_shards_itself(comm, mode):
    case = plain(container="stream")
    task = replace(case.task(), train=Stream(case.train().rows[comm.rank :: comm.size]))
    with pytest.raises(ValueError, match=f"--mode {mode.name} cannot train on a stream that yields other samples"):
        trained(case, mode, comm, task=task)


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_asynchronous_workers_count_the_epochs_of_a_stream(comm):
    recorder, case = Recorder(), plain(container="stream")
    samples = []
    recorder.at_step = lambda run: samples.append(run.progress.samples)
    result = trained(case, ParameterServerConfig(), comm, epochs=3, callbacks=[recorder])
    assert [each.number for each in result.history] == [1, 2, 3]
    assert comm.rank or samples[-2] < 3 * case.samples <= samples[-1]


def test_a_subclass_may_replace_the_averaging(comm):
    class Own(AveragingStrategy):
        def make_averaging(self):
            return Gossip(self.model, self.comm, every=1)

        def pooled(self, counts):
            return self.averaging.sum_with_next_partner(counts)

    case = plain()
    assert_as_plain_loop(trained(case, CustomConfig(Own), comm), case)
