"""The released classes of the modes with servers: facades over the strategies."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from hpcdl.compat.train_classes.overrides import is_overridden
from hpcdl.compat.train_classes.played import run_by_play, stop_flag
from hpcdl.compat.train_classes.trainer import Figures, OfStrategy, Teller, Trainer
from hpcdl.sgd import Report
from hpcdl.sgd.server.roles import play
from hpcdl.sgd.server.worker import Loss
from hpcdl.train.config import BackupWorkersConfig, ParameterServerConfig
from hpcdl.train.loop import Result


class Served(Trainer):
    """The first ranks hold the parameters, and the others compute gradients. All ranks end with the same model."""

    asynchronous = False
    servers: Any = OfStrategy("servers")
    workers: Any = OfStrategy("workers")
    needed: Any = OfStrategy("gradients")
    batch_size: Any = OfStrategy("global_batch")

    def fit(self) -> Result:
        """Train to the end, and return the result."""
        self._refuse_play("fit")
        return super().fit()

    def _refuse_play(self, method: str) -> None:
        if is_overridden(self, Served, "play"):
            raise TypeError(f"{method}() would not call {type(self).__name__}.play: call run(teller)")

    def train(
        self, epochs: int | None = None, on_step: Callable[[int], bool | None] = lambda samples: None
    ) -> Iterator[Figures]:
        """Yield the figures of each epoch on all ranks, which then have the same model; only rank 0 calls `on_step`.

        The ranks synchronise after each epoch, so none of them may fail. `fit` does not synchronise them.
        """
        self._refuse_play("train")
        progress, run = self._run.progress, self._run
        last = progress.epochs if epochs is None else epochs
        while last is None or progress.epoch < last:
            finished_epochs = len(self.epochs) - run.ends_inside_epoch
            stopped = list[bool]()

            def should_stop(samples: int, stopped: list[bool] = stopped) -> bool:
                stopped[:] = [True] * bool(on_step(samples))
                return bool(stopped)

            with self.strategy.guarded():
                figures = [*super().train(progress.epoch + 1, should_stop)]
            ends = stopped or run.is_stopping or not figures or progress.step == progress.max_steps
            result = self._finish(stopped_by="the end" if ends else None)
            yield from self.epochs[finished_epochs:]
            if result.stopped_by:
                return

    def run(self, teller: Teller) -> int:
        """Train, report each step and epoch to `teller` on rank 0, and return the exit status from `teller.end()`."""
        if is_overridden(self, Served, "play"):
            return run_by_play(self, teller)
        status = 0
        with self.strategy.guarded(), stop_flag(self, teller) as stop:

            def on_step(samples: int) -> bool:
                if stop and stop():
                    teller.halt(stop.reason)  # type: ignore[attr-defined]
                    return True
                return bool(hasattr(teller, "step") and teller.step(samples))

            for epoch in super().train(None, on_step):
                if self.speaks and teller.epoch(epoch):
                    break
            if self.speaks:
                status = teller.end()
        return self._finish(status=status).status

    def _finish(self, **fields: Any) -> Result:
        result: Result = self.strategy.finish(Result(self._run.model, self.epochs, **fields))
        return result

    def play(self, loss: Loss, **options: Any) -> Report:
        """Train with this mode's options on a custom loss, as `hpcdl.sgd.parameter_server` does."""
        length = len(self.task.train)
        order, serving = self.strategy.roles(**{"samples": length * self.recipe.epochs, "every": length} | options)
        return play(self.model, loss, self.optimizer_of, self.comm, order, serving)

    @property
    def seen(self) -> int:
        """The samples since the last complete epoch."""
        samples, length = self._run.progress.samples, self.strategy.epochs.length
        return int(samples % length if length else samples)


class ParameterServer(Served):
    """Asynchronous SGD: workers fetch parameters and push gradients. `ParameterServerConfig` describes the keywords."""

    asynchronous = True

    def __init__(
        self,
        *args: Any,
        servers: int = 1,
        fetch_every: int = 1,
        push_every: int = 1,
        staleness_bound: int | None = None,
        softsync: int | None = None,
        warm_start: int = 0,
        stale_rate: bool = False,
        compensate: str | None = None,
        compensation: float | None = None,
        worker_timeout: float = 60.0,
        **options: Any,
    ) -> None:
        mode = ParameterServerConfig(
            servers=servers,
            fetch_every=fetch_every,
            push_every=push_every,
            staleness_bound=staleness_bound,
            softsync=softsync,
            warm_start=warm_start,
            stale_rate=stale_rate,
            compensate=compensate,
            compensation=compensation or None,
            worker_timeout=worker_timeout,
        )
        super().__init__(*args, mode=mode, **options)


class BackupWorkers(Served):
    """Synchronous SGD with backup workers: rank 0 holds the parameters, and steps with the first gradients to arrive.

    - `backups`: the number of workers that a step does not wait for.
    - `worker_timeout`: continue without a worker that has been silent for this many seconds; 0: never.
    """

    backups: Any = OfStrategy("backups")

    def __init__(self, *args: Any, backups: int = 1, worker_timeout: float = 60.0, **options: Any) -> None:
        super().__init__(*args, mode=BackupWorkersConfig(backups=backups, worker_timeout=worker_timeout), **options)
