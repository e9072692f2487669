"""Estimate a training run's speed and remaining time, and show them in a progress bar."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from time import perf_counter
from typing import TYPE_CHECKING

from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from hpcdl.train.callbacks.base import RunState
    from hpcdl.train.progress import StepResult

RECENT_STEPS = 20
"""The bar's loss and speed are means over this many steps."""
NARROWEST_BAR, WIDEST_BAR = 10, 30
SEND_LINE = "\033[1A\n"
"""Moves the cursor up and down again. This flushes Open MPI's mpiexec, which forwards only complete lines."""


def fraction_done(run: RunState) -> float | None:
    """Return the completed fraction of the run, by steps or epochs, whichever is further. None if unknown."""
    progress = run.progress
    samples = run.task.train.length
    fractions = [progress.step / progress.max_steps] if progress.max_steps else []
    if progress.epochs and samples:
        fractions.append((progress.epoch + min(1.0, progress.epoch_samples / samples)) / progress.epochs)
    return max(fractions, default=None)


class Recent:
    """The loss, speed and remaining time over the last steps, computed on one rank without communication."""

    def __init__(self, run: RunState) -> None:
        """Start measuring from now, and from the run's current progress, which is not zero after a resumption."""
        self._start_time = perf_counter()
        self._done_before = fraction_done(run)
        # Sliding windows over the last steps: (time, samples so far) for the speed, and (loss sum, count) for the loss.
        self._samples = deque([(self._start_time, run.progress.samples)], RECENT_STEPS + 1)
        self._losses = deque[tuple[float, float]](maxlen=RECENT_STEPS)

    def add(self, run: RunState, result: StepResult) -> None:
        """Record a finished step: the time, the samples so far, and this rank's loss sum with its count."""
        self._samples.append((perf_counter(), run.progress.samples))
        if counted := float(result.sums.get("counted", 0)):
            self._losses.append((float(result.sums["loss"]), counted))

    def figures(self) -> dict[str, float]:
        """Return "samples_per_s" and the mean "loss" over the recent steps, omitting what is not known yet."""
        began, first = self._samples[0]
        ended, last = self._samples[-1]
        known = {"samples_per_s": (last - first) / (ended - began)} if ended > began else {}
        if self._losses:
            total, counted = map(sum, zip(*self._losses, strict=True))
            known["loss"] = total / counted
        return known

    def time_left(self, run: RunState) -> str:
        """Return a text such as "0:01:20 left", or "" if the remaining time is unknown.

        It extrapolates the wall time since the start, so it includes evaluations and checkpoints.
        """
        done = fraction_done(run)
        done_before = self._done_before
        if done is None or done_before is None or not done_before < done <= 1:
            return ""
        seconds = (perf_counter() - self._start_time) * (1 - done) / (done - done_before)
        return f"{timedelta(seconds=round(min(seconds, timedelta.max.days)))} left"


def fitting(words: Sequence[tuple[str, int]], width: int) -> list[str]:
    """Return the non-empty texts that fit into `width` columns when joined by two spaces, in their order.

    Each text comes with a priority. Those with the highest numbers are dropped first.
    """
    kept = [each for each in words if each[0]]
    while kept and sum(len(text) + 2 for text, _ in kept) - 2 > width:
        kept.remove(max(kept, key=lambda each: each[1]))
    return [text for text, _ in kept]


@contextmanager
def progress_bar(
    width: int, *, by_lines: bool = False
) -> Iterator[Callable[[float | None, Sequence[tuple[str, int]]], None]]:
    """Show a progress bar below all other output, and yield a function that updates it.

    That function takes the completed fraction, and (text, priority) pairs as for `fitting`. Set `by_lines` if the
    launcher forwards only complete lines.
    """
    from rich.console import Console
    from rich.control import Control
    from rich.live import Live
    from rich.progress_bar import ProgressBar
    from rich.segment import ControlType
    from rich.table import Table

    console = Console(force_terminal=True, width=width, soft_wrap=True)

    def flush() -> None:
        """Flush the bar to the terminal, ending the line if the launcher would otherwise hold it back."""
        console.file.write(SEND_LINE * by_lines)
        console.file.flush()

    def update(done: float | None, words: Sequence[tuple[str, int]]) -> None:
        """Redraw the line with the texts that fit, and with a bar if `done` is known and there is room."""
        text = "  ".join(fitting(words, width - 1))
        bar_width = min(WIDEST_BAR, width - len(text) - 3)
        bar = [ProgressBar(1.0, done, bar_width)] if done is not None and bar_width >= NARROWEST_BAR else []
        line = Table.grid(padding=(0, 2))
        line.add_row(*bar, text)
        live.update(line, refresh=True)
        flush()

    def erase(record: logging.LogRecord) -> bool:
        """Erase the bar before a log record is printed (a logging filter that accepts every record).

        The record is not printed through rich, since it belongs on standard error, which may be a file.
        """
        console.control(Control(ControlType.CARRIAGE_RETURN, (ControlType.ERASE_IN_LINE, 2)))
        flush()
        return True

    loggers = logger, logging.getLogger("py.warnings")
    with Live(console=console, transient=True, auto_refresh=False) as live:
        console.show_cursor()  # a rank that is killed could not show it again
        for each in loggers:
            each.addFilter(erase)
        try:
            yield update
        finally:
            for each in loggers:
                each.removeFilter(erase)
            live.stop()
            flush()
