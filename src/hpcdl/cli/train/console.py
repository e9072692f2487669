"""Print a training run's header, table of epochs, progress bar and summary. Nothing here affects the training."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from textwrap import fill
from time import perf_counter
from typing import TYPE_CHECKING, Any

from mpi4py import MPI

from hpcdl import kernel
from hpcdl.cli.collective_errors import complain
from hpcdl.cli.launch import can_show_bar, terminal
from hpcdl.cli.train.bar import Recent, fitting, fraction_done, progress_bar
from hpcdl.train.callbacks import Callback
from hpcdl.train.ranks.placement import describe
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from hpcdl.train.callbacks.base import RunState
    from hpcdl.train.loop import Result
    from hpcdl.train.progress import Figures, StepResult
    from hpcdl.train.ranks.members import Change

FORMATS = {
    "lr": ".3g",
    "loss": ".4f",
    "test_loss": ".4f",
    "grad_norm": ".3g",
    "accuracy": ".2%",
    "samples_per_s": ".0f",
    "communication": ".1%",
    "ratio": ".3g",
    "error": ".1%",
    "residual": ".3g",
    "compressing": ".1%",
}
"""The format of each figure. Others, such as a task's metrics, get four significant digits."""
LOG_ONLY = ("number", "skipped", "samples", "ranks", "messages", "reduction_s", "plain_s")
"""The figures that are logged but not printed."""
DISPENSABLE = ("samples/s", "lr", "grad norm", "ratio", "error", "residual", "communication", "compressing", "batch")
"""The columns that are dropped on a narrow terminal, the last one first."""
EPOCH_ONLY = ("batch", "communication", "ratio", "compressing")
"""The figures that are shown in the table of epochs, but not in a step's line."""
SILENCE_S = 60.0
"""Without a progress bar, a step's line is printed if there has been no output for this long."""
REDRAW_S = 0.1


class Console(Callback):
    """A callback that prints a row for each epoch and a line for each --eval-every evaluation.

    On a terminal it also shows a progress bar. With `by_steps` it also prints the figures every --log-every steps.
    """

    def __init__(self, *, by_steps: bool = False) -> None:
        """Set up the output's state. `by_steps` prints a line every --log-every steps, besides the epochs' rows."""
        self._by_steps = by_steps
        self._exit_stack = ExitStack()  # closing it removes the progress bar
        self._bar: Callable[[float | None, Sequence[tuple[str, int]]], None] | None = None
        self._recent: Recent | None = None  # the loss and speed over the last steps
        self._width: int | None = None
        """The terminal's width, or None without a terminal."""
        self._columns = ""  # the table's headings, as last printed
        self._drawn_at = -math.inf  # when the bar was last drawn
        self._printed_at = perf_counter()

    def on_start(self, run: RunState) -> None:
        """On the main rank, print the run's header, and start the progress bar if there is a terminal.

        A rank that has joined a run in progress, to replace a failed one, does neither.
        """
        self._recent = Recent(run)
        self._printed_at = perf_counter()
        if run.is_main and not run.strategy.has_joined:
            size = terminal()
            self._width = None if size is None else size.columns or 80
            for line in header(run).splitlines():
                print(fill(line, self._width, subsequent_indent="  ") if self._width else line, flush=True)
            if self._width and can_show_bar():
                by_lines = MPI.get_vendor()[0] == "Open MPI"  # its launcher forwards only complete lines
                self._bar = self._exit_stack.enter_context(progress_bar(self._width, by_lines=by_lines))

    def on_step(self, run: RunState, result: StepResult) -> None:
        """Record the step, and redraw the progress bar, at most once every REDRAW_S seconds."""
        if not (self._bar and self._recent):
            return
        self._recent.add(run, result)
        if perf_counter() - self._drawn_at < REDRAW_S:
            return
        self._drawn_at = perf_counter()
        progress = run.progress
        shown = cells(self._recent.figures() | {"lr": run.last_lr})
        # On a narrow terminal, the texts with the highest numbers are dropped first.
        words = [
            (f"epoch {_out_of(progress.ending_epoch or progress.epoch + 1, progress.epochs)}", 5),
            (f"step {_out_of(progress.step, progress.max_steps)}", 2),
            (f"loss {shown['loss']}" if "loss" in shown else "", 0),
            (f"lr {shown['lr']}", 4),
            (f"{shown['samples/s']} samples/s" if "samples/s" in shown else "", 3),
            (self._recent.time_left(run), 1),
        ]
        self._bar(fraction_done(run), words)

    def on_log(self, run: RunState, figures: Figures) -> None:
        """Print the step's figures if `by_steps` is set, or if there is no bar and no recent output.

        The loss and the learning rate come first, and figures that belong in the table of epochs are left out. Without
        a progress bar, the line ends with the estimated time left.
        """
        if run.is_main and (self._by_steps or (not self._bar and perf_counter() - self._printed_at > SILENCE_S)):
            time_left = self._recent.time_left(run) if self._recent and not self._bar else ""
            first = {name: figures[name] for name in ("loss", "lr") if name in figures}
            self._print_step(
                run, first | {name: each for name, each in figures.items() if name not in EPOCH_ONLY}, time_left
            )

    def on_evaluation(self, run: RunState, metrics: Mapping[str, float]) -> None:
        """Print the metrics of an --eval-every evaluation. Those at an epoch's end go into its row instead."""
        if run.is_main and run.progress.ending_epoch is None and run.progress.crossed(run.config.eval_every):
            self._print_step(run, metrics)

    def on_epoch(self, run: RunState, figures: Figures) -> None:
        """Print the epoch's row of the table, preceded by the headings whenever the columns change.

        On a narrow terminal, the dispensable columns that do not fit are left out.
        """
        if not run.is_main:
            return
        shown = {"epoch": _out_of(figures.number, run.progress.epochs)} | cells(figures)
        row = {f"{name:>9}": cell for name, cell in shown.items()}
        names = [*row]
        if self._width:
            # A column's position in DISPENSABLE is its priority: `fitting` drops the highest numbers first.
            ranked = [(each, DISPENSABLE.index(each.strip()) + 1) for each in names if each.strip() in DISPENSABLE]
            needed = [each for each in names if each.strip() not in DISPENSABLE]
            kept = needed + fitting(ranked, self._width - len("  ".join(needed)) - 2)
            names = [each for each in names if each in kept]
        if (columns := "  ".join(names)) != self._columns:
            print(columns)
        self._columns = columns
        self._printed_at = perf_counter()
        print("  ".join(row[name].rjust(len(name)) for name in names), flush=True)

    def on_change(self, run: RunState, change: Change) -> None:
        """Log which ranks have failed or joined."""
        if run.is_main:
            logger.warning("%s", change)

    def on_end(self, run: RunState, result: Result) -> None:
        """Remove the progress bar, and print the summary, with the reason if the run failed or stopped early."""
        self._exit_stack.close()
        if not run.is_main:
            return
        if run.is_interrupted:
            where = f"stopped at step {run.progress.step} by {result.stopped_by}"
            last = run.last_checkpoint
            named = run.config.checkpoint
            # If --checkpoint is not the new checkpoint's folder, repeating the command would resume an older one.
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
        """Remove the progress bar, also after an error."""
        self._exit_stack.close()

    def _print_step(self, run: RunState, figures: Mapping[str, Any], left: str = "") -> None:
        """Print one line with the step's number, the figures, and the remaining time `left`, if given."""
        values = ", ".join(filter(None, [*(f"{name} {cell}" for name, cell in cells(figures).items()), left]))
        print(f"step {_out_of(run.progress.step, run.progress.max_steps)}: {values}", flush=True)
        self._printed_at = perf_counter()


