"""A run's figures for programs to read: log.jsonl, and TensorBoard's scalars."""

from __future__ import annotations

import json
import math
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import is_dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from hpcdl.comm.errors import any_problem
from hpcdl.logs import logger
from hpcdl.train.callbacks.base import Callback
from hpcdl.train.checkpoint.state import folder_problem
from hpcdl.train.config.flat import OPTIONS

if TYPE_CHECKING:
    from hpcdl.train.callbacks.base import RunState
    from hpcdl.train.progress import Figures, Result
    from hpcdl.train.ranks.members import Change
    from hpcdl.train.task.definition import Task


class Records(Callback):
    """Turns events into records of numbers, on the main rank. A log that cannot be written never ends a run."""

    _is_open = False

    def open(self, run: RunState) -> None:
        """Open the log. Called once, when this rank becomes the writer."""
        raise NotImplementedError

    def write(self, kind: str, step: int, epoch: int, values: Mapping[str, float]) -> None:
        """Write one record."""
        raise NotImplementedError

    @staticmethod
    def settings(run: RunState) -> dict[str, Any]:
        """Return the options of the run and of its task; None stands for a default."""
        settings = {**dict.fromkeys(OPTIONS), **run.task.options, **run.config.options(), **run.extra_settings}
        return settings | {"ranks": run.strategy.ranks}

    def on_start(self, run: RunState) -> None:
        """Begin the log."""
        self._open_if_main(run)

    def on_change(self, run: RunState, change: Change) -> None:
        """Open the log if this rank has become the main one."""
        self._open_if_main(run)

    def on_log(self, run: RunState, figures: Figures) -> None:
        """Write a "train" record."""
        self._record(run, "train", run.progress.epoch + 1, figures)

    def on_evaluation(self, run: RunState, metrics: Mapping[str, float]) -> None:
        """Write an "eval" record of an evaluation by steps."""
        if run.progress.crossed(run.config.eval_every):
            self._record(run, "eval", run.progress.epoch + 1, metrics)

    def on_epoch(self, run: RunState, figures: Figures) -> None:
        """Write an "epoch" record."""
        values = run.hyperparameters() | figures
        self._record(run, "epoch", int(values.pop("number")), values)

    def on_end(self, run: RunState, result: Result) -> None:
        """Write an "end" record, if the mode has one."""
        if run.is_main and not run.is_interrupted and (outcome := run.strategy.outcome()):
            self._record(run, "end", run.progress.epoch, outcome)

    def _open_if_main(self, run: RunState) -> bool:
        """Open the log if this is the main rank and it is not open yet. Return whether this is the main rank."""
        if run.is_main and not self._is_open:
            self._is_open = True
            self.open(run)
        return run.is_main

    def _record(self, run: RunState, kind: str, epoch: int, values: Mapping[str, float]) -> None:
        """On the main rank, add the derived figures and write a record."""
        if self._open_if_main(run):
            values = dict(values)
            if "samples_per_s" in values:
                values |= {
                    f"{unit}_per_s": values["samples_per_s"] * count
                    for unit, count in _units_per_sample(run.task).items()
                }
            if "plain_s" in values:  # logs have had both names
                values["plain_reduction_s"] = values["plain_s"]
            self.write(kind, run.progress.step, epoch, values)


class _FolderLog(Records):
    """A log that is written to files in a folder."""

    def __init__(self, folder: str | Path) -> None:
        self.folder = Path(folder)

    def on_setup(self, run: RunState) -> None:
        comm = run.strategy.start_comm
        checks_folder = comm.rank == 0 and not run.strategy.has_joined
        if problem := any_problem(comm, folder_problem("--log-dir", self.folder) if checks_folder else None):
            raise ValueError(problem)

    def _open_if_main(self, run: RunState) -> bool:
        try:
            return super()._open_if_main(run)
        except OSError as error:
            logger.warning("the log ends here, as %s cannot be written: %s", self.folder, error.strerror)
            return True


class JsonLog(_FolderLog):
    """Append one JSON object a line to log.jsonl in a folder. docs/reference/formats.md lists the records."""

    _file: TextIO | None = None

    def open(self, run: RunState) -> None:
        """Write the "start" record."""
        self._file = open(self.folder / "log.jsonl", "a", encoding="utf-8")  # noqa: SIM115 - see close
        self._write_record(
            {"kind": "start", "time": time.time(), "step": run.learner.steps, "settings": self.settings(run)}
        )

    def write(self, kind: str, step: int, epoch: int, values: Mapping[str, float]) -> None:
        """Write a record of numbers. JSON has no NaN, so what is not finite is null."""
        finite = {name: value if math.isfinite(value) else None for name, value in values.items()}
        header = {"kind": kind, "step": step, "epoch": epoch}
        self._write_record(header | finite | header)

    def on_change(self, run: RunState, change: Change) -> None:
        """Write a "loss" record: ranks were lost or have joined."""
        if self._open_if_main(run):
            header = {"kind": "loss", "step": run.learner.steps, "epoch": run.progress.epoch + 1}
            self._write_record({**header, **change._asdict(), "lost": [*map(list, change.lost)]})

    def on_end(self, run: RunState, result: Result) -> None:
        """Write an "end" or a "stop" record, if there is one."""
        super().on_end(run, result)
        if run.is_interrupted and self._open_if_main(run):
            stop = {"reason": run.stopped_by, "checkpoint": str(run.last_checkpoint)}
            self._write_record({"kind": "stop", "step": run.progress.step, **stop})

    def close(self, error: BaseException | None) -> None:
        """Close the file."""
        self._is_open = False
        self._close_file()

    def _close_file(self) -> None:
        file, self._file = self._file, None
        if file:
            with suppress(OSError):  # it tries to flush once more
                file.close()

    def _write_record(self, record: dict[str, Any]) -> None:
        if self._file:
            try:
                self._file.write(json.dumps(record, default=json_default) + "\n")
                self._file.flush()
            except OSError as error:  # a full disk, say
                logger.warning("%s ends here: %s", self._file.name, error.strerror)
                self._close_file()


class TensorBoard(_FolderLog):
    """Write the same figures as TensorBoard's scalars, if tensorboardX is installed."""

    _writer: Any = None

    def open(self, run: RunState) -> None:
        """Start a file, which supersedes the steps after the one that the run resumes from."""
        try:
            from tensorboardX import SummaryWriter
        except ImportError:
            logger.info("no scalars for TensorBoard without tensorboardX: pip install 'hpcdl[log]'")
        else:
            step = run.progress.step
            self._writer = SummaryWriter(str(self.folder), purge_step=step + 1 if step else None)

    def write(self, kind: str, step: int, epoch: int, values: Mapping[str, float]) -> None:
        """Add a scalar for each number."""
        if self._writer:
            for name, value in values.items():
                self._writer.add_scalar(f"{kind}/{name}", value, step)

    def close(self, error: BaseException | None) -> None:
        """Flush and close the file."""
        writer, self._writer, self._is_open = self._writer, None, False
        if writer:
            writer.close()


def _units_per_sample(task: Task) -> dict[str, int]:
    """Return how many characters or images a sample of a built-in task has; nothing for a user's task."""
    if not task.is_built_in or task.name not in ("digits", "text"):
        return {}
    return {"characters": task.options["block_size"]} if task.name == "text" else {"images": 1}


def json_default(value: Any) -> Any:
    """Convert a setting that JSON cannot encode: a dataclass to a dict, anything else to a string."""
    return vars(value) if is_dataclass(value) and not isinstance(value, type) else str(value)
