"""Prints a run: a header, a table of its epochs or a progress bar, and a summary. It decides nothing."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from mpi4py import MPI

from hpcdl import kernel
from hpcdl.cli.agreed import complain
from hpcdl.cli.launch import terminal
from hpcdl.logs import logger
from hpcdl.train.callbacks import Callback
from hpcdl.train.ranks.placement import describe

if TYPE_CHECKING:
    from hpcdl.train.loop import Result, Run
    from hpcdl.train.progress import Figures, StepResult
    from hpcdl.train.ranks.members import Change

FORMATS = {
    "lr": ".3g",
    "loss": ".4f",
    "test_loss": ".4f",
    "accuracy": ".2%",
    "samples_per_s": ".0f",
    "communication": ".1%",
    "ratio": ".3g",
    "error": ".1%",
    "residual": ".3g",
    "compressing": ".1%",
}
"""How figures are shown; a task's own metrics have four digits."""
LOGGED = ("number", "skipped", "samples", "ranks", "messages", "reduction_s", "plain_s")
"""The figures that are only logged."""


class Console(Callback):
    """Prints a row for each epoch, and a line for each evaluation by steps. On a terminal the rows follow a bar."""

    def __init__(self) -> None:
        self._open = ExitStack()
        self._bar: Callable[[Run], object] | None = None
        self._held: list[Figures] = []
        """The rows that wait for the end of the bar."""
        self._columns = ""

    def on_start(self, run: Run) -> None:
        """Print the header, and show the bar."""
        if run.is_main and not run.strategy.has_joined:
            print(header(run), flush=True)
            if bar := progress_bar(run):
                self._bar = self._open.enter_context(bar)

    def on_step(self, run: Run, result: StepResult) -> None:
        """Advance the bar."""
        if self._bar:
            self._bar(run)

    def on_evaluation(self, run: Run, metrics: Mapping[str, float]) -> None:
        """Print an evaluation that --eval-every has asked for."""
        if run.is_main and run.progress.ending_epoch is None and run.progress.crossed(run.config.eval_every):
            print_step(run, metrics)

    def on_epoch(self, run: Run, figures: Figures) -> None:
        """Print a row."""
        if self._bar:
            self._held.append(figures)
        elif run.is_main:
            self._print(run, [figures])

    def on_change(self, run: Run, change: Change) -> None:
        """Say which ranks have failed or joined."""
        if run.is_main:
            logger.warning("%s", change)

    def on_end(self, run: Run, result: Result) -> None:
        """Print the summary, and why the run has failed or stopped."""
        self._open.close()
        if not run.is_main:
            return
        self._print(run, self._held)
        if run.is_interrupted:
            where = f"stopped at step {run.progress.step} by {result.stopped_by}"
            last, named = run.last_checkpoint, run.config.checkpoint
            # The same command line would go back to the checkpoint that it names.
            folder = (
                f"--checkpoint {last.parent} "
                if last and named and Path(named).resolve() != last.parent.resolve()
                else ""
            )
            logger.info("%s: %s is written, continue with %s--resume", where, last, folder)
        elif result.stopped_by and not result.problem:
            logger.info("stopped at step %d: %s", run.progress.step, result.stopped_by)
        if result.lines:
            print(*result.lines, sep="\n", flush=True)
        if result.problem:
            complain(None, result.problem)

    def close(self, error: BaseException | None) -> None:
        """Remove the bar."""
        self._open.close()

    def _print(self, run: Run, epochs: Sequence[Figures]) -> None:
        """Print rows, below the names of their columns."""
        for epoch in epochs:
            row = {"epoch": _out_of(epoch.number, run.progress.epochs)} | cells(epoch)
            columns = "  ".join(f"{name:>9}" for name in row)
            if columns != self._columns:
                print(columns)
            self._columns = columns
            print("  ".join(f"{cell:>{max(9, len(name))}}" for name, cell in row.items()), flush=True)


class StepPrinter(Callback):
    """Prints the training loss every --log-every steps, for runs whose epochs are too long to wait for."""

    def on_log(self, run: Run, figures: Figures) -> None:
        """Print a line."""
        if run.is_main:
            print_step(run, {name: figures[name] for name in ("loss", "lr", "samples_per_s") if name in figures})


