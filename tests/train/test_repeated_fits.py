"""`fit` leaves the script's random numbers alone; a further round draws new ones, and a repeated run the same."""

import random
import zlib
from copy import deepcopy
from dataclasses import replace
from functools import partial
from itertools import count

import numpy as np
import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from training import flat  # noqa: E402

from hpcdl.torch.checkpoint import CheckpointError  # noqa: E402
from hpcdl.torch.random_states import generator_states  # noqa: E402
from hpcdl.train import Callback, Run, Synchronous, Task, fit  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402

pytestmark = pytest.mark.ranks(2)

X = torch.randn(24, 4, generator=torch.Generator().manual_seed(0))
TASK = Task("rows", lambda: nn.Linear(4, 4), (X, X.argmax(1)), epochs=1)


def config(**options):
    return from_options({"batch_size": 8, "device": "cpu", "optimizer": "sgd", "lr": 0.1, **options})


def draws():
    return [torch.rand(()).item(), np.random.random(), random.random()]


def seed_script(seed):
    for seed_generator in (torch.manual_seed, np.random.seed, random.seed):
        seed_generator(seed)


class Drawing(Callback):
    """Records what each step draws, and the order of each run's samples."""

    def __init__(self):
        self.drawn, self.orders = [], []

    def on_start(self, run):
        self.orders.append(str(run.task.train.order(run.batches.loading.seed, 0)))

    def on_step(self, run, result):
        self.drawn.append(draws())


def fit_and_fail(comm, failing_call):
    calls = count()

    def loss(model, batch):
        assert next(calls) < failing_call or not model.training
        return TASK.loss(model, batch)

    make = TASK.make if failing_call else lambda: TASK.make().requires_grad_(False)
    with pytest.raises(AssertionError if failing_call else ValueError):
        fit(replace(TASK, make=make, loss=loss), config(), MPI.COMM_SELF)


TRAININGS = {
    "all": lambda comm: fit(TASK, config(), comm, callbacks=[Drawing()]),
    "uneven": lambda comm: [fit(TASK, config(seed=seed), MPI.COMM_SELF) for seed in range(2 * comm.rank)],
    "servers": lambda comm: fit(TASK, config(mode="parameter-server"), comm),
    "built first": lambda comm: [run.fit() for run in [Synchronous(TASK, comm), Synchronous(TASK, comm)]],
    "iterated": lambda comm: next(Synchronous(TASK, comm, callbacks=[Drawing()]).train()),
    "refused": partial(fit_and_fail, failing_call=0),
    "raised": partial(fit_and_fail, failing_call=2),
}


@pytest.mark.thorough
@pytest.mark.parametrize("training", TRAININGS)
def test_the_script_draws_as_if_it_had_not_trained(comm, training):
    seed_script(3)
    expected = draws()
    seed_script(3)
    TRAININGS[training](comm)
    assert draws() == expected


@pytest.mark.thorough
@pytest.mark.parametrize("seeds", [(0, 0, 0), (0, 1, 2), (1, 0, 1)], ids=str)
@pytest.mark.parametrize("passed", ["itself", "between draws", "copies", "by the task"])
def test_rounds_draw_new_numbers_and_the_first_those_of_a_plain_loop(comm, passed, seeds):
    network, drawing = nn.Linear(4, 4), Drawing()
    script_seed = zlib.crc32(f"{passed} {seeds}".encode())  # with another test's, this would continue its series
    seed_script(script_seed)
    plain = draws()
    seed_script(script_seed)
    for seed in seeds:
        model = {"copies": deepcopy(network), "by the task": None}.get(passed, network)
        task = replace(TASK, make=lambda: network)
        trained = fit(task, config(seed=seed, max_steps=2), comm, model=model, callbacks=[drawing]).model
        network.load_state_dict(trained.state_dict())
        if passed == "between draws":
            draws()
    assert comm.rank or drawing.drawn[0][1:] == plain[1:]
    assert comm.rank or passed == "by the task" or drawing.drawn[0] == plain
    for of_generator in zip(*comm.allreduce(drawing.drawn), strict=True):
        assert len({*of_generator}) == len(seeds) * 2 * comm.size
    assert len({*drawing.orders}) == len(seeds) and comm.allgather(drawing.orders) == [drawing.orders] * comm.size


