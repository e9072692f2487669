"""The replicas of a pipeline's stages: --bucket-cap-mb, --overlap and --shard optimizer, by their results."""

import copy
from dataclasses import replace

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")
load_file = pytest.importorskip("safetensors.torch", reason="safetensors is not installed").load_file

from oracle import assert_same_model, generate, plain_loop  # noqa: E402
from torch import nn  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

from hpcdl.torch.pipeline.stages import Pipeline, local_part, mesh_of  # noqa: E402
from hpcdl.train import Recipe, Task, fit  # noqa: E402
from hpcdl.train.callbacks import Callback  # noqa: E402
from hpcdl.train.config import DGCConfig, PipelineConfig, TopKConfig, TrainConfig  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.filterwarnings("ignore"), pytest.mark.usefixtures("world")]

TINY_MB = 300 / 2**20


def trained(task, comm, folder, mode, callbacks=(), **options):
    """Return the model that --output has."""
    config = TrainConfig(mode=mode, output=folder / "output", **{"recipe": Recipe(epochs=2), **options})
    result = fit(task, config, comm, callbacks=callbacks)
    assert result.status == 0, result.problem
    model = task.make()
    model.load_state_dict(load_file(folder / "output" / "model.safetensors"))
    return model


def small():
    x = torch.randn(32, 24, generator=torch.Generator().manual_seed(0))

    def make():
        return nn.Sequential(nn.Linear(24, 32), nn.Tanh(), nn.Linear(32, 32), nn.Tanh(), nn.Linear(32, 2))

    return Task("small", make, (x, (x[:, :4].sum(1) > 0).long()), None)


@pytest.mark.thorough
@pytest.mark.ranks(4)
@pytest.mark.parametrize(
    ("seed", "mode"),
    [
        (0, PipelineConfig(bucket_cap_mb=TINY_MB, overlap="on")),
        (1, PipelineConfig(stages=1, split=2, bucket_cap_mb=TINY_MB, overlap="on")),
        (2, PipelineConfig(pipeline_schedule="gpipe", bucket_cap_mb=TINY_MB, overlap="off", shard="optimizer")),
        (3, PipelineConfig(bucket_cap_mb=TINY_MB, overlap="on", shard="optimizer", compress=TopKConfig(density=1.0))),
        (4, PipelineConfig(stages=1, split=2, shard="optimizer")),
    ],
)
@pytest.mark.exhaustive(but="0-mode0")
def test_they_train_as_a_plain_loop(comm, folder, seed, mode):
    """The last batch leaves a replica idle."""
    case = generate(seed, batches="pair", samples=17, batch_size=8, micro_batch=2, drop_last=False, tied=seed != 1)
    case = replace(case, clip_norm=0.3)
    assert_same_model(trained(case.task(), comm, folder, mode, **case.options()), plain_loop(case).model, case=case)


@pytest.mark.parametrize(
    ("cap_mb", "overlap", "during", "after"),
    [(25.0, True, [], [864]), (1200 / 2**20, True, [288, 288], [288]), (1200 / 2**20, False, [], [288] * 3)],
)
@pytest.mark.thorough(but="25.0")
def test_buckets_have_their_size_and_start_during_the_last_backward_pass(monkeypatch, cap_mb, overlap, during, after):
    model, events, all_reduce = nn.Sequential(*(nn.Linear(17, 16) for _ in range(3))), [], torch.distributed.all_reduce
    for layer in model:
        layer.register_forward_pre_hook(lambda _, given: nn.functional.pad(given[0], (0, 1)))
    model[0].weight.register_hook(lambda _: events.append("first layer"))

    def noted(tensor, *arguments, **options):
        events.extend([tensor.numel()] * tensor.is_floating_point())
        return all_reduce(tensor, *arguments, **options)

    options = {"micro_batches": 2, "bucket_cap_mb": cap_mb, "overlap": overlap}
    pipeline = Pipeline(model, mesh_of(1), loss=lambda output, _: output.sum(), **options)
    monkeypatch.setattr(torch.distributed, "all_reduce", noted)
    pipeline.step(torch.ones(4, 16), torch.ones(4))
    assert events == ["first layer", *during, "first layer", *after]


