"""DGC with LARS and the other optimisers, mixed precision and a named schedule, against plain one-process loops."""

from copy import deepcopy
from dataclasses import replace

import pytest
from pretended import on_nodes

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")

import oracle  # noqa: E402
from oracle import assert_same_model, epoch_of, generate  # noqa: E402
from shard_tasks import Stop  # noqa: E402
from training import same  # noqa: E402

from hpcdl.compress import DGC, Compression, SignSGD, TopK  # noqa: E402
from hpcdl.torch import LARS, DistributedDataParallel  # noqa: E402
from hpcdl.torch.optim.fast_import import light  # noqa: E402
from hpcdl.torch.optim.scaler import GradScaler  # noqa: E402
from hpcdl.train.config import SameResultConfig, SyncConfig, TrainConfig  # noqa: E402
from hpcdl.train.config.compression import DGCConfig, SignSGDConfig  # noqa: E402
from hpcdl.train.config.recipe import Recipe  # noqa: E402
from hpcdl.train.loop import Run, fit  # noqa: E402

pytestmark = pytest.mark.ranks(2, 3)
CASE = generate(0, batches="pair", container="tensors", samples=24, batch_size=8, micro_batch=None, clip_norm=None)
CASE = replace(CASE, padded=False, tied=False, frozen=False, drop_last=False)
SINGLE = replace(CASE, dtype=torch.float32)
LARGE = {"optimizer": "lars", "lr": 5.0, "base_batch": 4, "weight_decay": 0.01, "warmup_steps": 3, "schedule": "cosine"}
ALMOST = 0.999
"""A density at which everything is sent, but by way of each rank's momentum."""


def config(mode, recipe, case=CASE, **options):
    return TrainConfig(recipe=Recipe(epochs=3, **recipe), mode=mode, device="cpu", **case.options() | options)


def trained(comm, mode, recipe, case=CASE, **options):
    result = fit(case.task(), config(mode, recipe, case, **options), comm)
    assert result.status == 0, result.problem
    return result.model


def dgc(density, algorithm="binary_blocks", nesterov=False, **options):
    method = DGCConfig(density=density, warmup_epochs=1, nesterov=nesterov)
    return SyncConfig(compress=method, algorithm=algorithm, **options)


def lars_step(model, velocities, lr, decay, nesterov=False):
    """You et al. 2017, algorithm 1; vectors get plain momentum at a hundredth of the rate."""
    with torch.no_grad():
        for name, w in model.named_parameters():
            step = lr / 100 * w.grad
            if w.ndim > 1:
                step = lr * 0.001 * w.norm() / (w.grad.norm() + decay * w.norm() + 1e-8) * (w.grad + decay * w)
            velocities[name] = 0.9 * velocities.get(name, 0) + step
            w -= step + 0.9 * velocities[name] if nesterov else velocities[name]


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"exchange": "by_node", "bucket_cap_mb": 2e-4},
        {"shard": "optimizer"},
        {"nesterov": True},
        {"nesterov": True, "shard": "optimizer"},
    ],
    ids=str,
)
@pytest.mark.parametrize("density", [1.0, ALMOST])
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["np2", "0.999"])
def test_when_everything_is_sent_it_is_dense_lars(comm, density, options):
    class Narrow(type(CASE)):
        def model(self):
            model = super().model()
            for layer in (model[0], model[-1]):  # longer than a sketch
                layer.weight.requires_grad_(density == 1)
            return model

    case, rates = Narrow(**vars(CASE)), []
    with on_nodes(comm, "+".join("1" * comm.size)) as among:
        run = Run(case.task(), config(dgc(density, **options), LARGE), among)
        step = run.strategy.step
        run.strategy.step = lambda batch: (rates.append(run.learner.lr), step(batch))[1]
        result = run.fit()
    assert rates[0] == pytest.approx(5.0) and max(rates) > 1.3 * rates[0] and rates[-1] < 1 and len(rates) == 9

    model, velocities = case.model(), {}
    trainable = torch.nn.ParameterList([each for each in model.parameters() if each.requires_grad])
    for lr, batch in zip(rates, (each for n in range(3) for each in epoch_of(case, None, n)), strict=True):
        model.zero_grad()
        case.mean_loss(model, batch)[0].backward()
        lars_step(trainable, velocities, lr, 0.01, "nesterov" in options)
    assert_same_model(result.model, model)


