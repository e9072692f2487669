"""When checkpoints are written: at intervals, and when the job is asked to stop."""

from __future__ import annotations

import math
import threading
from contextlib import AbstractContextManager, ExitStack, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING

from hpcdl.torch.checkpoint import CheckpointError
from hpcdl.train.callbacks.base import Callback
from hpcdl.train.long_steps import MANY_PASSES, LongSteps
from hpcdl.train.progress import Interrupted

if TYPE_CHECKING:
    from hpcdl.preemption import Preemption as StopFlag
    from hpcdl.train.callbacks.base import RunState
    from hpcdl.train.progress import Figures, StepResult


class Divergence(Callback):
    """End a run whose loss is not finite, at its next log interval and before it would replace a good checkpoint."""

    def on_step(self, run: RunState, result: StepResult) -> None:
        """Check the loss on all ranks, in modes where that delays none. Other modes stop at the end of the epoch."""
        intervals = run.config.log_every, run.config.checkpoint_every
        if run.strategy.is_lockstep and any(map(run.progress.crossed, intervals)) and run.strategy.first_not_finite():
            run.stop("a loss that is not finite")


class Checkpointer(Callback):
    """Write a checkpoint after every epoch, at the end, and every `every` steps. If that fails, so does the run."""

    def __init__(self, folder: str | Path, every: int | None = None) -> None:
        self.folder, self.every = folder, every

    def on_step(self, run: RunState, result: StepResult) -> None:
        """Save if it is due, unless `on_epoch` is about to."""
        if result.is_sync_point:
            run.finish_saving(waits=False)
        if run.progress.crossed(self.every) and not (result.ends_epoch or run.progress.done or run.is_stopping):
            _save(run, self.folder, background=run.config.background_save)

    def on_epoch(self, run: RunState, figures: Figures) -> None:
        """Save, unless a diverged model would replace a good one."""
        if math.isfinite(figures.loss):
            _save(run, self.folder, background=run.config.background_save)


class Preemption(Callback):
    """On SIGTERM or SIGUSR1 at any rank, write a checkpoint and end with status 75. Only on the main thread."""

    def __init__(self, folder: str | Path) -> None:
        self.folder = folder
        self._cleanup = ExitStack()
        self._stop_flag: StopFlag | None = None
        self._passes_since_poll = 0
        """About how many micro-batches each rank has run since it last asked for a signal."""

    def on_start(self, run: RunState) -> None:
        """Catch the signals."""
        if threading.current_thread() is threading.main_thread():
            self._stop_flag = self._cleanup.enter_context(run.strategy.stop_flag())
        self._long_steps = LongSteps(run.strategy, self.poll)

    def next_step(self) -> AbstractContextManager[None]:
        """Return the context of the next step, which a signal may end with `Interrupted` if it is long."""
        return self._long_steps.next_step() if self._stop_flag else nullcontext()

    def on_step(self, run: RunState, result: StepResult) -> None:
        """Check for a signal at sync points, and between them after many micro-batches if the mode allows it."""
        self._passes_since_poll += max(result.steps, run.strategy.passes_in(result.samples))
        is_long = self._passes_since_poll >= MANY_PASSES
        if self._stop_flag and (result.is_sync_point or (is_long and run.strategy.stops_between_sync_points)):
            self._passes_since_poll = 0
            # The flag answers for its previous call. A second call waits for all ranks, and answers for now.
            if self._stop_flag() or (is_long and result.is_sync_point and self._stop_flag()):
                self.suspend(run)

    def poll(self) -> None:
        """Raise `Interrupted` if a signal has come (a collective call)."""
        if self._stop_flag and self._stop_flag():
            raise Interrupted

    def suspend(self, run: RunState) -> None:
        """Save and end the run, after a signal (a collective call)."""
        run.suspend(self.folder, (self._stop_flag and self._stop_flag.reason) or "a signal")

    def close(self, error: BaseException | None) -> None:
        """Restore the previous signal handlers."""
        self._stop_flag = None
        self._cleanup.__exit__(error and type(error), error, error and error.__traceback__)  # type: ignore[arg-type]


def _save(run: RunState, folder: str | Path, *, background: bool) -> None:
    try:
        (run.start_saving if background else run.save)(folder)
    except CheckpointError as error:  # on all ranks
        run.fail(str(error))
