"""What a run calls as it goes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hpcdl.train.loop import Result, Run
    from hpcdl.train.progress import Figures, StepResult
    from hpcdl.train.ranks.members import Change


class Callback:
    """Override the events that you need. All ranks of `run.strategy.group` get each, and may communicate.

    Print and write only where `run.is_main`, and ask at each event: where ranks may fail, that role can move.
    """

    def on_setup(self, run: Run) -> None:
        """The run is built. This comes on every rank of `run.comm`: raise ValueError on all of them to refuse it."""

    def on_start(self, run: Run) -> None:
        """The first step is next. A checkpoint has been loaded if there is one."""

    def on_step(self, run: Run, result: StepResult) -> None:
        """A step was taken. An interval is due if `run.progress.crossed(every)`."""

    def on_log(self, run: Run, figures: Figures) -> None:
        """Another `log_every` steps came to these figures."""

    def on_evaluation(self, run: Run, metrics: Mapping[str, float]) -> None:
        """The test set was evaluated: by steps, or at the end of an epoch before `on_epoch`."""

    def on_epoch(self, run: Run, figures: Figures) -> None:
        """An epoch has ended, or the run ends inside one. `figures` is `run.history[-1]`."""

    def on_change(self, run: Run, change: Change) -> None:
        """Ranks have failed or joined. This may come in the middle of a step: make no collective call."""

    def on_end(self, run: Run, result: Result) -> None:
        """The run has finished, failed or been interrupted. Call `result.fail` to make it a failure."""

    def close(self, error: BaseException | None) -> None:
        """Release what `on_start` has opened. It comes after every `on_end`, or with the run's exception."""

    def state_dict(self) -> dict[str, Any]:
        """Return what a checkpoint is to keep: tensors, DTensors, numbers, strings and their containers.

        If it differs between ranks, each gets its own back. On another number of ranks all get rank 0's, with a
        warning, unless the main rank alone has recorded anything.
        """
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Resume from a `state_dict()` that was not empty."""
