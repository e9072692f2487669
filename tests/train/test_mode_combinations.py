"""The modes with --compress, --wire-dtype, --precision fp16, --grow-batch and LARS, by their results."""

from dataclasses import replace

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402

from hpcdl.torch.checkpoint import CheckpointError, read_newest  # noqa: E402
from hpcdl.train import Recipe, Task, fit  # noqa: E402
from hpcdl.train.callbacks import Callback  # noqa: E402
from hpcdl.train.config import (  # noqa: E402
    COMPRESSIONS,
    BackupWorkersConfig,
    DGCConfig,
    DiLoCoConfig,
    ElasticConfig,
    FederatedConfig,
    GossipConfig,
    LocalConfig,
    ParameterServerConfig,
    PipelineConfig,
    SyncConfig,
    TopKConfig,
    TrainConfig,
)

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("world")]

MODES = {
    "local": LocalConfig(every=3),
    "elastic": ElasticConfig(every=3),
    "gossip": GossipConfig(every=3),
    "federated": FederatedConfig(clients=4, fraction=0.75, drop_out=0.2),
    "parameter-server": ParameterServerConfig(),
    "backup-workers": BackupWorkersConfig(backups=0),
    "pipeline": PipelineConfig(stages=1),
}
every_mode = pytest.mark.parametrize("mode", MODES.values(), ids=MODES)
SPARSE = TopKConfig(density=0.05)


def task(samples=50, loss_factor=1.0):
    x = torch.randn(samples, 24, generator=torch.Generator().manual_seed(0))
    data = x, (x[:, :4].sum(1) > 0).long()

    def model():
        return nn.Sequential(nn.Linear(24, 64), nn.Tanh(), nn.Linear(64, 2))

    def loss(model, batch):
        return loss_factor * nn.functional.cross_entropy(model(batch[0]).float(), batch[1])

    return Task("small", model, data, data, loss=loss)


def run(mode, comm, given=None, callbacks=(), batch_size=6, recipe=None, **options):
    recipe = Recipe(**{"epochs": 3, "optimizer": "sgd", "lr": 0.05, "momentum": 0.5} | (recipe or {}))
    config = TrainConfig(mode=mode, batch_size=batch_size, recipe=recipe, **options)
    result = fit(given or task(), config, comm, callbacks=callbacks)
    assert result.status == 0, result.problem
    return result


def assert_same(one, other, atol=0.0):
    torch.testing.assert_close(one.model.state_dict(), other.model.state_dict(), rtol=0, atol=atol)


def distance(one, other):
    pairs = zip(one.model.parameters(), other.model.parameters(), strict=True)
    return max(float((mine - theirs).detach().abs().max()) for mine, theirs in pairs)


def deterministic(mode, comm):
    return replace(mode, servers=comm.size - 1) if isinstance(mode, ParameterServerConfig) else mode


# ---- compression -----------------------------------------------------------------------------------------------------


@pytest.mark.ranks(2, 3)
@every_mode
@pytest.mark.thorough
@pytest.mark.exhaustive(but="federated-np3")
def test_density_1_is_the_uncompressed_run_and_16_bits_are_close_to_it(comm, mode):
    mode = deterministic(mode, comm)
    plain, short = run(mode, comm), run(replace(mode, wire_dtype="float16"), comm)
    assert_same(run(replace(mode, compress=TopKConfig(density=1.0)), comm), plain, atol=1e-5)
    assert 0 < distance(short, plain) < 2e-3
    assert 1.8 < short.history[-1].ratio < 2
    assert "ratio" not in plain.history[-1]


@pytest.mark.exhaustive
@pytest.mark.ranks(3)
@every_mode
def test_every_method_learns_on_fewer_bytes(comm, mode):
    mode = deterministic(mode, comm)
    for name, kind in COMPRESSIONS.items():
        options = {"dgc": {"density": 0.05}, "topk": {"density": 0.05}, "randomk": {"density": 0.2}}.get(name, {})
        history = run(replace(mode, compress=kind(**options)), comm, recipe={"epochs": 5}).history
        assert history[-1].test_loss < 0.85 * history[0].test_loss, name
        assert history[-1].ratio > 1.5, name


@pytest.mark.parametrize("name", ["local", "backup-workers", "pipeline"])
@pytest.mark.thorough
def test_dgc_at_density_1_is_synchronous_sgd_with_momentum(comm, name):
    mode = replace(MODES[name], compress=DGCConfig(density=1.0), **{"every": 1} if name == "local" else {})
    assert_same(run(mode, comm), run(SyncConfig(), comm), atol=1e-5)


