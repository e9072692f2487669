"""Fault-tolerant training: a run that loses and gains ranks reaches the same bits as one that does not.

All communication goes through `Survivors`, which says at each all-reduce whether a rank has failed. Those that are left
then repeat the computation among themselves.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from mpi4py import MPI

import hpcdl
from hpcdl.errors import FaultyRankError, HpcdlError
from hpcdl.preemption import Preemption
from hpcdl.survive.survivors import Survivors
from hpcdl.torch.checkpoint import CheckpointError
from hpcdl.torch.nested import moved
from hpcdl.torch.optimizer_state import load_state
from hpcdl.torch.versions import VERSION, version_of
from hpcdl.train.checkpoint.description import require_same
from hpcdl.train.checkpoint.state import load_loop_state, loop_state
from hpcdl.train.data import GlobalBatch
from hpcdl.train.export.output import OutputError
from hpcdl.train.progress import Figures, StepResult
from hpcdl.train.ranks.consistency import max_difference
from hpcdl.train.ranks.group import Group, SingleRankGroup
from hpcdl.train.ranks.members import Change, MemberGroup, Members, UnchangedGroup, handed_over
from hpcdl.train.strategies.base import Strategy, T
from hpcdl.train.strategies.federated_exact import ExactFederatedStrategy
from hpcdl.train.strategies.sync import SyncStrategy
from hpcdl.utils.listing import format_ranks
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from hpcdl.train.callbacks.base import RunState
    from hpcdl.train.config import TrainConfig
    from hpcdl.train.task.definition import Task


def make_survivors(config: TrainConfig, comm: MPI.Intracomm) -> Survivors:
    """Return the ranks as survivors. ValueError without ULFM, or if the algorithm cannot serve any number of ranks."""
    mode: Any = config.mode_options
    algorithm = mode.algorithm or "binary_blocks"
    try:
        return Survivors(comm, policy="raise", algorithm=algorithm, faults=mode.fault)
    except RuntimeError as error:
        raise ValueError(f"--survive: {error}") from error
    except ValueError as error:
        raise ValueError(f"--algorithm {algorithm}: {error}") from error


type Report[R] = tuple[R | None, tuple[type[Exception], str] | None] | None
"""The result of an action and its failure, or None from a rank that did not run it."""


class AmongSurvivors(Strategy):
    """One rank's part in a fault-tolerant run. Its `comm` is COMM_SELF, as no communicator outlives a failure.

    Mix it into a strategy that communicates only through `among` and `group`, and calls `_after_step` after a step.

    - `ranks`: a communicator, or `Survivors`. Whoever makes the strategy closes `survivors` at the end.
    - `handed`: on a rank that joins, what `handed_over` returned.
    """

    run: RunState
    fails_alone = True
    is_lockstep = False
    failed = False
    """Whether too few ranks were left."""

    def __init__(
        self,
        task: Task,
        config: TrainConfig,
        ranks: MPI.Intracomm | Survivors,
        *,
        handed: dict[str, Any] | None = None,
    ) -> None:
        super().__init__(task, config, MPI.COMM_SELF)
        if isinstance(ranks, MPI.Intracomm):
            self.start_comm, self.local_rank = ranks, hpcdl.local_rank(ranks)
            ranks = make_survivors(config, ranks)
        else:
            self.local_rank = ranks.rank
        self.survivors, self._members = ranks, Members(ranks)
        self._group = MemberGroup(self._members)
        self.among, self.group = self._members, self._group
        self._start_ranks: Callable[[int], tuple[int, ...]] | None = None
        """Starts ranks in place of failed ones, on this process's command line. Returns those that have joined."""
        if getattr(config.mode, "replace", False):
            self._start_ranks = partial(ranks.grow, arguments=["-m", "hpcdl", *sys.argv[1:]])
        self._initial_size = ranks.size
        self._unproven = set[int]()
        """The ranks that have joined and have not taken a step yet."""
        self._reported_lost = {failure.rank for failure in ranks.lost}
        self._joining_state, self.has_joined = handed, handed is not None

    @property
    def start_group(self) -> Group:
        """This rank alone, as a rank that joins is built without the others."""
        return SingleRankGroup()

    @property
    def ranks(self) -> int:
        """The number of surviving ranks."""
        return self.survivors.size

    def start(self) -> None:
        """If this rank joins a run, load the state that the others have handed over."""
        super().start()
        self.summary += " among the survivors"
        if (handed := self._joining_state) is not None:
            self._joining_state = None
            self.join(handed)

    def _notify_changes(self, where: str, joined: tuple[int, ...] = ()) -> None:
        """Report the ranks that have failed since the last report, and those that have joined."""
        lost = tuple(failure for failure in self.survivors.lost if failure.rank not in self._reported_lost)
        self._reported_lost.update(failure.rank for failure in lost)
        joined = tuple(rank for rank in joined if rank not in self._reported_lost)
        if lost or joined:
            change = Change(where, lost, joined, self.ranks)
            self.run.notify("on_change", change)
        if self._start_ranks and self._unproven & self._reported_lost:
            # If a replacement fails before its first step, its successors might too, without end.
            self._stop_replacing(
                f"{format_ranks(sorted(self._unproven & self._reported_lost))} ended before a first step"
            )

    # ---- training ------------------------------------------------------------------------------------------------

    def steps(self) -> Iterator[StepResult]:
        """Replace failed ranks before each step, while the batches are at a position that can be handed over."""
        self._replace_failed_ranks()
        for result in super().steps():
            yield result
            self._replace_failed_ranks()

    def _after_step(self, where: str) -> None:
        """Record that all members have completed a step or a round, and report any failures."""
        self._unproven.difference_update(self.survivors.members)
        self._notify_changes(where)

    def stop_flag(self) -> AbstractContextManager[Preemption | None]:
        """Catch no signal: it makes the rank fail, and the others continue."""
        return nullcontext()

    @contextmanager
    def guarded(self) -> Iterator[None]:
        """Fail the run if too few ranks are left. Each logs the error, as it cannot know which others do."""
        try:
            yield
        except FaultyRankError:
            raise  # which ends this rank alone
        except HpcdlError as error:
            folder = self.config.checkpoint
            logger.error("%s%s", error, f"; resume from {folder} with --resume" if folder else "")
            self.failed = True
            self.run.fail(str(error))

    # ---- figures -------------------------------------------------------------------------------------------------

    def evaluate(self) -> dict[str, float]:
        """Evaluate among the members, and again if one fails meanwhile."""
        while True:
            metrics = None
            with suppress(UnchangedGroup.Changed):
                metrics = self.evaluate_among(UnchangedGroup(self._group))
            self._notify_changes(f"the evaluation of epoch {self.run.progress.epoch + 1}")
            if metrics is not None:
                return metrics

    def recent_figures(self, mine: Mapping[str, float]) -> Figures:
        """Return this rank's statistics alone."""
        return self.figures(mine)

    def spread(self) -> float:
        """The largest difference of a parameter between members."""
        return max_difference(self.module, self._allreduce_max)

    def _allreduce_max(self, x: torch.Tensor) -> None:
        while not self._members.reduce(x, "max"):
            pass

    def step_notes(self) -> str:
        """Add the number of failed ranks."""
        lost = len(self.survivors.lost)
        return (f", lost ranks {lost}, left {self.ranks}" if lost else "") + super().step_notes()

    # ---- ranks in place of failed ones ---------------------------------------------------------------------------

    def _replace_failed_ranks(self) -> None:
        """Start as many ranks as are missing, and hand them the run's state."""
        while self._start_ranks and (missing := self._initial_size - self.ranks) > 0:
            where = f"step {self.learner.steps + 1}"
            ranks_before = self.ranks
            problem = None
            joined: tuple[int, ...] = ()
            try:
                joined = self._start_ranks(missing)
            except HpcdlError as error:
                if not self.survivors.has_quorum:
                    raise
                problem = error
            self._notify_changes(where)  # report failures first, so that the new ranks' state has them
            # If no failure explains the shortfall, it would happen again.
            if len(joined) < missing and self.ranks >= ranks_before:
                self._stop_replacing(problem or f"of {missing} that were started {len(joined)} have joined")
            if joined:
                self._unproven.update(joined)
                handed_over(self.survivors, self._handover_state())
                self._notify_changes(where, joined=joined)

    def _stop_replacing(self, reason: object) -> None:
        self._start_ranks = None
        if self.is_main:
            logger.warning("lost ranks are not replaced any more: %s", reason)

    def _handover_state(self) -> dict[str, Any]:
        """Return all the state that a new rank needs, on the host, as that rank has another GPU."""
        parts = {name: value.state_dict() for name, value in self.stateful().items() if value is not None}
        return {
            **moved(parts, torch.device("cpu")),
            "version": VERSION,
            "replicated": self.state().replicated,
            "position": loop_state(self.run),
            "members": (self._initial_size, self._reported_lost, self._unproven, self._start_ranks is not None),
            "settings": self.run.settings,
            "threads": torch.get_num_threads(),
        }

    def join(self, state: dict[str, Any]) -> None:
        """Load the state that a member has handed over. Raise ValueError if it is of another run."""
        version_of(state, "the state of the other ranks")
        require_same("the others are in", state["settings"], self.run.settings, ValueError)
        for name, part in self.stateful().items():
            if part is not None:
                load_state(part, state[name])
        self.load_state(state["replicated"], None)
        load_loop_state(self.run, state["position"])
        self._initial_size, self._reported_lost, self._unproven, replaces = state["members"]
        self._start_ranks = self._start_ranks if replaces else None
        self.has_joined = True
        self._notify_changes(f"step {self.learner.steps + 1}")  # as the others do at this place

    # ---- files ---------------------------------------------------------------------------------------------------

    def write(self, action: Callable[[MPI.Intracomm], T], what: str) -> T | None:
        """Run the action on the lowest member, and on the next if that one fails. Its error is raised on all."""
        while True:
            report: Report[T] = None
            if self._group.rank == 0:
                try:
                    report = (action(MPI.COMM_SELF), None)
                except (CheckpointError, OutputError) as error:
                    report = (None, (type(error), str(error)))
            reports: list[Report[T]] = self._group.gather(report)
            report = reports[0]
            self._notify_changes(what)
            if report is not None:
                result, failure = report
                if failure:
                    raise failure[0](failure[1])
                return result


class SurviveStrategy(AmongSurvivors, SyncStrategy):
    """Synchronous steps among the survivors."""

    def step(self, batch: GlobalBatch) -> StepResult:
        """Take a step with the surviving ranks."""
        result = super().step(batch)
        self._after_step(f"step {self.learner.steps}")
        return result


class SurviveFederatedStrategy(AmongSurvivors, ExactFederatedStrategy):
    """Federated averaging in which the survivors retrain a failed rank's clients of the round."""

    def _round(self) -> StepResult:
        result = super()._round()
        self._after_step(f"round {self.averaging.rounds}")
        return result
