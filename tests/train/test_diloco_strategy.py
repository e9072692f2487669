"""--mode diloco under `fit`. test_mode_strategies.py has what all modes share, test_sgd_diloco.py the equations."""

from dataclasses import replace

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from oracle import assert_same_model, generate, plain_loop  # noqa: E402
from torch import nn  # noqa: E402

from hpcdl.torch.checkpoint import CheckpointError  # noqa: E402
from hpcdl.train import Recipe, Run, Task, TrainConfig, fit  # noqa: E402
from hpcdl.train.config import ChunkedConfig, ConfigError, DiLoCoConfig, LocalConfig  # noqa: E402

pytestmark = pytest.mark.ranks(2, 3)

AS_LOCAL = {"fragments": 1, "delay": 0, "outer_lr": 1.0, "outer_momentum": 0.0}
COMPRESSED = DiLoCoConfig(every=3, delay=2, compress=ChunkedConfig(density=0.1))


def task():
    """It has dropout, batch norm, and a last batch that leaves a rank without samples."""
    x = torch.randn(25, 6, generator=torch.Generator().manual_seed(0))
    data = x, (x.sum(1) > 0).long()
    layers = (lambda: nn.Linear(6, 16), lambda: nn.BatchNorm1d(16), lambda: nn.Dropout(0.3), lambda: nn.Linear(16, 2))
    return Task("small", lambda: nn.Sequential(*(make() for make in layers)), data, data)


def config(mode, steps, **options):
    return TrainConfig(mode=mode, batch_size=11, recipe=Recipe(max_steps=steps), **options)


def assert_equal(ours, theirs):
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


@pytest.mark.parametrize("seed", [0, 1, 2])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_in_its_limits_it_is_local_sgd_and_the_plain_loop(comm, seed):
    case = generate(seed + 15 * comm.size, clip_norm=None)

    def trained(mode):
        return fit(case.task(), TrainConfig(**case.options(), mode=mode, recipe=Recipe(epochs=2)), comm).model

    assert_same_model(trained(DiLoCoConfig(every=3, **AS_LOCAL)), trained(LocalConfig(every=3)), case=case)
    assert_same_model(trained(DiLoCoConfig(every=1, **AS_LOCAL)), plain_loop(case).model, case=case)


@pytest.mark.parametrize("mode", [COMPRESSED, DiLoCoConfig(every=4, delay=4, mixing=0.5, wire_dtype="float16")])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="mode1-np3")
def test_resumes_evaluations_and_outputs_in_mid_exchange_change_no_bit(comm, folder, mode):
    from safetensors.torch import load_file

    whole = fit(task(), config(mode, 11), comm)
    assert whole.status == 0 and whole.history[0].ratio > 1
    for steps in (2, 7, 11):
        options = {"checkpoint": folder, "resume": True, "eval_every": 1, "output": folder / "model"}
        result = fit(task(), config(mode, steps, **options), comm)
        assert_equal(
            comm.allgather(result.model.state_dict()), [load_file(folder / "model/model.safetensors")] * comm.size
        )
    assert_equal(result.model.state_dict(), whole.model.state_dict())


@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_another_number_of_ranks_resumes_from_all_that_was_learnt_and_the_outer_state(comm, folder):
    first = Run(task(), config(COMPRESSED, 5, checkpoint=folder), comm)
    saved = first.fit().model.state_dict()
    alone = Run(task(), config(replace(COMPRESSED, delay=1), 9), MPI.COMM_SELF)
    alone.resume(folder)
    assert_equal(alone.model.state_dict(), saved)
    ours, theirs = (run.strategy.averaging.state_dict() for run in (alone, first))
    assert_equal([ours["outer"], ours["velocities"]], [theirs["outer"], theirs["velocities"]])
    assert ours["velocities"] and ours["steps"] == 5 and alone.fit().status == 0


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_a_resume_names_the_flags_that_it_needs(comm, folder):
    fit(task(), config(COMPRESSED, 2, checkpoint=folder), comm)
    for changes, remedy in (({"fragments": 1}, "pass --fragments 3"), ({"compress": None}, "pass --compress chunked")):
        with pytest.raises(CheckpointError, match=remedy):
            fit(task(), config(replace(COMPRESSED, **changes), 4, checkpoint=folder, resume=True), comm)


@pytest.mark.ranks(2)
def test_a_run_that_diverges_fails(comm):
    result = fit(task(), config(replace(COMPRESSED, outer_lr=1e38), 9), comm, check=False)
    assert result.status == 1 and "diverged" in result.problem


@pytest.mark.ranks(2)
@pytest.mark.parametrize("name", ["fragments", "delay"])
@pytest.mark.thorough(but="fragments")
def test_options_beyond_the_interval_are_refused(comm, name):
    with pytest.raises(ConfigError, match=rf"--{name} must be at most --every \(4\), got 5"):
        DiLoCoConfig(every=4, **{name: 5})