def cells(figures: Mapping[str, Any]) -> dict[str, str]:
    """Format figures for display, and return them by column heading.

    Figures that are only logged are skipped, and values that are not finite become "-".
    """
    formatted = {}
    for name, value in figures.items():
        if name not in LOG_ONLY:
            is_finite = isinstance(value, int) or math.isfinite(value)
            form = "" if isinstance(value, int) else FORMATS.get(name, ".4g")
            form = ".3g" if name == "samples_per_s" and value < 100 else form
            formatted[name.replace("_per_", "/").replace("_", " ")] = format(value, form) if is_finite else "-"
    return formatted


def _out_of(number: int, limit: int | None) -> str:
    """Format a counter as "3/10", or as "3" if it has no limit."""
    return f"{number}/{limit}" if limit else str(number)


def header(run: RunState) -> str:
    """Return five lines with the settings that determine the result: ranks, task, model, hyperparameters and MPI."""
    import torch

    strategy = run.strategy
    config = run.config
    library = " ".join(MPI.Get_library_version().replace("Version:", "").split("\n")[0].split(",")[0].split())
    micro_batches = f" in micro-batches of {strategy.micro_batch}" if strategy.micro_batch else ""
    mode = config.options().get("mode")
    pace = config.make_pace()
    summary = ": ".join(filter(None, [mode and f"mode {mode}", strategy.summary]))
    functions = " ".join(f"{name}()" for name in run.task.functions)
    trainable = f"{strategy.parameters - run.frozen_parameters}" if run.frozen_parameters else "all"
    task_functions = functions and f"with {functions}"
    scheduler = "the task's scheduler" if run.task.scheduler and run.learner.scheduler else ""
    lines = [
        [f"hpcdl train: ranks {strategy.ranks}", f"threads {torch.get_num_threads()}", summary],
        [f"task {run.task.name} ({run.task.summary})", task_functions],
        [
            f"parameters {strategy.parameters} ({trainable} trainable)",
            f"device {describe(run.device)}",
            config.precision,
        ],
        [
            f"batch {run.growth.first}{micro_batches}",
            run.optimizer_summary,
            scheduler,
            f"seed {config.seed}",
            str(pace) if pace.step_s else "",
        ],
        [library, _describe_sums(run)],
    ]
    return "\n".join(", ".join(filter(None, words)) for words in lines)


def _describe_sums(run: RunState) -> str:
    """Describe for the header how the ranks' gradients are summed on the host, or sent between GPUs."""
    from hpcdl.runtime.gpu import report
    from hpcdl.train.strategies.sync import SyncStrategy

    if run.device.is_host:
        return f"sums by {kernel.describe()}"
    if run.strategy.comm.size == 1:
        return "sums on the GPU"
    parts = (run.strategy.sums, run.strategy.layout) if isinstance(run.strategy, SyncStrategy) else ()
    algorithms = (getattr(part, "algorithm", None) for part in (*parts, run.config.mode))
    algorithm = next(filter(None, algorithms), "auto")
    return f"collectives of GPU tensors {report.describe(None, run.device, algorithm)}"