def test_a_second_momentum_beside_dgcs_is_refused(comm):
    model = nn.Sequential(nn.Linear(16, 16))
    pipeline = Pipeline(model, mesh_of(1), loss=lambda output, _: output.sum(), micro_batches=1, compress="dgc")
    pipeline.step(torch.ones(4, 16), torch.ones(4))
    with pytest.raises(ValueError, match=r"second time.*DGC\(momentum=0\)"):
        torch.optim.SGD(model.parameters(), 0.1, momentum=0.9).step()
    torch.optim.SGD(model.parameters(), 0.1).step()


class Awkward(nn.Module):
    """A sparse gradient, one that arrives twice, one that only some samples give, and one that none does."""

    def __init__(self):
        super().__init__()
        self.never, self.rare = nn.Linear(4, 4), nn.Linear(4, 4)
        self.table, self.twice = nn.Embedding(9, 4, sparse=True), nn.Linear(4, 4)

    def forward(self, tokens):
        x = self.rare(self.table(tokens)) if tokens[0] == 0 else self.table(tokens)
        return checkpoint(self.twice, checkpoint(self.twice, x, use_reentrant=True), use_reentrant=True)


@pytest.mark.parametrize("compress", [None, TopKConfig(density=1.0)])
@pytest.mark.thorough(but="None")
def test_overlap_sums_sparse_late_and_missing_gradients(comm, compress):
    torch.manual_seed(0)
    model, tokens = nn.Sequential(Awkward()).double(), torch.arange(8)
    whole = copy.deepcopy(model)
    sum(whole(each).square().sum() for each in tokens.chunk(4)).backward()
    options = {"bucket_cap_mb": 1e-6, "overlap": True, "compress": compress and compress.make(seed=0)}
    pipeline = Pipeline(model, mesh_of(1), loss=lambda output, _: output.square().sum(), micro_batches=2, **options)
    pipeline.step(mine := tokens.chunk(2)[comm.rank], mine)
    for ours, theirs in zip(model.parameters(), whole.parameters(), strict=True):
        assert (ours.grad is None) == (theirs.grad is None)
        if ours.grad is not None:
            assert ours.grad.is_sparse == theirs.grad.is_sparse
            torch.testing.assert_close(ours.grad.to_dense(), theirs.grad.to_dense(), rtol=1e-12, atol=1e-12)


@pytest.mark.exhaustive
@pytest.mark.ranks(4)
def test_a_run_resumes_on_other_stages_with_and_without_sharding(comm, folder):
    case = generate(1, batches="pair", container="collator", batch_size=8, micro_batch=1, tied=True, drop_last=False)
    options = case.options() | {"checkpoint": folder / "saved", "resume": True}
    layouts = [(2, "optimizer"), (1, "optimizer"), (4, None), (2, "optimizer")]
    for steps, (stages, shard) in zip((1, 2, 3, None), layouts, strict=True):
        mode, recipe = PipelineConfig(stages=stages, shard=shard), Recipe(epochs=2, max_steps=steps)
        model = trained(case.task(), comm, folder, mode, recipe=recipe, **options)
    assert_same_model(model, plain_loop(case).model)


@pytest.mark.ranks(4)
@pytest.mark.parametrize(
    ("optimizer", "precision", "compress"), [("adagrad", "fp16", None), ("lars", "fp32", DGCConfig(density=0.1))]
)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="adagrad-fp16-None")
def test_sharding_halves_the_state_and_changes_no_bit_also_after_a_resume(comm, folder, optimizer, precision, compress):
    class Count(Callback):
        def on_end(self, run, result):
            states = run.learner.optimizer.state.values()
            mine = sum(each.numel() for state in states for each in state.values() if each.ndim and not each.is_meta)
            held.append(comm.allreduce(mine))

    mode, held = PipelineConfig(compress=compress, bucket_cap_mb=0.001, overlap="on"), []
    recipe = Recipe(epochs=2, optimizer=optimizer, weight_decay=0.01)
    options = {"precision": precision, "batch_size": 16, "clip_norm": 0.1, "callbacks": [Count()]}
    expected = trained(small(), comm, folder, mode, recipe=recipe, **options)
    mode, options = replace(mode, shard="optimizer"), options | {"checkpoint": folder / "saved", "resume": True}
    trained(small(), comm, folder, mode, recipe=replace(recipe, max_steps=3), **options)
    assert_same_model(trained(small(), comm, folder, mode, recipe=recipe, **options), expected, 0)
    assert held[0] == 2 * held[1] == 2 * held[2] > 0


