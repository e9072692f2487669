"""A synchronous step is the step of a plain one-process loop on the global batch, whatever the task and the ranks."""

from dataclasses import replace

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from oracle import CHANGING, Case, assert_same_model, generate, plain_loop  # noqa: E402

from hpcdl.train.config import SameResultConfig, SyncConfig, TrainConfig  # noqa: E402
from hpcdl.train.config.recipe import Recipe  # noqa: E402
from hpcdl.train.loop import fit  # noqa: E402

pytestmark = pytest.mark.ranks(2, 3)
SEEDS = [seed if seed < 15 and seed % 2 else pytest.param(seed, marks=pytest.mark.thorough) for seed in range(30)]
FIXED_POINT = 2e-5
"""Exact sums round each gradient to about 38 bits."""


def trained(case, comm, mode, steps=None, **options):
    config = TrainConfig(recipe=Recipe(epochs=2, max_steps=steps), mode=mode, device="cpu", **case.options(), **options)
    result = fit(case.task(), config, comm, check=False)
    assert result.status == 0 or steps, result.problem
    return result


def resumed(case, comm, mode, folder, steps):
    """Begun by one rank, and finished by all."""
    if comm.rank == 0:
        trained(case, MPI.COMM_SELF, mode, steps, checkpoint=folder)
    comm.Barrier()
    return trained(case, comm, mode, checkpoint=folder, resume=True)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["0-np3", "1-np3"])
def test_synchronous_training_is_the_plain_loop_also_after_a_resume_on_other_ranks(comm, folder, seed):
    case = generate(seed)
    expected, mode = plain_loop(case), SyncConfig(overlap=bool(seed % 2), bucket_cap_mb=2e-4)
    result = (
        resumed(case, comm, mode, folder, 1 + seed % (expected.steps - 1)) if seed % 3 else trained(case, comm, mode)
    )
    assert_same_model(result.model, expected.model, case=case)
    assert [epoch.loss for epoch in result.history] == pytest.approx(expected.losses, rel=1e-9)
    assert result.history[-1].test_loss == pytest.approx(expected.metrics["test_loss"], rel=1e-9)


@pytest.mark.parametrize("way", ["momentum", "adam", "decay", "sharded", "tied"])
@pytest.mark.ranks(2)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="adam-np2")
def test_a_sparse_embedding_is_clipped_and_updated_as_a_dense_one(comm, folder, way):
    class Dense(Case):
        def optimizer(self, parameters):
            if way in ("adam", "sharded"):
                return torch.optim.Adam(parameters, lr=0.01)
            return torch.optim.SGD(parameters, lr=0.1, momentum=0.5, nesterov=True, weight_decay=0.1 * (way == "decay"))

    class Sparse(Dense):
        def model(self):
            model = super().model()
            model[0].sparse = True
            return model

    fields = vars(generate(0, tied=way == "tied", frozen=False, clip_norm=0.3, batch_size=5, micro_batch=2))
    mode = SyncConfig(shard="optimizer") if way == "sharded" else SyncConfig()
    assert_same_model(resumed(Sparse(**fields), comm, mode, folder, 2).model, plain_loop(Dense(**fields)).model)


@pytest.mark.parametrize("container", CHANGING)
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["wrapped-np2", "growing loader-np2"])
def test_data_that_changes_between_epochs_gives_the_plain_loop_also_after_a_resume(comm, folder, container):
    case = generate(CHANGING.index(container), container=container, batch_size=5, micro_batch=None)
    expected = plain_loop(case)
    result = resumed(case, comm, SyncConfig(), folder, expected.steps - 2)
    assert_same_model(result.model, expected.model, case=case)


@pytest.mark.parametrize(
    "seed", [*range(57, 59), *(pytest.param(seed, marks=pytest.mark.thorough) for seed in range(59, 65))]
)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="57-np3")
def test_same_result_is_the_plain_loop_and_one_ranks_bits_also_after_a_resume(comm, folder, seed):
    case = replace(generate(seed), dtype=torch.float32)
    expected, mode = plain_loop(case), SameResultConfig()
    result, alone = (
        resumed(case, comm, mode, folder, 1 + seed % (expected.steps - 1)),
        trained(case, MPI.COMM_SELF, mode),
    )
    assert_same_model(result.model, expected.model, FIXED_POINT, case)
    assert_same_model(result.model, alone.model, 0, case)
    assert result.history[-1].test_loss == alone.history[-1].test_loss
