"""`Served.run` for a subclass that overrides `play`: `hpcdl.sgd` leads the servers, and the run only keeps count."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from itertools import count
from typing import Any

from torch import Tensor

from hpcdl.diagnostics.job_abort import wait_until_read
from hpcdl.sgd import Passed, Report
from hpcdl.sgd.server.worker import Loss
from hpcdl.train.progress import StepResult


def stop_flag(trainer: Any, reporter: Any) -> AbstractContextManager[Any]:
    """Return a context that catches signals if the teller has a folder for checkpoints."""
    return trainer.strategy.stop_flag() if getattr(reporter, "folder", None) else nullcontext()


def run_by_play(trainer: Any, reporter: Any) -> int:
    """Call the trainer's `play` once, report to the teller on rank 0, and return the exit status that it gives."""
    strategy, run = trainer.strategy, trainer._run
    progress = run.progress
    if progress.done:
        return 0
    first_step = strategy._first_step = progress.step
    strategy._first_samples = progress.samples

    def on_pass(pass_result: Passed) -> bool:
        sums = (
            {"loss": pass_result.loss * pass_result.samples, "counted": pass_result.samples}
            if pass_result.samples
            else {}
        )
        sums |= {
            "seen": pass_result.samples,
            "seconds": pass_result.seconds,
            "worked_s": 1.0,
            "waited_s": pass_result.waited,
        }
        steps = first_step + pass_result.updates - progress.step
        run.count(
            StepResult(pass_result.samples, sums, steps, pass_result.late, not pass_result.stops, pass_result.number)
        )
        run.last_lr = pass_result.lr
        if pass_result.stops:
            return bool(reporter.halt(strategy._signals.reason))
        if hasattr(reporter, "seen"):
            reporter.seen(pass_result.samples)
        return bool(reporter.epoch(run._end_epoch(pass_result.number)))

    def judge(report: Report) -> int:
        strategy._report = report
        return int(reporter.end())

    with stop_flag(trainer, reporter):
        report: Report = trainer.play(_loss(trainer), seen=progress.samples, on_pass=on_pass, judge=judge)
    if report.absent:  # MPI_Finalize would wait for them for ever
        wait_until_read()
        trainer.comm.Abort(report.status)
    return report.status


def _loss(trainer: Any) -> Loss:
    """Return the function that gives the mean loss of a worker's next samples, and their number."""
    strategy, batches, progress = trainer.strategy, trainer.strategy.batches, trainer._run.progress
    if strategy.config.precision == "fp16":
        raise ValueError("a play() of your own has no loss scaling, so precision must be fp32 or bf16, got fp16")
    if strategy.asynchronous:
        epoch, rest = strategy.epochs.after_samples(progress.samples)
        batches.seek(epoch, rest // strategy.epochs.growth.batch(epoch))
    else:
        batches.seek(*strategy.epochs.after_batches(progress.step))
    numbered = zip(count(), batches)

    def loss(step: int) -> tuple[Tensor, int]:
        # An asynchronous worker without a sample takes the next batch; a late backup worker leaves steps out.
        batch = next(each for number, each in numbered if (each.own if strategy.asynchronous else number >= step))
        with trainer.autocast():
            return trainer.task.mean_loss(trainer.model, batch.own_indices), len(batch.own_indices)

    return loss