@every_mode
@pytest.mark.parametrize(
    ("compress", "precision"),
    [(DGCConfig(density=0.05), "fp16"), ("qsgd", "fp32")],
)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="qsgd-fp32-backup-workers")
def test_a_run_that_is_cut_twice_resumes_to_the_same_bits(comm, folder, mode, compress, precision):
    """The cuts are between two averages and inside a round. The loss is so large that the loss scale falls."""
    mode, given = replace(mode, compress=compress), task(loss_factor=10.0)
    options = {"precision": precision, "batch_size": 4}
    whole = run(mode, comm, given, recipe={"lr": 0.001}, **options)
    for steps in (4, 5, None):
        recipe = {"lr": 0.001, "max_steps": steps}
        resumed = run(mode, comm, given, recipe=recipe, checkpoint=folder, resume=True, **options)
    assert_same(resumed, whole)
    assert [each.loss for each in resumed.history] == pytest.approx([each.loss for each in whole.history], rel=1e-12)
    assert [each.skipped for each in resumed.history] == [each.skipped for each in whole.history]
    assert (whole.history[0].skipped > 0) == (precision == "fp16")


@pytest.mark.parametrize("steps", [1, 3, 4, 7])
@pytest.mark.thorough
def test_a_federated_run_that_is_cut_at_any_step_resumes_to_the_same_bits(comm, folder, steps):
    mode, recipe = FederatedConfig(clients=3, fraction=0.7, skew="sizes:5"), {"epochs": 2, "warmup_steps": 1}
    whole = run(mode, comm, recipe=recipe)
    run(mode, comm, recipe=recipe | {"max_steps": steps}, checkpoint=folder)
    resumed = run(mode, comm, recipe=recipe, checkpoint=folder, resume=True)
    assert_same(resumed, whole)
    assert [each.test_loss for each in resumed.history] == [each.test_loss for each in whole.history]


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_clients_take_their_residuals_to_another_number_of_ranks(comm, folder):
    mode = replace(MODES["federated"], compress=SPARSE)
    whole = run(mode, comm)
    run(mode, comm, recipe={"max_steps": 5}, checkpoint=folder)
    ranks = comm.Split(comm.rank < 2)
    if ranks.size > 1:
        assert_same(run(mode, ranks, checkpoint=folder, resume=True), whole)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("name", ["local", "backup-workers"])
@pytest.mark.thorough
def test_another_number_of_ranks_delivers_all_that_was_not_sent(comm, folder, name):
    """With a loss of zero the resumed run only sends residuals: it ends where one uncompressed step does."""
    plain = replace(MODES[name], **{"every": 1} if name == "local" else {})
    mode, recipe = replace(plain, compress=TopKConfig(density=0.3)), {"momentum": 0.0, "max_steps": 1}
    wanted = run(plain, comm, recipe=recipe)
    assert distance(run(mode, comm, recipe=recipe, checkpoint=folder), wanted) > 1e-4
    ranks = comm.Split(comm.rank < 2)
    if ranks.size > 1:
        resumed = run(
            mode, ranks, task(loss_factor=0.0), recipe=recipe | {"max_steps": 6}, checkpoint=folder, resume=True
        )
        assert_same(resumed, wanted, atol=1e-6)


@pytest.mark.ranks(3)
@pytest.mark.parametrize(
    "mode", [ParameterServerConfig(fetch_every=3), BackupWorkersConfig(backups=1), MODES["gossip"], MODES["elastic"]]
)
@pytest.mark.thorough
def test_checkpoints_are_written_while_ranks_run_ahead_and_fewer_ranks_resume(comm, folder, mode):
    mode = replace(mode, compress=SPARSE)
    run(mode, comm, recipe={"epochs": 1}, checkpoint=folder, checkpoint_every=3)
    if hasattr(mode, "worker_timeout"):
        workers = read_newest(folder, None, comm).parts["sampler"]["common"]["workers"]
        assert len(workers) == 2
        assert any(each["compression"]["residuals"] for each in workers)
    ranks = comm.Split(comm.rank < 2)
    if ranks.size > 1:
        mode = replace(mode, backups=0) if hasattr(mode, "backups") else mode
        history = run(mode, ranks, checkpoint=folder, resume=True).history
        assert history[-1].test_loss < history[0].test_loss


@every_mode
@pytest.mark.thorough
def test_a_resume_without_the_compression_is_refused_with_the_flags(comm, folder, mode):
    run(replace(mode, compress="topk", wire_dtype="bfloat16"), comm, recipe={"max_steps": 1}, checkpoint=folder)
    with pytest.raises(CheckpointError, match="pass --compress topk --wire-dtype bfloat16"):
        run(mode, comm, checkpoint=folder, resume=True)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("name", ["local", "federated"])
