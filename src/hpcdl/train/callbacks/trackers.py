"""--report-to: a run's settings and figures for MLflow and Weights & Biases, through their own libraries."""

from __future__ import annotations

import json
import os
import re
import uuid
from collections.abc import Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from hpcdl.comm.errors import any_problem
from hpcdl.comm.waits import watched
from hpcdl.train.callbacks.logs import Records, json_default
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from hpcdl.train.callbacks.base import RunState
    from hpcdl.train.progress import Result


class Mlflow:
    """A run of MLflow. Its server chooses the id, so the key is a tag."""

    TAG = "hpcdl.run"

    def __init__(self, key: str) -> None:
        import mlflow

        self._mlflow, self._owns_run = mlflow, mlflow.active_run() is None
        if self._owns_run:
            earlier = mlflow.search_runs(filter_string=f"tags.`{self.TAG}` = '{key}'", output_format="list")
            mlflow.start_run(earlier[0].info.run_id if earlier else None, tags={self.TAG: key})

    def describe(self, settings: Mapping[str, Any]) -> None:
        """Log the settings as parameters. These are immutable, so changes of a resumed run become tags."""
        logged = self._mlflow.get_run(self._mlflow.active_run().info.run_id).data.params
        current = {_valid_for_mlflow(name): str(value) for name, value in settings.items()}
        self._mlflow.log_params({name: value for name, value in current.items() if name not in logged})
        self._mlflow.set_tags(
            {f"resumed.{name}": value for name, value in current.items() if logged.get(name, value) != value}
        )

    def log(self, values: Mapping[str, float], step: int) -> None:
        """Queue metrics, so that no rank waits for the server."""
        metrics = {_valid_for_mlflow(name): value for name, value in values.items()}
        self._mlflow.log_metrics(metrics, step, synchronous=False)

    def finish(self, status: int, is_interrupted: bool) -> None:
        """Send what is queued, and end the run unless the program has started it."""
        self._mlflow.flush_async_logging()
        if self._owns_run:
            self._mlflow.end_run("KILLED" if is_interrupted else "FAILED" if status else "FINISHED")


def _valid_for_mlflow(name: str) -> str:
    return re.sub(r"[^\w ./-]", "_", name)


class Wandb:
    """A run of Weights & Biases, whose id is the key."""

    def __init__(self, key: str) -> None:
        import wandb

        self._owns_run = wandb.run is None
        self._run = wandb.run or wandb.init(
            id=os.environ.get("WANDB_RUN_ID") or key, resume=None if "WANDB_RESUME" in os.environ else "allow"
        )
        # Not its own step, which cannot go back to that of a checkpoint.
        for kind in ("train", "eval", "epoch", "end"):
            self._run.define_metric(f"{kind}/*", step_metric="step")

    def describe(self, settings: Mapping[str, Any]) -> None:
        """Update the run's configuration."""
        self._run.config.update(dict(settings), allow_val_change=True)

    def log(self, values: Mapping[str, float], step: int) -> None:
        """Queue metrics."""
        self._run.log({**values, "step": step})

    def finish(self, status: int, is_interrupted: bool) -> None:
        """End the run, unless the program has started it."""
        if self._owns_run:
            if is_interrupted:
                self._run.mark_preempting()
            self._run.finish(exit_code=status)


type Tracker = Mlflow | Wandb
"""One library's run. It is made from a key, and continues the run that has this key if there is one."""

TRACKERS: dict[str, Callable[[str], Tracker]] = {"mlflow": Mlflow, "wandb": Wandb}


class ReportTo(Records):
    """Send the log's records to these trackers. Checkpoints keep a key, by which a resumed run continues theirs."""

    def __init__(self, names: Iterable[str]) -> None:
        self._names = [*dict.fromkeys(names)]
        self._key: str | None = None
        self._trackers: dict[str, Tracker] = {}
        self._result: Result | None = None
        self._is_interrupted = False

    def on_setup(self, run: RunState) -> None:
        """Start the trackers' runs, and refuse this one if that fails."""
        comm = run.strategy.start_comm
        self._key = watched(comm).bcast(self._key or uuid.uuid4().hex)
        problem = self._connect() if run.is_main and not run.strategy.has_joined else None
        if problem := any_problem(comm, problem):
            self.close(None)
            raise ValueError(problem)

    def _connect(self) -> str | None:
        """Start the trackers that are not running. Return an error message if one cannot start."""
        assert self._key is not None
        for name in [wanted for wanted in self._names if wanted not in self._trackers]:
            try:
                self._trackers[name] = TRACKERS[name](self._key)
            except Exception as error:
                if isinstance(error, ModuleNotFoundError) and error.name == name:
                    return f"--report-to {name}: it is not installed: pip install {name}"
                return f"--report-to {name}: {type(error).__name__}: {error}"
        return None

    def open(self, run: RunState) -> None:
        """Send the settings. A rank that takes over from a failed one connects first."""
        if problem := self._connect():
            logger.warning("%s", problem)
        settings = json.loads(json.dumps(self.settings(run), default=json_default))
        given = {key: value for key, value in settings.items() if value is not None}
        self._call_trackers(lambda tracker: tracker.describe(given))

    def write(self, kind: str, step: int, epoch: int, values: Mapping[str, float]) -> None:
        """Send each number under the name that it has in TensorBoard."""
        named = {f"{kind}/{key}": value for key, value in {**values, "epoch": epoch}.items()}
        self._call_trackers(lambda tracker: tracker.log({key: float(value) for key, value in named.items()}, step))

    def on_end(self, run: RunState, result: Result) -> None:
        """Keep the result for `close`, as later callbacks may still mark it as failed."""
        super().on_end(run, result)
        self._result, self._is_interrupted = result, run.is_interrupted

    def close(self, error: BaseException | None) -> None:
        """End the trackers' runs."""
        status = self._result.status if self._result and not error else 1
        is_interrupted = self._is_interrupted or isinstance(error, KeyboardInterrupt)
        self._call_trackers(lambda tracker: tracker.finish(status, is_interrupted))
        self._trackers, self._is_open = {}, False

    def state_dict(self) -> dict[str, Any]:
        """Return the key."""
        return {"key": self._key}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Take the key of the run that is resumed."""
        self._key = state["key"]

    def _call_trackers(self, call: Callable[[Tracker], None]) -> None:
        """Make a call on each tracker. One that raises is dropped with a warning, so that training continues."""
        for name, tracker in [*self._trackers.items()]:
            try:
                call(tracker)
            except Exception as error:
                del self._trackers[name]
                logger.warning("--report-to %s ends here: %s: %s", name, type(error).__name__, error)
