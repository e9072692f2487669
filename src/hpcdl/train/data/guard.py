"""Stops a run whose data is not what one unbroken process would see: at the start, on a resume and in each epoch."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.data import DataError
from hpcdl.torch.checkpoint import CheckpointError
from hpcdl.train.config.modes import ServedConfig
from hpcdl.train.data import Batches, require_plain_iter
from hpcdl.train.data.comparison import OPT_IN, require_equal_epochs, require_same_data
from hpcdl.train.data.fingerprint import digest
from hpcdl.train.data.indexed import IndexedBatches
from hpcdl.train.ranks.group import CommGroup
from hpcdl.train.strategies.base import RunProgress, Strategy
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.config import TrainConfig
    from hpcdl.train.task.definition import Task

WATCHED_BYTES = 16 << 20
"""Data in memory up to this size is checked whole in each epoch, which takes about 0.03 s."""
ORDER, STEPS = "the order", "the number of steps"


class _Run(RunProgress, Protocol):
    """What the guard sees of a `Run`, which documents the members."""

    batches: Batches
    comm: MPI.Intracomm
    config: TrainConfig
    strategy: Strategy
    task: Task

    @property
    def callbacks(self) -> Sequence[object]: ...


class DataGuard:
    """Checks a run's data. Each `check` is a collective call of the ranks that run the loop."""

    def __init__(self, run: _Run) -> None:
        self._run = run
        self._expected: tuple[Path, dict[str, str]] | None = None
        self._checked_epoch: int | None = None
        self._server_digests: dict[str, str] | None = None
        self._has_user_code = any(not type(callback).__module__.startswith("hpcdl.") for callback in run.callbacks)
        """Whether the user's code runs between steps, where it may change the data."""

    @property
    def _is_allowed(self) -> bool:
        return self._run.config.allows("data") or not self._run.task.train.follows_changes

    @property
    def _has_own_batches(self) -> bool:
        return not str(self._run.strategy.make_batches.__module__).startswith("hpcdl.")

    @property
    def _needs_equal_epochs(self) -> bool:
        strategy = self._run.strategy
        steps_together = strategy.is_lockstep or strategy.stops_between_sync_points
        return steps_together and self._run.progress.max_steps is None

    @property
    def _watched(self) -> IndexedBatches | None:
        """The batches, if the user's code may change their data and a look at it disturbs nothing."""
        batches = self._run.batches
        is_watched = self._has_user_code and not self._has_own_batches
        return batches if is_watched and isinstance(batches, IndexedBatches) else None

    def check_start(self) -> None:
        """Raise DataError on all ranks if their data differ, or if a DataLoader's own `__iter__` would be skipped.

        A run that is to be reproducible also needs samples that repeat.
        """
        run, strategy = self._run, self._run.strategy
        group = CommGroup(strategy.start_comm)
        self._has_user_code = any(group.gather(self._has_user_code))  # a callback may be on one rank only
        train = None if self._has_own_batches else run.batches
        if train and self._needs_equal_epochs:
            require_equal_epochs(train, group)
        if not self._is_allowed:
            with raise_on_all_ranks(strategy.start_comm):
                require_plain_iter(train.samples if train else None)
                require_plain_iter(run.task.test)
            test_batch = group.gather(strategy.eval_batch_size)[0]
            may_differ = strategy.allows_rank_data
            require_same_data(train, run.task.test, group, run.config.workers, test_batch, allows_rank_data=may_differ)
        if strategy.is_reproducible and isinstance(run.batches, IndexedBatches):
            self._check_repeatable(run.batches, group)

    def _check_repeatable(self, batches: IndexedBatches, group: CommGroup) -> None:
        """Raise DataError on all ranks if loading the same samples twice gives different values."""
        if batches.samples.generators:
            logger.info(
                "the dataset's own random generator is seeded again for each sample, to be the same on any rank"
            )
        if not self._is_allowed and not all(group.gather(batches.is_repeatable())):
            raise DataError(
                "the dataset returns other values each time a sample is loaded, so the result would not be "
                f"reproducible: draw random numbers from the global generator of torch, NumPy or random. {OPT_IN}"
            )

    # ---- a resume ------------------------------------------------------------------------------------------------

    def digests_to_save(self) -> dict[str, str] | None:
        """Return checksums of the training set as it is now; None unless the user's code may have changed it."""
        return _outline(batches, with_order=batches.step > 0) if (batches := self._watched) else None

    def expect(self, path: Path, digests: dict[str, str] | None, *, has_same_ranks: bool) -> None:
        """Note what `digests_to_save` has returned for the checkpoint that is being resumed."""
        # The order of samplers that yield their rank's shard depends on the number of ranks.
        if digests and not has_same_ranks:
            digests = {name: value for name, value in digests.items() if name != ORDER}
        self._expected = (path, digests) if digests else None

    def check_resume(self, *, is_iterated: bool) -> None:
        """Raise CheckpointError on all ranks unless callbacks have restored their changes of the data.

        `is_iterated` says that the user's loop runs between epochs, as a callback would.
        """
        self._has_user_code |= is_iterated
        run = self._run
        expected, self._expected = self._expected, None
        if not expected or not isinstance(run.batches, IndexedBatches):
            return
        if self._is_allowed or run.progress.done:
            return
        path, digests = expected
        with raise_on_all_ranks(run.strategy.start_comm):
            current = _outline(run.batches, with_order=run.batches.step > 0)
            if run.comm.rank == 0 and (changed := _changed(digests, current)):
                raise CheckpointError(
                    f"the training set is not as it was when {path} was saved ({', '.join(changed)}). A callback that "
                    f"changes it must repeat that in its load_state_dict or on_start. {OPT_IN}"
                )

    # ---- each epoch ----------------------------------------------------------------------------------------------

    def watch_callbacks(self) -> None:
        """Note the training set before `on_start`, if this is a server, whose callbacks the workers do not run."""
        is_server = isinstance(self._run.config.mode, ServedConfig) and self._run.strategy.runs_callbacks
        if is_server and not self._is_allowed and (batches := self._watched):
            self._server_digests = _outline(batches)

    def check_epoch(self) -> None:
        """Before an epoch's first step, stop the run if a change of the data has not reached all ranks alike."""
        run, strategy, batches = self._run, self._run.strategy, self._run.batches
        if self._checked_epoch == run.progress.epoch:
            return
        self._checked_epoch = run.progress.epoch
        if self._has_own_batches or not isinstance(batches, IndexedBatches):
            return
        may_change = self._has_user_code or batches.has_set_epoch or batches.samples.sampler
        if self._server_digests:
            self._require_no_change(self._server_digests, batches)
        elif strategy.group.size > 1 and not strategy.fails_alone and may_change:
            self._require_same_change(batches)

    def _require_same_change(self, batches: IndexedBatches) -> None:
        strategy = self._run.strategy
        may_differ = self._is_allowed or strategy.allows_rank_data
        if may_differ and not self._needs_equal_epochs:
            return
        has_begun = batches.epoch == self._run.progress.epoch  # federated clients draw their own batches
        if has_begun:
            batches.begin_epoch(batches.epoch)
        outlines = strategy.group.gather(_outline(batches, with_order=has_begun))
        for name in (STEPS,) if may_differ else outlines[0]:
            if ranks := [rank for rank, outline in enumerate(outlines) if outline.get(name) != outlines[0].get(name)]:
                raise DataError(
                    f"the ranks' data differ in epoch {self._run.progress.epoch + 1}, rank {ranks[0]} from rank 0 in "
                    f"{name}: change the data in the same way on all ranks{'' if may_differ else f'. {OPT_IN}'}"
                )

    def _require_no_change(self, digests: dict[str, str], batches: IndexedBatches) -> None:
        if changed := _changed(digests, _outline(batches)):
            self._run.fail(
                f"a callback has changed the training set ({', '.join(changed)}), but the workers of --mode "
                f"{self._run.strategy.name} run no callbacks: change it in the dataset's set_epoch. {OPT_IN}"
            )
        elif batches.has_set_epoch:
            batches.begin_epoch(self._run.progress.epoch)
            self._server_digests = _outline(batches)


def _outline(batches: IndexedBatches, *, with_order: bool = False) -> dict[str, str]:
    """Return checksums of the training set that need no sample to be loaded. `with_order` begins the epoch."""
    samples = batches.samples
    outline = {}
    if with_order:
        with suppress(Exception):  # the epoch that needs this order reports the error
            order, steps = batches.current_order()
            outline = {STEPS: str(steps), ORDER: digest(order)}
    outline = {"the length": str(samples.dataset_length)} | outline
    if not samples.is_changed_by_loading:
        outline["the values"] = str(samples.bounded_fingerprint(WATCHED_BYTES))
    return outline


def _changed(saved: dict[str, str], current: dict[str, str]) -> list[str]:
    """Return the names in which two outlines differ. Those that release 0.11.0 saved have further ones."""
    return [name for name in current if saved.get(name, current[name]) != current[name]]