@pytest.mark.thorough
@pytest.mark.parametrize("has_model", [False, True])
def test_the_same_seed_and_weights_repeat_a_run_and_another_seed_does_not(comm, has_model):
    network, runs = nn.Linear(4, 4), []
    for seed in (0, 1, 0):
        runs.append(Drawing())
        fit(TASK, config(seed=seed), comm, model=deepcopy(network) if has_model else None, callbacks=runs[-1:])
    first, other, again = (np.array(run.drawn) for run in runs)
    assert (first == again).all() and (first != other).all()


@pytest.mark.parametrize("seed", [4, 5], ids=["again", "anew"])
def test_seeding_between_building_and_fitting_reaches_the_run(comm, seed):
    seed_script(seed)
    plain = draws()
    seed_script(4)
    draws()
    drawing = Drawing()
    run = Run(TASK, config(), comm, callbacks=[drawing])
    seed_script(seed)
    run.fit()
    first, other = comm.allgather(drawing.drawn[0])
    assert first == plain and not {*first} & {*other} and draws() == plain


@pytest.mark.thorough
def test_drawing_between_building_and_fitting_leaves_torch_to_the_seed(comm):
    drawing = Drawing()
    for count_drawn in (0, 1):
        seed_script(6 + count_drawn)
        run = Run(TASK, config(max_steps=1), comm, callbacks=[drawing])
        torch.rand(count_drawn)
        run.fit()
    assert drawing.drawn[0][0] == drawing.drawn[1][0]


@pytest.mark.thorough
def test_the_parts_of_a_split_layer_draw_alike_whatever_the_script_has_seeded(comm):
    seed_script(comm.rank)
    drawing = Drawing()
    network = nn.Sequential(nn.Linear(4, 4), nn.Dropout(), nn.Linear(4, 4))
    fit(TASK, config(mode="pipeline", stages=1, split=2), comm, model=network, callbacks=[drawing])
    assert comm.allgather(drawing.drawn) == [drawing.drawn] * comm.size


@pytest.mark.thorough
def test_gpus_that_start_after_a_run_get_the_scripts_seed(comm, monkeypatch):
    seeds = []
    monkeypatch.setattr(torch.cuda, "default_generators", ())
    monkeypatch.setattr(torch.cuda, "manual_seed_all", seeds.append)
    seed_script(8)
    fit(TASK, config(max_steps=1), comm)
    assert seeds[-1] == 8


@pytest.mark.thorough
@pytest.mark.parametrize("by", ["option", "method"])
def test_a_resumed_round_is_the_uninterrupted_one(comm, folder, by):
    network = nn.Sequential(nn.Linear(4, 4), nn.Dropout())
    fit(TASK, config(), comm, model=network)
    fit(TASK, config(epochs=2, checkpoint=folder), comm, model=network)
    expected = flat(network).clone()
    saved = folder / "checkpoint-000001"
    if by == "option":
        fit(TASK, config(epochs=2, checkpoint=saved, resume=True), comm, model=network)
    else:
        run = Run(TASK, config(epochs=2), comm, model=network)
        run.resume(saved)
        run.fit()
    assert torch.equal(flat(network), expected)


@pytest.mark.thorough
def test_a_resume_of_a_passed_model_refuses_the_seed_of_another_run(comm, folder):
    fit(TASK, config(seed=1, checkpoint=folder), comm, model=nn.Linear(4, 4))
    with pytest.raises(CheckpointError, match="seed 1"):
        Run(TASK, config(seed=2, epochs=2, checkpoint=folder, resume=True), comm, model=nn.Linear(4, 4))


@pytest.mark.thorough
def test_a_run_that_goes_on_after_fit_keeps_each_ranks_dropout(comm, folder):
    seed_script(0)
    task = replace(TASK, make=lambda: nn.Sequential(nn.Linear(4, 4), nn.Dropout()))
    unbroken = fit(task, config(epochs=2), comm).model.state_dict()
    run = Run(task, config(), comm)
    run.fit()
    draws()
    script_states = generator_states()
    run.save(folder)
    assert generator_states() == script_states
    run.progress.epochs = 2
    continued = run.fit().model
    assert comm.allgather(generator_states()) == [generator_states()] * comm.size
    resumed = fit(task, config(epochs=2, checkpoint=str(folder), resume=True), comm).model
    for trained in (continued, resumed):
        torch.testing.assert_close(trained.state_dict(), unbroken, rtol=0, atol=0)
