"""Every layout, with every kind of sums that it takes, trains as a plain one-process loop on the global batch."""

import re
from dataclasses import replace

import pytest
from mpi4py import MPI
from pages import ROOT

torch = pytest.importorskip("torch", reason="torch is not installed")

from layouts import LAYOUTS, SUMS, case_for, trained  # noqa: E402
from oracle import assert_same_model, generate, plain_loop  # noqa: E402

from hpcdl.train import Callback, ConfigError  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("world")]
REFUSED = [("sharded model", "buckets"), ("sharded model", "compressed"), ("split layers", "exact")]
TOLERANCE = {"exact": 2e-6}
"""Exact sums round each gradient; float64 sums differ from the loop's only by their order."""
every_layout = pytest.mark.parametrize("layout", LAYOUTS)


def check_layout(comm, folder, layout, seed):
    for number, sums in enumerate(SUMS):
        case, options = case_for(seed + number, layout), LAYOUTS[layout] | SUMS[sums]
        if (layout, sums) in REFUSED:
            with pytest.raises(ConfigError, match="cannot be combined"):
                from_options(options)
            continue
        if "compress" in options and options.get("stages", 1) * options.get("split", 1) == comm.size:
            with pytest.raises(ValueError, match="are one replica"):
                trained(case, comm, folder, options)
            continue
        if layout == "stages" and sums != "exact" and (case.micro_batch or 0) * (comm.size // 2) >= case.batch_size:
            with pytest.raises(ValueError, match="needs 2 micro-batches or more"):
                trained(case, comm, folder, options)
            case = case_for(seed + number, layout, micro_batch=None)
        expected, tolerance = plain_loop(case), TOLERANCE.get(sums, 1e-9)
        saved = {"checkpoint": folder / f"{sums} {seed}", "resume": True}
        # One rank begins, unsharded, wherever checkpoints are interchangeable.
        if sums == "floats" and "mode" not in options:
            if comm.rank == 0:
                trained(case, MPI.COMM_SELF, folder, saved | {"max_steps": 2})
            comm.Barrier()
        else:
            trained(case, comm, folder, options | saved | {"max_steps": 2})
        result = trained(case, comm, folder, options | saved)
        assert_same_model(result.model, expected.model, tolerance, (layout, sums, case))
        assert [each.loss for each in result.history] == pytest.approx(expected.losses, rel=tolerance)
        assert result.history[-1].test_loss == pytest.approx(expected.metrics["test_loss"], rel=tolerance)


@every_layout
@pytest.mark.thorough(but="replicated")
@pytest.mark.exhaustive(only=["replicas of a stage", "split layers-np2"])
def test_it_is_the_plain_loop_also_after_a_resume(comm, folder, layout):
    check_layout(comm, folder, layout, 4 * [*LAYOUTS].index(layout))


@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize("seed", range(11, 31, 4))
@every_layout
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["replicated-11-np2", "replicated-15-np2"])
def test_it_is_the_plain_loop_for_all_kinds_of_tasks(comm, folder, layout, seed):
    check_layout(comm, folder, layout, seed)


class Logs(Callback):
    def __init__(self):
        self.records = []

    def on_log(self, run, figures):
        self.records.append(figures)


@every_layout
@pytest.mark.thorough
def test_clipping_by_value_and_the_logged_norm_are_those_of_the_plain_loop(comm, folder, layout):
    for seed, sums in enumerate(("floats", "exact")):
        if (layout, sums) not in REFUSED:
            case, logs = case_for(seed, layout, clip_norm=[None, 0.3][seed], batch_size=12, padded=False), Logs()
            expected, options = plain_loop(case, clip_value=0.02), {"clip_value": 0.02, "log_every": 1}
            result = trained(case, comm, folder, LAYOUTS[layout] | SUMS[sums] | options, [logs])
            assert_same_model(result.model, expected.model, TOLERANCE.get(sums, 1e-9), (layout, sums))
            assert [each.grad_norm for each in logs.records] == pytest.approx(expected.norms, rel=1e-5)