@pytest.mark.thorough
def test_an_optimiser_that_cannot_be_sharded_is_refused_on_all_ranks(comm, folder):
    with pytest.raises(ValueError, match="--shard optimizer: LBFGS"):
        trained(replace(small(), optimizer=torch.optim.LBFGS), comm, folder, PipelineConfig(shard="optimizer"))


X = torch.randn(16, 5, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
Y = (X.sum(1) > 0).long()


def uneven(optimizer, dtype=torch.float64):
    """Split in two, it has tensors of each placement, and its replicas' shards meet inside a row of split columns."""

    def make():
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(0)
            pair = nn.Linear(5, 44), nn.Tanh(), nn.Linear(44, 37)
            model = nn.Sequential(*pair, nn.LayerNorm(37), nn.Linear(37, 4), nn.Tanh(), nn.Linear(4, 2))
        model[4].weight.requires_grad_(False)
        return model.to(dtype)

    return Task("uneven", make, (X.to(dtype), Y), None, optimizer=optimizer)


@pytest.mark.ranks(4)
@pytest.mark.exhaustive
def test_sharded_split_layers_resume_in_any_layout_to_the_result_of_a_plain_loop(comm, folder):
    task = uneven(lambda parameters: torch.optim.AdamW(parameters, lr=0.01))
    layouts = [(1, 2, True), (1, 2, True), (2, 1, False), (2, 2, True), (1, 2, False), (1, 2, True), (2, 1, True)]
    layouts += [(1, 2, True)]
    options = {"batch_size": 16, "clip_norm": 0.1, "checkpoint": folder / "saved", "resume": True}
    expected = task.make()
    optimizer = task.optimizer(expected.parameters())
    for steps, (stages, split, shards) in enumerate(layouts, 1):
        mode = PipelineConfig(stages=stages, split=split, shard="optimizer" if shards else None)
        model = trained(task, comm, folder, mode, recipe=Recipe(epochs=len(layouts), max_steps=steps), **options)
        optimizer.zero_grad()
        nn.functional.cross_entropy(expected(X), Y).backward()
        assert nn.utils.clip_grad_norm_(expected.parameters(), 0.1) > 0.1
        optimizer.step()
        assert_same_model(model, expected, case=(steps, mode))


@pytest.mark.exhaustive
@pytest.mark.ranks(4)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_sharding_split_layers_halves_the_state_and_a_resume_changes_no_bit(comm, folder, dtype):
    """16-bit parameters get master weights, so only the others have the bits of the unsharded run."""

    class Count(Callback):
        def on_end(self, run, result):
            held.append(
                comm.allreduce(sum(local_part(each["sum"]).numel() for each in run.learner.optimizer.state.values()))
            )

    task = uneven(lambda parameters: torch.optim.Adagrad([each for each in parameters if each.requires_grad]), dtype)
    mode, held, is_wide = PipelineConfig(stages=1, split=2, shard="optimizer"), [], dtype == torch.float32
    options = {"precision": "fp16" if is_wide else "fp32", "batch_size": 8, "clip_norm": 0.1, "callbacks": [Count()]}
    expected = trained(task, comm, folder, replace(mode, shard=None) if is_wide else mode, **options)
    assert not expected[2].weight.equal(task.make()[2].weight)
    options |= {"checkpoint": folder / "saved", "resume": True}
    trained(task, comm, folder, mode, recipe=Recipe(epochs=2, max_steps=3), **options)
    assert_same_model(trained(task, comm, folder, mode, **options), expected, 0)
    assert held[0] / (1 + is_wide) == held[1] == held[2] > 0


@pytest.mark.thorough
def test_an_optimiser_of_whole_tensors_is_refused_for_sharded_split_layers(comm, folder):
    mode = PipelineConfig(stages=1, split=2, shard="optimizer")
    with pytest.raises(ValueError, match="--shard optimizer: LARS may need whole tensors, which --split divides"):
        trained(small(), comm, folder, mode, recipe=Recipe(optimizer="lars"))
