"""--shard optimizer takes the steps of a plain loop, and its checkpoints are those of an unsharded run."""

from dataclasses import replace

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from oracle import assert_same_model, generate, plain_loop  # noqa: E402
from shard_tasks import Stop, awkward, check_resumed_algorithm, first_step, loaded, train  # noqa: E402

from hpcdl.train import Recipe  # noqa: E402
from hpcdl.train.config import SameResultConfig, SyncConfig  # noqa: E402

pytestmark = pytest.mark.ranks(2, 3)
SHARDED = SyncConfig(shard="optimizer")


@pytest.mark.parametrize("seeds", [range(11, 15), pytest.param(range(15, 30), marks=pytest.mark.thorough)], ids=str)
@pytest.mark.thorough
def test_it_is_the_plain_loop_also_when_resumed_on_other_ranks_with_or_without_sharding(comm, folder, seeds):
    for seed in seeds:
        case = generate(seed)
        expected, options = plain_loop(case), case.options() | {"checkpoint": folder / str(seed), "resume": True}
        first_step(case, comm, SHARDED, **options)
        if comm.rank == 0:
            train(case.task(), MPI.COMM_SELF, SyncConfig(), recipe=Recipe(epochs=2, max_steps=2), **options)
        comm.Barrier()
        result = train(case.task(), comm, replace(SHARDED, algorithm="ring" if seed % 2 else None), **options)
        assert_same_model(result.model, expected.model, case=case)
        assert [each.loss for each in result.history] == pytest.approx(expected.losses, rel=1e-9)
        assert result.history[-1].test_loss == pytest.approx(expected.metrics["test_loss"], rel=1e-9)


@pytest.mark.parametrize("optimizer", ["sgd", "adam", "rmsprop", "adagrad", "lars", None])
def test_every_optimiser_steps_as_unsharded_with_unused_weights_buffers_and_a_schedule(comm, folder, optimizer):
    recipe = Recipe(epochs=2, optimizer=optimizer, schedule="cosine", warmup_steps=2, weight_decay=0.1)
    options = {"recipe": recipe, "batch_size": 8, "micro_batch": 4, "clip_norm": 0.5}
    expected = train(awkward(), comm, SyncConfig(), **options)
    train(awkward(), comm, SHARDED, output=folder, **options)
    assert_same_model(loaded(awkward().make(), folder), expected.model, 1e-7)


@pytest.mark.parametrize("options", [{"compress": "topk"}, {"overlap": "on"}], ids=str)
def test_options_of_the_all_reduce_are_honoured(comm, options):
    expected = train(awkward(torch.float32), comm, SyncConfig(**options), batch_size=8)
    result = train(awkward(torch.float32), comm, replace(SHARDED, **options), batch_size=8)
    assert_same_model(result.model, expected.model, 0)


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("dtype", "precision"), [(torch.float32, "bf16"), (torch.float32, "fp16"), (torch.bfloat16, "fp32")], ids=str
)
def test_16_bit_runs_follow_the_unsharded_one_and_resume_to_the_same_bits(comm, folder, dtype, precision):
    task, options = awkward(dtype), {"recipe": Recipe(epochs=3, optimizer="sgd"), "batch_size": 8}
    options |= {"precision": precision, "clip_norm": 1.0}
    whole = train(task, comm, SHARDED, **options)
    assert whole.history[-1].loss == pytest.approx(train(task, comm, SyncConfig(), **options).history[-1].loss, rel=0.1)
    options |= {"checkpoint": folder, "resume": True}
    train(task, comm, SHARDED, callbacks=[Stop(4)], **options)
    assert_same_model(train(task, comm, SHARDED, **options).model, whole.model, 0)
    train(task, comm, SyncConfig(), **options | {"recipe": Recipe(epochs=4, optimizer="sgd")})


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_a_resumed_run_keeps_its_algorithm_unless_another_is_asked_for(comm, folder):
    check_resumed_algorithm(comm, folder, SHARDED)


@pytest.mark.parametrize("optimizer", ["adam", "lars"])
def test_same_result_has_the_hash_of_one_unsharded_rank(comm, folder, optimizer):
    case = replace(generate(57, clip_norm=0.3), dtype=torch.float32)
    options, mode = case.options() | {"recipe": Recipe(epochs=2, optimizer=optimizer)}, SameResultConfig()
    alone = train(case.task(), MPI.COMM_SELF, mode, **options)
    options |= {"checkpoint": folder, "resume": True}
    train(case.task(), comm, replace(mode, shard="optimizer"), callbacks=[Stop(2)], **options)
    result = train(case.task(), comm, replace(mode, shard="optimizer"), **options)
    assert result.lines[-1] == alone.lines[-1]
    assert "sha256" in result.lines[-1]


def test_a_loss_that_is_not_finite_on_one_rank_fails_on_all(comm):
    task = awkward()
    task = replace(task, loss=lambda model, batch: model(batch[0]).sum() * (torch.nan if comm.rank == 1 else 1))
    with pytest.raises(AssertionError, match=r"diverged .* step 1 on rank 1"):
        train(task, comm, SHARDED, batch_size=8)


def test_an_optimiser_that_cannot_be_sharded_is_refused(comm):
    with pytest.raises(ValueError, match="--shard optimizer: LBFGS"):
        train(replace(awkward(), optimizer=lambda parameters: torch.optim.LBFGS(parameters)), comm, SHARDED)
