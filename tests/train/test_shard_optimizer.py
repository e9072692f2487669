"""--shard optimizer takes the steps of a plain loop, and its checkpoints are those of an unsharded run."""

from dataclasses import replace

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from oracle import assert_same_model, generate, plain_loop  # noqa: E402
from pretended import on_nodes  # noqa: E402
from shard_tasks import Stop, awkward, check_resumed_algorithm, loaded, train  # noqa: E402

from hpcdl.train import Callback, Recipe  # noqa: E402
from hpcdl.train.config import ConfigError, PipelineConfig, SameResultConfig, SyncConfig  # noqa: E402

pytestmark = pytest.mark.ranks(2, 3)
SHARDED = SyncConfig(shard="optimizer")


@pytest.mark.parametrize("optimizer", ["sgd", "adam", "rmsprop", "adagrad", "lars", None])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
@pytest.mark.exhaustive(only=["rmsprop", "adagrad"])
def test_every_optimiser_steps_as_unsharded_with_unused_weights_buffers_and_a_schedule(comm, folder, optimizer):
    recipe = Recipe(epochs=2, optimizer=optimizer, schedule="cosine", warmup_steps=2, weight_decay=0.1)
    options = {"recipe": recipe, "batch_size": 8, "micro_batch": 4, "clip_norm": 0.5}
    expected = train(awkward(), comm, SyncConfig(), **options)
    train(awkward(), comm, SHARDED, output=folder, **options)
    assert_same_model(loaded(awkward().make(), folder), expected.model, 1e-7)


@pytest.mark.parametrize("options", [{"compress": "topk"}, {"overlap": "on"}], ids=str)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_options_of_the_all_reduce_are_honoured(comm, options):
    expected = train(awkward(torch.float32), comm, SyncConfig(**options), batch_size=8)
    result = train(awkward(torch.float32), comm, replace(SHARDED, **options), batch_size=8)
    assert_same_model(result.model, expected.model, 0)


@pytest.mark.parametrize(
    ("dtype", "precision"), [(torch.float32, "bf16"), (torch.float32, "fp16"), (torch.bfloat16, "fp32")], ids=str
)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="fp16-np3")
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
@pytest.mark.exhaustive
def test_a_resumed_run_keeps_its_algorithm_unless_another_is_asked_for(comm, folder):
    check_resumed_algorithm(comm, folder, SHARDED)


@pytest.mark.parametrize("optimizer", ["adam", "lars"])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_same_result_has_the_hash_of_one_unsharded_rank(comm, folder, optimizer):
    case = replace(generate(57, clip_norm=0.3), dtype=torch.float32)
    options, mode = case.options() | {"recipe": Recipe(epochs=2, optimizer=optimizer)}, SameResultConfig()
    alone = train(case.task(), MPI.COMM_SELF, mode, **options)
    options |= {"checkpoint": folder, "resume": True}
    train(case.task(), comm, replace(mode, shard="optimizer"), callbacks=[Stop(2)], **options)
    result = train(case.task(), comm, replace(mode, shard="optimizer"), **options)
    assert result.lines[-1] == alone.lines[-1]
    assert "sha256" in result.lines[-1]


@pytest.mark.thorough
@pytest.mark.exhaustive(only="np2")
def test_a_loss_that_is_not_finite_on_one_rank_fails_on_all(comm):
    task = awkward()
    task = replace(task, loss=lambda model, batch: model(batch[0]).mean() * (torch.nan if comm.rank == 1 else 1))
    with pytest.raises(AssertionError, match=r"diverged .* step 1 on rank 1"):
        train(task, comm, SHARDED, batch_size=8)


@pytest.mark.exhaustive(only="np2")
def test_an_optimiser_that_cannot_be_sharded_is_refused(comm):
    with pytest.raises(ValueError, match="--shard optimizer: LBFGS"):
        train(replace(awkward(), optimizer=lambda parameters: torch.optim.LBFGS(parameters)), comm, SHARDED)


class Watching(Callback):
    """Keeps the run's summary, and the parameters after each step."""

    def __init__(self):
        self.parameters = []

    def on_step(self, run, result):
        self.summary = run.strategy.summary
        self.parameters.append(torch.nn.utils.parameters_to_vector(run.model.parameters()).detach())


def apart(comm):
    return on_nodes(comm, "+".join("1" * comm.size))


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("seed", "options", "words"),
    [
        (12, {"bucket_cap_mb": 1e-4}, "overlap on, reduce-scatter"),
        pytest.param(11, {}, "overlap on, reduce-scatter", marks=pytest.mark.thorough),
        pytest.param(13, {"overlap": "on"}, "overlap on, reduce-scatter", marks=pytest.mark.thorough),
        pytest.param(14, {"overlap": "off"}, "optimiser, reduce-scatter", marks=pytest.mark.thorough),
    ],
    ids=["buckets", "auto", "on", "off"],
)
@pytest.mark.thorough
def test_between_nodes_it_overlaps_and_is_the_plain_loop(comm, seed, options, words):
    case, seen = generate(seed), Watching()
    with apart(comm) as nodes:
        result = train(case.task(), nodes, replace(SHARDED, **options), [seen], **case.options())
    expected = plain_loop(case)
    assert words in seen.summary
    assert_same_model(result.model, expected.model, case=case)
    assert result.history[-1].test_loss == pytest.approx(expected.metrics["test_loss"], rel=1e-9)


@pytest.mark.thorough
@pytest.mark.ranks(2)
@pytest.mark.parametrize(("compress", "precision"), [(None, "fp16"), ("topk", "fp32")], ids=str)
def test_between_nodes_callbacks_see_the_steps_of_the_run_without_overlap(comm, compress, precision):
    options, seen = {"batch_size": 8, "micro_batch": 2, "clip_norm": 0.5, "precision": precision}, []
    with apart(comm) as nodes:
        for overlap in "auto", "off":
            seen.append(Watching())
            mode = replace(SHARDED, overlap=overlap, compress=compress, algorithm="ring")
            train(awkward(torch.float32), nodes, mode, seen[-1:], **options)
    torch.testing.assert_close(seen[0].parameters, seen[1].parameters, rtol=1e-4, atol=1e-4)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("began", [{"bucket_cap_mb": 2e-4}, {"overlap": "off"}], ids=str)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="{'overlap': 'off'}")
def test_between_nodes_a_resumed_run_keeps_its_buckets_and_so_its_bits(comm, folder, began):
    mode, seen = replace(SHARDED, algorithm="ring"), Watching()
    options = {"batch_size": 8, "clip_norm": 0.1, "checkpoint": folder, "resume": True}
    with apart(comm) as nodes:
        whole = train(awkward(), nodes, replace(mode, **began), batch_size=8, clip_norm=0.1)
        train(awkward(), nodes, replace(mode, **began), [Stop(2)], **options)
        assert_same_model(train(awkward(), nodes, mode, [seen], **options).model, whole.model, 0)
    assert ("overlap on" in seen.summary) == ("overlap" not in began)


@pytest.mark.ranks(2)
def test_independent_reaches_the_optimiser(comm):
    seen = Watching()
    train(awkward(), comm, replace(SHARDED, independent="off"), [seen], recipe=Recipe(max_steps=1), batch_size=8)
    assert "optimiser whole on every rank" in seen.summary
    for kind in SyncConfig, SameResultConfig, PipelineConfig:
        with pytest.raises(ConfigError, match="--independent requires --shard optimizer"):
            kind(independent=True)
