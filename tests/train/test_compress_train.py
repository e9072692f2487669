"""Training with compressed gradients: what is told of it, and that a checkpoint loses none of what was not sent."""

from __future__ import annotations

import math
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from mpi4py import MPI
from pretended import on_nodes

import hpcdl

torch = pytest.importorskip("torch", reason="torch is not installed")

from training import flat, noise, train  # noqa: E402
from training import trainer as plain_trainer  # noqa: E402

from hpcdl.compress import Method, make  # noqa: E402
from hpcdl.torch import CheckpointError  # noqa: E402
from hpcdl.train import Run  # noqa: E402


def trainer(comm: MPI.Intracomm, method: Method | None, *, exchange: str = "flat", **options: Any) -> Run:
    """4 steps an epoch of 16 images, not yet trained."""
    options |= {"compress": method, "exchange": exchange}
    return plain_trainer(noise(60, torch.float32), comm, batch_size=16, **options)


def some(name: str) -> Method:
    """The method as the tests have it: with some warm-up behind it and some ahead."""
    options = {"dgc": {"density": 0.01, "warmup_epochs": 2}, "topk": {"density": 0.01}}
    return make(name, **options.get(name, {}))


class Killed(Exception):
    """In place of the signal that ends a process."""


@pytest.mark.ranks(2, 4)
@pytest.mark.parametrize(
    ("name", "exchange"),
    [("dgc", "flat"), ("dgc", "by_node"), pytest.param("qsgd", "flat", marks=pytest.mark.thorough)],
)
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["np4", "dgc-by_node"])
def test_a_resumed_training_goes_on_to_the_bit(comm: MPI.Intracomm, folder: Path, name: str, exchange: str) -> None:
    """Killed behind one step, and gone on with from another, within the warm-up of dgc."""
    options: dict[str, Any] = {"exchange": exchange}
    if exchange == "by_node":
        options |= {"passes": 2, "bucket_cap_mb": 0.001}
    with on_nodes(comm, "2" if comm.size == 2 else "2+2") as among:
        whole, killed, resumed = (trainer(among, some(name), **options) for _ in range(3))
        densities: dict[Run, list[float]] = {whole: [], killed: [], resumed: []}

        def after_step(_: int, of: Run) -> None:
            densities[of].append(getattr(of.strategy.sums.method, "density", 1.0))
            if of is killed and of.progress.step % 2 == 0:
                of.save(folder)
            if of is killed and of.progress.step == 7:
                raise Killed

        train(whole, 4, partial(after_step, of=whole))
        with pytest.raises(Killed):
            train(killed, 4, partial(after_step, of=killed))
        checkpoint = resumed.resume(folder)
        assert checkpoint is not None and checkpoint.step == resumed.progress.step == 6
        train(resumed, 4, partial(after_step, of=resumed))
        assert torch.equal(flat(resumed.model), flat(whole.model))
        assert resumed.strategy.spread() == 0
        assert densities[resumed] == densities[whole][6:]
        warm_up = [0.01 ** (1 / 3)] * 4 + [0.01 ** (2 / 3)] * 4 + [0.01] * 8
        assert densities[whole] == pytest.approx(warm_up if name == "dgc" else [1.0] * 16)
        for ours, all_ in zip(resumed.history, whole.history, strict=True):
            assert (ours.loss, ours.accuracy, ours.residual) == (all_.loss, all_.accuracy, all_.residual)
            assert ours.ratio == pytest.approx(all_.ratio, rel=1e-12, nan_ok=True)


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_later_epochs_estimate_the_error_without_a_dense_all_reduce(comm: MPI.Intracomm) -> None:
    with on_nodes(comm, "1+1") as among:
        ready, sent = trainer(among, make("bf16")), [hpcdl.sent_bytes()]
        epochs = train(ready, 3, lambda _: sent.append(hpcdl.sent_bytes()))
    first, last = sent[5] - sent[4], sent[9] - sent[8]
    assert epochs[2].error == pytest.approx(epochs[1].error, rel=0.3)
    assert last < 0.5 * first and epochs[2].plain_s == epochs[1].plain_s


@pytest.mark.ranks(2)
@pytest.mark.thorough
def test_a_checkpoint_of_another_compression_is_refused_by_all(comm: MPI.Intracomm, folder: Path) -> None:
    for saved, other, words in (("topk", None, "compressed by topk"), (None, "dgc", "None, this one has compressed")):
        methods = [name and some(name) for name in (saved, saved, other)]
        trainer(comm, methods[0]).save(folder)
        assert trainer(comm, methods[1]).resume(folder) is not None
        with pytest.raises(CheckpointError, match=f"compression {words}"):
            trainer(comm, methods[2]).resume(folder)


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    ("name", "ratio", "errors"), [("topk", 10, (0.5, 1)), ("powersgd", 1.5, (0.1, 1)), ("fp16", 1.8, (1e-5, 1e-3))]
)
@pytest.mark.thorough
def test_what_is_told_is_what_happened(
    comm: MPI.Intracomm, name: str, ratio: float, errors: tuple[float, float]
) -> None:
    method = some(name)
    with on_nodes(comm, "1+1") as among:
        ready = trainer(among, method)
        sent, reduce = [], method.reduce

        def counted(pieces: Any, wire: Any) -> None:
            before = hpcdl.sent_bytes()
            reduce(pieces, wire)
            sent.append(hpcdl.sent_bytes() - before)

        method.reduce = counted  # type: ignore[method-assign]
        news: list[Any] = []
        epochs = train(ready, 2, lambda _: news.append(ready.strategy.recent_figures(ready.meter.take_new())))
        size = sum(each.numel() for each in ready.model.parameters())
        for epoch, mine in zip(epochs, (sent[:4], sent[4:]), strict=True):
            # Padding between parameters, and whether anything is inf or nan, which all ranks ask one another each step.
            assert epoch.ratio == pytest.approx(4 * 2 * size * 4 / comm.allreduce(sum(mine)), rel=0.05)
            assert epoch.ratio > ratio
            assert 0 < epoch.compressing < 1 - epoch.communication / 2
            assert (epoch.residual == 0) == (name == "fp16")
        assert errors[0] < epochs[0].error < errors[1]
        for each in news:
            assert each.ratio == pytest.approx(epochs[0].ratio, rel=0.1) and "error" not in each
    # On one node nothing is sent.
    (epoch,) = train(trainer(comm, some("powersgd")), 1)
    assert math.isnan(epoch.ratio)
