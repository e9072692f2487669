"""How fast a run goes and how long it will still take, and the progress bar that shows it on a terminal."""

from __future__ import annotations

import logging
import os
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from importlib.util import find_spec
from time import perf_counter
from typing import TYPE_CHECKING

from hpcdl.logs import logger

if TYPE_CHECKING:
    from hpcdl.train.callbacks.base import RunState
    from hpcdl.train.progress import StepResult

RECENT_STEPS = 20
"""The bar's loss and speed are means over this many steps."""
NARROWEST_BAR, WIDEST_BAR = 10, 30
SEND_LINE = "\033[1A\n"
"""Up and down again. Open MPI's mpiexec forwards a rank's output only when a line ends."""


def fraction_done(run: RunState) -> float | None:
    """Return how much of the run is done; None if its length is unknown."""
    progress = run.progress
    samples = run.task.train.length
    fractions = [progress.step / progress.max_steps] if progress.max_steps else []
    if progress.epochs and samples:
        fractions.append((progress.epoch + min(1.0, progress.epoch_samples / samples)) / progress.epochs)
    return max(fractions, default=None)


class Recent:
    """What one rank knows of the last steps without asking the others: its own loss, the speed and the time left."""

    def __init__(self, run: RunState) -> None:
        self._began = perf_counter()
        self._done_before = fraction_done(run)
        self._samples = deque([(self._began, run.progress.samples)], RECENT_STEPS + 1)
        self._losses = deque[tuple[float, float]](maxlen=RECENT_STEPS)

    def add(self, run: RunState, result: StepResult) -> None:
        """Count a step."""
        self._samples.append((perf_counter(), run.progress.samples))
        if counted := float(result.sums.get("counted", 0)):
            self._losses.append((float(result.sums["loss"]), counted))

    def figures(self) -> dict[str, float]:
        """Return the loss and the speed, as far as they are known."""
        began, first = self._samples[0]
        ended, last = self._samples[-1]
        known = {"samples_per_s": (last - first) / (ended - began)} if ended > began else {}
        if self._losses:
            total, counted = map(sum, zip(*self._losses, strict=True))
            known["loss"] = total / counted
        return known

    def time_left(self, run: RunState) -> str:
        """Return "0:01:20 left" at the pace so far, with evaluations and checkpoints; "" if that is unknown."""
        done = fraction_done(run)
        before = self._done_before
        if done is None or before is None or not before < done <= 1:
            return ""
        seconds = (perf_counter() - self._began) * (1 - done) / (done - before)
        return f"{timedelta(seconds=round(min(seconds, timedelta.max.days)))} left"


def fitting(words: Sequence[tuple[str, int]], width: int) -> list[str]:
    """Return the texts that fit in a line, two spaces apart. Those with the highest numbers are left out first."""
    kept = [each for each in words if each[0]]
    while kept and sum(len(text) + 2 for text, _ in kept) - 2 > width:
        kept.remove(max(kept, key=lambda each: each[1]))
    return [text for text, _ in kept]


def can_show_bar() -> bool:
    """Whether the terminal can redraw a line, and rich, which is optional, is installed."""
    return os.environ.get("TERM", "dumb") != "dumb" and find_spec("rich") is not None


@contextmanager
def progress_bar(
    width: int, *, by_lines: bool = False
) -> Iterator[Callable[[float | None, Sequence[tuple[str, int]]], None]]:
    """Show a bar below all that is printed. Yield a function of the fraction done and of the words for `fitting`.

    With `by_lines`, what is written arrives only with the end of a line.
    """
    from rich.console import Console
    from rich.control import Control
    from rich.live import Live
    from rich.progress_bar import ProgressBar
    from rich.segment import ControlType
    from rich.table import Table

    console = Console(force_terminal=True, width=width, soft_wrap=True)

    def flush() -> None:
        console.file.write(SEND_LINE * by_lines)
        console.file.flush()

    def update(done: float | None, words: Sequence[tuple[str, int]]) -> None:
        text = "  ".join(fitting(words, width - 1))
        bar_width = min(WIDEST_BAR, width - len(text) - 3)
        bar = [ProgressBar(1.0, done, bar_width)] if done is not None and bar_width >= NARROWEST_BAR else []
        line = Table.grid(padding=(0, 2))
        line.add_row(*bar, text)
        live.update(line, refresh=True)
        flush()

    def erase(record: logging.LogRecord) -> bool:
        """Make room for a line of the log. It stays on standard error, which may be a file."""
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