def own_loop(comm, method, optimizer_of, scaler=None, shape=(40, 50)):
    torch.manual_seed(0)
    model = torch.nn.Linear(*shape)
    optimizer = optimizer_of(model.parameters())
    ddp = DistributedDataParallel(model, comm, algorithm="binary_blocks", scaler=scaler)
    Compression(ddp, method, optimizer=optimizer)
    return ddp, optimizer


def loss(model, rank, step):
    x = torch.randn(8, 40, generator=torch.Generator().manual_seed(100 * step + rank))
    return (model(x) - 1).square().mean()


@pytest.mark.exhaustive(only="np2")
def test_a_sparse_step_and_what_waits_add_up_to_the_step_of_dense_lars(comm):
    """The sketch of 64 bins gives the norm to within 9 %, or 27 % at three standard deviations."""
    method = DGC(0.05, warmup_epochs=0)
    ddp, optimizer = own_loop(comm, method, lambda each: light(LARS)(each, 10.0))
    before, dense = deepcopy(ddp.module), deepcopy(ddp.module)
    (sum(loss(dense, rank, 0) for rank in range(comm.size)) / comm.size).backward()
    lars_step(dense, {}, 10.0, 0.0)
    loss(ddp, comm.rank, 0).backward()
    optimizer.step()
    sent, wanted = (before.weight - ddp.module.weight).detach(), (before.weight - dense.weight).detach()
    whole = sent + torch.from_numpy(comm.allreduce(method.unsent.kept["weight"].numpy()))
    assert 80 <= sent.count_nonzero() <= 100 * comm.size and same(comm, sent)
    assert whole.norm() / wanted.norm() == pytest.approx(1, abs=0.27)
    torch.testing.assert_close(whole / whole.norm(), wanted / wanted.norm(), rtol=0, atol=1e-5)
    torch.testing.assert_close(ddp.module.bias, dense.bias)


@pytest.mark.exhaustive(only="np2")
def test_a_layer_sends_64_elements_and_steps_that_wait_keep_their_learning_rate(comm):
    method = DGC(0.001, momentum=0.0, warmup_epochs=0)
    ddp, optimizer = own_loop(comm, method, lambda each: light(LARS)(each, 10.0, momentum=0.0))
    loss(ddp, comm.rank, 0).backward()
    optimizer.step()
    assert ddp.module.weight.grad.count_nonzero() >= 64  # not 2
    waiting = comm.allreduce(method.unsent.kept["weight"].numpy().copy())
    optimizer.param_groups[0]["lr"] = 2.5
    optimizer.zero_grad()
    (0 * loss(ddp, comm.rank, 1)).backward()
    later = ddp.module.weight.grad.numpy() + comm.allreduce(method.unsent.kept["weight"].numpy())
    torch.testing.assert_close(later, waiting, rtol=1e-5, atol=1e-9)


@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_loss_scaling_and_skipped_steps_leave_no_trace(comm):
    ends = []
    for scaler in (None, GradScaler(comm, init_scale=1024.0, growth_interval=2)):
        method = DGC(0.05, warmup_epochs=0)
        ddp, optimizer = own_loop(comm, method, lambda each: light(LARS)(each, 10.0, weight_decay=0.01), scaler)
        for step in (0, 1, None, 2, None, None, 3, 4) if scaler else range(5):
            optimizer.zero_grad()
            value = loss(ddp, comm.rank, step or 0) * (torch.inf if step is None and comm.rank == 1 else 1)
            (scaler.scale(value) if scaler else value).backward()
            if scaler:
                scaler.step(optimizer)
                scaler.update()
                assert scaler.skipped == (step is None)
            else:
                optimizer.step()
        ends.append([*ddp.parameters(), *method.unsent.kept.values(), *method.velocity.kept.values()])
    torch.testing.assert_close(*ends, rtol=1e-5, atol=1e-7)


@pytest.mark.parametrize(("precision", "nesterov"), [("bf16", False), ("fp16", False), ("fp32", True)])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="bf16-False-np3")
def test_the_whole_system_resumes_to_the_same_bits_by_its_own_schedule(comm, folder, precision, nesterov, monkeypatch):
    named, kept = dgc(0.05, nesterov=nesterov), dgc(0.05, None, nesterov)
    monkeypatch.setattr(oracle, "WIDTH", 32)  # smaller layers are sent whole
    recipe, options = LARGE | {"schedule": "step", "milestones": (1, 2)}, {"case": SINGLE, "precision": precision}
    recipe |= {"warmup_steps": 2}
    with on_nodes(comm, "+".join("1" * comm.size)) as among:
        whole = trained(among, named, recipe, **options)
        fit(SINGLE.task(), config(named, recipe, checkpoint=folder, **options), among, callbacks=[Stop(6)])
        run = Run(SINGLE.task(), config(kept, recipe, checkpoint=folder, resume=True, **options), among)
        assert run.strategy.sums.compression.wire.algorithm == "binary_blocks"
        assert_same_model(run.fit().model, whole, 0)
        assert run.resumed_from.step == 6 and run.history[-1].residual > 0
    assert not torch.equal(whole[1].weight, SINGLE.model()[1].weight)