@pytest.mark.thorough
def test_the_algorithm_carries_the_messages_and_does_not_change_them(comm, name):
    mode, recipe = replace(MODES[name], compress="terngrad"), {"max_steps": 3}
    first = run(mode, comm, recipe=recipe)
    for algorithm in ("ring", "binary_blocks", "shared"):
        assert_same(run(replace(mode, algorithm=algorithm), comm, recipe=recipe), first, atol=1e-6)
    with pytest.raises(ValueError, match="native cannot carry"):
        run(replace(mode, algorithm="native"), comm)


def test_options_of_dgcs_momentum_are_refused_where_the_optimiser_keeps_it(comm):
    with pytest.raises(
        ValueError, match="--compress-nesterov requires --optimizer sgd without --low-momentum or --clip"
    ):
        run(BackupWorkersConfig(backups=0, compress=DGCConfig(nesterov=True)), comm, clip_norm=1.0)


@pytest.mark.exhaustive
@pytest.mark.ranks(4)
@pytest.mark.parametrize(("stages", "split"), [(2, 1), (1, 2)])
def test_replicas_of_stages_and_of_split_layers_compress_their_sum(comm, stages, split):
    mode = PipelineConfig(stages=stages, split=split)
    plain, dense = run(mode, comm), run(replace(mode, compress=TopKConfig(density=1.0)), comm)
    assert dense.history[-1].test_loss == pytest.approx(plain.history[-1].test_loss, rel=1e-5)
    history = run(replace(mode, compress="qsgd"), comm).history  # `run` checks that the replicas agree
    assert history[-1].test_loss == pytest.approx(plain.history[-1].test_loss, rel=0.05)
    assert history[-1].ratio > 2


@pytest.mark.thorough
def test_a_resumed_pipeline_keeps_its_algorithm(comm, folder, begin):
    class Layout(Callback):
        def on_start(self, run):
            self.found = run.strategy.layout.mesh.mesh.get_group("data").algorithm("allreduce"), run.strategy.summary

    run(PipelineConfig(stages=1, algorithm="ring"), comm, recipe={"max_steps": 1}, checkpoint=folder)
    torch.distributed.destroy_process_group()
    begin()
    run(MODES["pipeline"], comm, callbacks=[look := Layout()], recipe={"max_steps": 2}, checkpoint=folder, resume=True)
    assert look.found[0] == "ring"
    assert look.found[1].endswith("ring")


# ---- loss scaling, growing batches and LARS --------------------------------------------------------------------------


@pytest.mark.parametrize("mode", [*MODES.values(), DiLoCoConfig(every=3)], ids=[*MODES, "diloco"])
@pytest.mark.thorough
def test_fp16_learns_from_gradients_that_would_vanish_without_loss_scaling(comm, mode):
    given, recipe = task(loss_factor=1e-7), {"lr": 0.05 / 1e-7, "epochs": 1}
    assert_same(
        run(mode, comm, given, recipe=recipe, precision="fp16"), run(mode, comm, given, recipe=recipe), atol=2e-3
    )


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("name", ["local", "gossip", "parameter-server", "backup-workers", "pipeline"])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="local-False")
def test_a_growing_batch_is_that_of_the_synchronous_mode_also_after_a_resume(comm, folder, name, drop_last):
    mode = replace(MODES[name], **{"every": 1} if name in ("local", "gossip") else {})
    recipe = {"epochs": 4, "schedule": "step", "milestones": (1, 2), "gamma": 0.5, "grow_batch": 18}
    wanted = run(SyncConfig(), comm, recipe=recipe, drop_last=drop_last)

    class Stop(Callback):
        def on_step(self, run, result):
            if run.progress.crossed(15):
                run.stop("a test")

    run(mode, comm, callbacks=[Stop()], recipe=recipe, drop_last=drop_last, checkpoint=folder)
    found = run(mode, comm, recipe=recipe, drop_last=drop_last, checkpoint=folder, resume=True)
    assert_same(found, wanted, atol=1e-5)
    assert [(each.batch, each.lr) for each in found.history] == [(each.batch, each.lr) for each in wanted.history]


def test_clients_batches_grow(comm):
    class Steps(Callback):
        def on_step(self, run, result):
            taken.append((result.steps, result.lr))

    taken, recipe = [], {"epochs": 3, "schedule": "step", "milestones": (1, 2), "gamma": 0.5, "grow_batch": 12}
    run(FederatedConfig(clients=2, fraction=1.0), comm, task(48), [Steps()], recipe=recipe)
    assert taken == [(4, 0.05), (2, 0.05), (2, 0.025)]


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_lars_on_several_servers_is_lars(comm):
    recipe = {"optimizer": "lars", "lr": 5.0, "weight_decay": 1e-3}
    found = run(ParameterServerConfig(servers=2), comm, recipe=recipe)
    assert_same(found, run(SyncConfig(), comm, recipe=recipe), atol=1e-5)
