"""The training step that all modes share. Each supplies a model layout and a way to sum gradients."""

from __future__ import annotations

from time import perf_counter
from typing import Protocol

from hpcdl.train.data import GlobalBatch
from hpcdl.train.layouts.base import Layout
from hpcdl.train.progress import StepResult
from hpcdl.train.sums.base import Sums
from hpcdl.train.sums.local import Share


class Update(Protocol):
    """Turns gradients into new parameters: a `hpcdl.torch.learner.Learner`, or a parameter server's worker."""

    def zero_grad(self) -> None:
        """Drop the gradients of the last step."""

    def scale_gradients(self, factor: float) -> None:
        """Multiply the gradients."""

    def update(self, loss: float) -> bool:
        """Unscale, clip and step. Return False if loss scaling has skipped the step."""


def step[B: (GlobalBatch, Share)](layout: Layout, sums: Sums[B], update: Update, batch: B) -> StepResult:
    """Compute the gradient of a batch's mean loss, and update the parameters by it."""
    start_time = perf_counter()
    waited_s = layout.waited_s + sums.waited_s
    update.zero_grad()
    layout.begin_step()
    totals = sums.accumulate(batch)
    if totals.correction != 1:
        update.scale_gradients(totals.correction)
    is_applied = update.update(totals.mean_loss)
    figures = {
        "loss": totals.loss if is_applied else 0.0,
        "counted": totals.targets * is_applied,
        "seen": totals.samples,
    }
    figures |= {"seconds": perf_counter() - start_time, "waited_s": layout.waited_s + sums.waited_s - waited_s}
    terms = layout.strategy.loss.terms.take()  # the other entries of a loss dict
    figures |= (terms if is_applied else {}) | sums.end_step(is_applied)
    return StepResult(batch.samples, figures, skipped=not is_applied, ends_epoch=batch.ends_epoch)