@pytest.mark.parametrize(
    ("recipe", "options"),
    [
        ({"optimizer": "adam", "weight_decay": 0.1, "momentum": 0.8}, {}),
        ({"optimizer": "rmsprop"}, {}),
        ({"optimizer": "adagrad"}, {}),
        ({"optimizer": "sgd", "schedule": "onecycle", "low_momentum": 0.5}, {}),
        ({"optimizer": "sgd", "schedule": "onecycle", "low_momentum": 0.5}, {"shard": "optimizer"}),
        ({"optimizer": "lars", "schedule": "cyclic", "low_momentum": 0.5}, {}),
    ],
    ids=str,
)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_dgc_that_sends_everything_is_any_optimisers_dense_run(comm, recipe, options):
    assert_same_model(trained(comm, dgc(1.0, **options), recipe), trained(comm, SyncConfig(), recipe))


@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_dgc_with_adam_is_top_k(comm):
    mode = SyncConfig(compress=DGCConfig(density=0.1, warmup_epochs=0))
    models = [
        trained(comm, each, {"optimizer": "adam"}) for each in (mode, SyncConfig(compress=TopK(0.1, torch.float16)))
    ]
    assert_same_model(*models, 0)


@pytest.mark.parametrize(
    ("method", "make", "words"),
    [
        (DGC(momentum=0.5), lambda each: light(LARS)(each, 1.0), "LARS has 0.9 and DGC 0.5"),
        (DGC(), lambda each: light(torch.optim.SGD)(each, 1.0), "SGD has 0 and DGC 0.9"),
        (DGC(nesterov=True), lambda each: light(torch.optim.AdamW)(each), "no Nesterov momentum"),
        (DGC(), lambda each: light(torch.optim.SGD)(each, 1.0, 0.9, 0.1), "without dampening"),
    ],
)
@pytest.mark.thorough(but="method0")
@pytest.mark.exhaustive(only="np2")
def test_options_that_contradict_the_optimiser_are_refused(comm, method, make, words):
    with pytest.raises(ValueError, match=words):
        own_loop(comm, method, make)


@pytest.mark.thorough
@pytest.mark.exhaustive(only="np2")
def test_signs_with_feedback_are_clipped(comm):
    mode, recipe = SyncConfig(compress=SignSGDConfig(feedback=True)), {"optimizer": "sgd", "lr": 1.0, "momentum": 0.0}
    model = trained(comm, mode, recipe | {"max_steps": 1}, SINGLE, clip_norm=0.01)
    moved = [ours - first for ours, first in zip(model.parameters(), SINGLE.model().parameters(), strict=True)]
    assert torch.cat([each.reshape(-1) for each in moved]).norm().item() == pytest.approx(0.01, rel=1e-3)


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("method", "rate"),
    [(SignSGDConfig(feedback=True), 0.05), (SignSGD(feedback=True), 0.05), (SignSGDConfig(), 5e-5), (SignSGD(), 5e-5)],
)
@pytest.mark.thorough(but="method0-0.05")
def test_only_a_majority_vote_lowers_the_default_learning_rate(comm, method, rate):
    settings = config(SyncConfig(compress=method), {"optimizer": "sgd"}, SINGLE)
    assert Run(SINGLE.task(), settings, comm).learner.lr == pytest.approx(rate)


@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_exact_sums_travel_by_the_named_schedule_to_the_same_bits(comm):
    models, sent = [], []
    for algorithm in (None, "tree"):
        before = hpcdl.sent_bytes()
        models.append(trained(comm, SameResultConfig(algorithm=algorithm), {"max_steps": 2}, SINGLE))
        sent.append(hpcdl.sent_bytes() - before)
    assert_same_model(*models, 0)
    assert sent[1] - sent[0] > 2 * 4 * sum(each.numel() for each in models[0].parameters())