@every_layout
@pytest.mark.thorough
@pytest.mark.exhaustive(but="replicated")
def test_logging_the_norm_changes_no_bit(comm, folder, layout):
    case, logs = case_for(1, layout, clip_norm=None, batch_size=12, dtype=torch.float32), Logs()
    logged = trained(case, comm, folder, LAYOUTS[layout] | {"log_every": 2}, [logs])
    assert_same_model(logged.model, trained(case, comm, folder, LAYOUTS[layout]).model, 0)
    assert [each.grad_norm for each in logs.records] == pytest.approx(plain_loop(case).norms[1::2], rel=1e-4)


@pytest.mark.thorough
@pytest.mark.parametrize("clip_norm", [0.1, 1000])  # clipping hides a wrong factor
def test_scaled_losses_are_clipped_after_unscaling(comm, folder, clip_norm):
    case = generate(0, batches="pair", clip_norm=clip_norm, batch_size=12, padded=False, dtype=torch.float32)
    for layout in ("replicated", "sharded optimiser"):
        result = trained(case, comm, folder, LAYOUTS[layout] | {"precision": "fp16"})
        assert_same_model(result.model, plain_loop(case).model, 1e-3, layout)


@pytest.mark.thorough
def test_the_other_entries_of_a_loss_dict_are_logged_as_means_over_the_global_batch(comm, folder):
    case = generate(0, batches="pair", container="tensors", padded=False, micro_batch=2)

    def loss(model, batch):
        mean = case.mean_loss(model, batch)[0]
        return {"loss": mean, "twice": 2 * mean, "logits": torch.zeros(3)}

    for options in ({}, LAYOUTS["stages"], SUMS["exact"]):
        logs = Logs()
        result = trained(case, comm, folder, options | {"log_every": 1}, [logs], replace(case.task(), loss=loss))
        for figures in (*logs.records, *result.history):
            assert figures.loss_twice == pytest.approx(2 * figures.loss) and "loss_logits" not in figures


@pytest.mark.parametrize(
    "options",
    [{"shard": "optimizer"}, SUMS["compressed"], SUMS["exact"], {"shard": "optimizer", **SUMS["compressed"]}],
    ids=str,
)
@pytest.mark.thorough
def test_the_moving_average_of_the_manual_takes_the_options_of_synchronous_training(comm, folder, options):
    block = re.findall(r"```python\n(.*?)```", (ROOT / "docs/trainer/from-python.md").read_text(), re.DOTALL)
    if comm.rank == 0:
        (folder / "ema.py").write_text("import torch\n" + next(each for each in block if "class Averaged" in each))
    comm.Barrier()
    case, summaries = generate(3, batches="pair", tied=False), []
    average = case.model()

    def follow(model):
        for ours, each in zip(average.parameters(), model.parameters(), strict=True):
            ours.data.lerp_(each.data, 0.1)

    class Summary(Callback):
        def on_start(self, run):
            summaries.append(run.strategy.summary)

    plain_loop(case, after_step=follow)
    options = options | {"mode": f"{folder / 'ema.py'}:Averaged", "checkpoint": folder / "saved", "resume": True}
    trained(case, comm, folder, options | {"max_steps": 2})
    assert_same_model(trained(case, comm, folder, options, [Summary()]).model, average, 2e-6)
    words = {"shard": "sharded optimiser", "compress": "compressed by topk", "same_result": "exact sums"}
    assert all((word in summaries[0]) == (name in options) for name, word in words.items())


def test_a_strategy_with_a_step_of_its_own_refuses_them(comm, folder):
    if comm.rank == 0:
        (folder / "own.py").write_text("from hpcdl.train import Strategy\nclass Own(Strategy): pass")
    comm.Barrier()
    with pytest.raises(ConfigError, match=r"derive it from .*SyncStrategy"):
        trained(generate(0), comm, folder, {"mode": f"{folder / 'own.py'}:Own", "shard": "optimizer"})