def print_step(run: Run, figures: Mapping[str, Any]) -> None:
    """Print figures in one line, after the number of the step."""
    values = ", ".join(f"{name} {cell}" for name, cell in cells(figures).items())
    print(f"step {_out_of(run.progress.step, run.progress.max_steps)}: {values}", flush=True)


def cells(figures: Mapping[str, Any]) -> dict[str, str]:
    """Return the figures that are shown, formatted, by their headings."""
    found = {}
    for name, value in figures.items():
        if name not in LOGGED:
            known = isinstance(value, int) or math.isfinite(value)
            form = "" if isinstance(value, int) else FORMATS.get(name, ".4g")
            form = ".3g" if name == "samples_per_s" and value < 100 else form
            found[name.replace("_per_", "/").replace("_", " ")] = format(value, form) if known else "-"
    return found


def _out_of(number: int, limit: int | None) -> str:
    return f"{number}/{limit}" if limit else str(number)


def header(run: Run) -> str:
    """Return one line with all that the result depends on."""
    import torch

    strategy, config = run.strategy, run.config
    library = " ".join(MPI.Get_library_version().replace("Version:", "").split("\n")[0].split(",")[0].split())
    cut = f" in micro-batches of {strategy.micro_batch}" if strategy.micro_batch else ""
    mode, pace = config.options().get("mode"), config.make_pace()
    words = [
        f"ranks {strategy.ranks}",
        f"threads {torch.get_num_threads()}",
        ": ".join(filter(None, [mode and f"mode {mode}", strategy.summary])),
        f"task {run.task.name} ({run.task.counts})",
        f"parameters {strategy.parameters}",
        f"device {describe(run.device)}",
        config.precision,
        f"batch {run.growth.first}{cut}",
        run.optimizer_summary,
        *(["the task's scheduler"] if run.task.scheduler and run.learner.scheduler else []),
        f"seed {config.seed}",
        *([str(pace)] if pace.step_s else []),
        library,
        _sums(run),
    ]
    return f"hpcdl train: {', '.join(words)}"


def _sums(run: Run) -> str:
    """Say what adds up the ranks' numbers, and on GPUs how they travel."""
    from hpcdl.runtime import routes

    if run.device.is_host:
        return f"sums by {kernel.describe()}"
    if run.strategy.comm.size == 1:
        return "sums on the GPU"
    algorithm = getattr(run.strategy, "algorithm", None) or getattr(run.config.mode, "algorithm", None) or "auto"
    return f"collectives of GPU tensors {routes.describe(None, run.device, algorithm)}"


def fraction_done(run: Run) -> float | None:
    """Return how much of the run is done; None if its length is unknown."""
    progress, samples = run.progress, run.task.train.length
    fractions = [progress.step / progress.max_steps] if progress.max_steps else []
    if progress.epochs and samples:
        fractions.append((progress.epoch + min(1.0, progress.epoch_samples / samples)) / progress.epochs)
    return max(fractions, default=None)


def progress_bar(run: Run) -> AbstractContextManager[Callable[[Run], object]] | None:
    """Return a bar, as a context that gives the function which updates it; None where nobody would see it."""
    size = terminal()
    if size is None or os.environ.get("TERM", "dumb") == "dumb":
        return None
    try:
        import rich.console
        from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn
    except ImportError:  # rich is optional
        return None

    @contextmanager
    def shown() -> Iterator[Callable[[Run], object]]:
        console = rich.console.Console(force_terminal=True, width=size.columns or None)
        columns = (BarColumn(), TextColumn("{task.description}"), TimeRemainingColumn())
        with Progress(*columns, console=console, transient=True) as bar:
            done = fraction_done(run)
            task = bar.add_task("", total=None if done is None else 1000, completed=int(1000 * (done or 0)))

            def update(run: Run) -> None:
                progress = run.progress
                text = f"epoch {_out_of(progress.epoch + 1, progress.epochs)}  step {progress.step}"
                if run.history and "test_loss" in run.history[-1]:
                    text += f"  test loss {run.history[-1].test_loss:.4f}"
                bar.update(task, completed=1000 * (fraction_done(run) or 0), description=text)

            yield update

    return shown()
