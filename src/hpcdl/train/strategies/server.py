"""Strategies with servers: the first ranks hold the parameters, and the others compute gradients.

Only rank 0, the first server, yields steps and runs callbacks. The other ranks serve or work until it ends the run, and
then receive its model and result.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar

import torch
from mpi4py import MPI
from mpi4py.util import pkl5
from torch import nn

from hpcdl.comm.waits import waiting
from hpcdl.diagnostics.job_abort import wait_until_read
from hpcdl.errors import HpcdlError, RankFailedError
from hpcdl.preemption import Preemption
from hpcdl.sgd import Report, Serving
from hpcdl.sgd.server.first import First, Updates
from hpcdl.sgd.server.flat import Flat
from hpcdl.sgd.server.scheduling import Order
from hpcdl.sgd.server.session import Session
from hpcdl.sgd.server.shard import Pieces, States
from hpcdl.survive.pulse import has_ulfm
from hpcdl.torch.learner import Learner, Scheduler
from hpcdl.torch.optim.lars import LARS
from hpcdl.train.config import ConfigError, TrainConfig
from hpcdl.train.config.modes import ServedConfig
from hpcdl.train.data import Batches
from hpcdl.train.optim.schedulers import OnPlateau
from hpcdl.train.progress import Figures, Result, StepResult
from hpcdl.train.ranks.group import SingleRankGroup
from hpcdl.train.strategies.base import State, Strategy, diverged
from hpcdl.train.strategies.own_steps import even_batches, local_scaler, new_length_problem
from hpcdl.train.strategies.server_epochs import Epochs
from hpcdl.train.strategies.server_parts import BoundedSchedule, Signals, WorkerStep, redistribute_worker_states
from hpcdl.train.sums.compressed_updates import (
    adjust_optimizer,
    byte_figures,
    compression_settings,
    recipe_for_compression,
    summary_with_compression,
    update_compression,
)
from hpcdl.train.sums.rules import gradient_rounding
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from hpcdl.train.task.definition import Task

T = TypeVar("T")


class Ending(NamedTuple):
    """The final state of the run, which rank 0 sends to the other ranks with the model."""

    history: list[dict[str, Any]]
    progress: dict[str, Any]
    epoch_samples: int
    result: dict[str, Any]
    error: str | None


class ServedStrategy(Strategy):
    """A step is an update by the servers, and an epoch ends when a training set's worth of samples has counted."""

    allows_rank_data = True
    asynchronous = False
    """Whether each worker goes through its shares at its own speed, instead of computing the servers' current step."""

    def __init__(
        self, task: Task, config: TrainConfig, comm: MPI.Intracomm, *, servers: int, gradients: int, summed: int = 1
    ) -> None:
        """An update takes the `gradients` of that many workers, each the sum of `summed` steps."""
        super().__init__(task, config, comm)
        self.servers = servers
        self.workers = comm.size - servers
        self.gradients = gradients
        self.data_rank, self.data_size = max(0, comm.rank - servers), self.workers
        self.runs_callbacks, self.fails_alone = comm.rank == 0, has_ulfm()
        self.global_batch, self._shares_per_update = self.batch_size, gradients * summed
        self.batch_size = max(1, round(self.global_batch * self._shares_per_update / self.workers))
        self._growth = self.recipe.growth(self.global_batch)
        if limit := self.recipe.grow_batch:  # the recipe counts the samples of an update
            self.recipe = replace(self.recipe, grow_batch=max(1, round(limit * self._shares_per_update / self.workers)))
        # Asynchrony acts like momentum, so there DGC has none unless it is asked for.
        wants_momentum = self.recipe.momentum is not None or config.options().get("compress_nesterov")
        self.compression = update_compression(
            config, momentum=0.0 if self.asynchronous and not wants_momentum else None
        )
        self.recipe = recipe_for_compression(
            self.compression, self.recipe, clips_sum=bool(config.clip_norm and not self.asynchronous)
        )
        self._rounding = gradient_rounding(config, comm)
        self._worker_states: list[dict[str, Any]] = [{} for _ in range(self.workers)]
        """On rank 0, each worker's residuals and loss scale, as they were last known."""
        if task.train.length is not None and task.train.length < self.workers:
            raise ConfigError(
                f"--mode {self.name} needs a sample for each worker ({self.workers}), got {task.train.length}"
            )
        if self.global_batch < self.workers and (self.asynchronous or gradients < self.workers):
            raise ConfigError(
                f"--batch-size must be at least the number of workers ({self.workers}), got {self.global_batch}"
            )
        self._session: Session | None = None
        self._ending: Ending | None = None
        self._optimizer_states: States = {}
        """The servers' optimiser state before the session."""
        self._signals, self._report = Signals(), Report(0, 0, 0.0, 0.0)
        self._first_step = self._first_samples = 0

    def decisions(self) -> tuple[Callable[[range, bool], Order], dict[str, Any]]:
        """Return the factory of a server's `Order` (when it applies gradients), and this mode's fields of `Serving`."""
        raise NotImplementedError

    # ---- building ------------------------------------------------------------------------------------------------

    def make_batches(self) -> Batches:
        """Give every worker an equal share of each batch."""
        batches = even_batches(self, lockstep=False, batch_size=self._growth.batch)
        if getattr(batches, "is_sharded", False):
            raise ConfigError(
                f"--mode {self.name} cannot train on a stream that yields other samples on each rank, as servers read "
                "none of theirs: do not shard it by rank, and seed its shuffle"
            )
        self.epochs = Epochs(batches, self._growth)
        return batches

    @property
    def splits_batches(self) -> bool:
        """Whether an update joins the shares of several workers, or a share is cut into micro-batches."""
        return self.gradients > 1 or self._needs_micro_batches(self._shares_per_update)

    def steps_in(self, epochs: float) -> int | None:
        """Return the number of updates in these epochs if all workers are equally fast. Short batches count too."""
        if self.batches.steps_per_epoch is None:
            return None
        return math.ceil(
            self.epochs.shares(epochs, self.workers, without_empty=self.asynchronous) / self._shares_per_update
        )

    def make_optimizer(self, module: nn.Module) -> torch.optim.Optimizer:
        """Leave the momentum to DGC if it keeps it."""
        return adjust_optimizer(self.compression, self.recipe, self._base_optimizer(module))

    def _base_optimizer(self, module: nn.Module) -> torch.optim.Optimizer:
        return super().make_optimizer(module)

    def make_learner(self, optimizer: torch.optim.Optimizer) -> Learner:
        """Return the learner. Each worker has its own loss scale, and clips its gradient unless the server does."""
        self.scaler = local_scaler(self) if self.comm.rank >= self.servers else None
        learner = super().make_learner(optimizer)
        learner.clip_norm = learner.clip_norm if self.asynchronous else None
        return learner

    def start(self) -> None:
        """Refuse options that servers cannot support. From here on, rank 0 evaluates and saves alone."""
        self._whole_parameters = bool(self.compression) or isinstance(self.learner.optimizer, LARS)
        Flat(self.model, whole_parameters=self._whole_parameters).slices(self.servers)
        if len(self._trainable_names()) < self.servers:  # rounded messages hold whole parameters
            self._rounding = None
        self.summary = summary_with_compression(self.summary, self.compression or self._rounding)
        self._watches_metric = isinstance(self.learner.scheduler, OnPlateau)
        if self._watches_metric and self.servers > 1:
            raise ConfigError(
                f"the task's ReduceLROnPlateau requires --servers 1, as only rank 0 evaluates, got {self.servers}"
            )
        if self.learner.scheduler and not self._watches_metric:
            self.learner.scheduler = BoundedSchedule(self.learner.scheduler, self._planned_steps, 0)
        self.group = SingleRankGroup()

    @property
    def random_stream(self) -> int:
        """A different one on every rank."""
        return self.comm.rank

    def _open_session(self) -> Session:
        """Return the session, which on first use makes this rank a server or a worker (a collective call)."""
        if self._session is None:
            progress = self.run.progress
            self._first_step, self._first_samples = progress.step, progress.samples
            self._worker_step = WorkerStep(self, self.epochs, self.compression, asynchronous=self.asynchronous)
            if self.comm.rank >= self.servers:
                self._worker_step.skip(progress)
            order, serving = self._roles()
            if self.servers > 1:
                with waiting(self.comm, "bcast"):
                    states = pkl5.Intracomm(self.comm).bcast(self._optimizer_states, 0)
                self._optimizer_states = states if self.comm.rank < self.servers else {}
            self._session = Session(self.model, self._shard_optimizer, self.comm, order, serving)
            self._optimizer_states = {}
        return self._session

    def _roles(self) -> tuple[Callable[[range, bool], Order], Serving]:
        """Return the factory of a server's `Order`, and the `Serving` settings."""
        mode, (order, mode_fields) = self.config.mode, self.decisions()
        assert isinstance(mode, ServedConfig)
        return order, Serving(
            samples=1,  # the loop decides when it ends
            seen=self.run.progress.samples,
            worker_state=self._worker_step.state_dict,
            stop=self._signals,
            timeout_s=mode.worker_timeout or math.inf,
            pace=self.config.make_pace(),
            scheduler=self._shard_scheduler,
            on_leave=lambda worker, reason: logger.warning(
                "rank %d %s: the others continue without it", worker, reason
            ),
            compress=self.compression or self._rounding,
            whole_parameters=self._whole_parameters,
            **mode_fields,
        )

    def _shard_optimizer(self, pieces: Pieces) -> torch.optim.Optimizer:
        """Return a server's optimiser for its pieces of the parameters, with the whole model's parameter groups."""
        optimizer = self.make_optimizer(self.model)
        if self.learner.scheduler is None:  # an optimiser may have adapted its rates before a checkpoint
            _copy_rates(self.learner.optimizer, optimizer)
        trainable = [parameter for parameter in self.model.parameters() if parameter.requires_grad]
        optimizer.state.update({trainable[index]: state for index, state in self._optimizer_states.items()})
        return pieces.restrict(optimizer)

    def _shard_scheduler(self, optimizer: torch.optim.Optimizer) -> Scheduler | None:
        scheduler = None if self._watches_metric else self.make_scheduler(optimizer)
        return scheduler and BoundedSchedule(scheduler, self._planned_steps, self.run.progress.step)

    @property
    def _planned_steps(self) -> int | None:
        limit = self.recipe.epoch_limit and self.steps_in(self.recipe.epoch_limit)
        return min(filter(None, [limit, self.recipe.max_steps]), default=None)

    # ---- training ------------------------------------------------------------------------------------------------

    def steps(self) -> Iterator[StepResult]:
        """On rank 0, yield the updates. On the other ranks, serve or work until it ends the run."""
        if self.comm.rank:
            self._serve_or_work()
            return
        server = self._open_session().first
        optimizer = self.learner.optimizer
        while True:
            if problem := self._follow_epoch():
                self.run.fail(problem)
                return
            if self._watches_metric:
                _copy_rates(optimizer, server.shard.optimizer)
            if (updates := server.advance()) is None:
                self.run.fail(f"no worker is left after {self.run.progress.samples} samples")
                return
            _copy_rates(server.shard.optimizer, optimizer)
            epoch = self._epoch_after(updates)
            sums = {
                "loss": updates.loss,
                "counted": updates.weight,
                "seen": updates.samples,
                "seconds": updates.seconds,
            }
            sums |= {"worked_s": updates.worked_s, "waited_s": updates.waited_s}
            if self.compression:
                sums |= {
                    "sent": updates.sent_bytes,
                    "dense": updates.dense_bytes,
                    "compressing_s": updates.compressing_s,
                }
            if self.config.precision == "fp16":
                sums["overflows"] = updates.skipped
            ends_epoch = epoch > self.run.progress.epoch
            yield StepResult(
                updates.samples,
                sums,
                updates.count,
                updates.late,
                ends_epoch=ends_epoch,
                epoch=epoch,
                lr=server.last_lr,
            )

    def _follow_epoch(self) -> str | None:
        """Begin the epoch of indexed data as the workers do, for a test set that shares it. Return any problem."""
        if self.task.train.is_stream:
            return None
        self.batches.begin_epoch(self.run.progress.epoch)
        return new_length_problem(self)

    def _epoch_after(self, updates: Updates) -> int:
        """Return the number of complete epochs after these further updates."""
        progress = self.run.progress
        self.epochs.length = self.epochs.length or self._first_server.epoch_samples
        complete_epochs = self.epochs.after_samples(progress.samples + updates.samples)[0]
        return min(complete_epochs, progress.epochs or complete_epochs)

    def _is_model_needed(self, updates: Updates) -> bool:
        """Return whether a callback or a limit needs the model as it is after these further updates."""
        progress, config = self.run.progress, self.config
        step = progress.step + updates.count
        intervals = (config.eval_every, config.checkpoint_every, config.log_every)
        ends_epoch = self._epoch_after(updates) > (progress.ending_epoch or progress.epoch)
        ends_interval = any(every and step % every == 0 for every in intervals)
        return ends_epoch or step == progress.max_steps or ends_interval

    @property
    def _first_server(self) -> First:
        assert self._session is not None
        return self._session.first

    @property
    def _is_lead_server(self) -> bool:
        return self._session is not None and self.comm.rank == 0

    def consensus(self) -> AbstractContextManager[object]:
        """Gather the servers' parameters into rank 0's model."""
        if self._is_lead_server:
            self._first_server.gather(states=True)  # now, as the servers continue while it is evaluated
            if self.config.checkpoint:
                self._gather_worker_states()
        return nullcontext()

    def _gather_worker_states(self) -> None:
        """Fetch the workers' residuals and loss scales, if they have any."""
        if self.compression or self.config.precision == "fp16":
            self._first_server.gather_workers()
            for rank, state in self._first_server.worker_states.items():
                self._worker_states[rank - self.servers] = state

    def evaluate(self) -> dict[str, float]:
        """Evaluate on rank 0, which serves between two batches so that the workers continue."""
        progress = self.run.progress
        is_last = progress.done or self.run.is_stopping or (progress.ending_epoch or -1) == progress.epochs

        def before_batch() -> AbstractContextManager[Any]:
            if self._is_lead_server and not is_last and not self._watches_metric:
                self._first_server.serve_ahead(self._is_model_needed)
            return self.learner.autocast()

        return {} if self.comm.rank else self.evaluate_among(self.group, within=before_batch, poll=self.poll)

    def stop_flag(self) -> AbstractContextManager[Preemption | None]:
        """Catch signals on rank 0. The other ranks report theirs between two gradients, or while they wait."""
        self._signals = Signals(lambda: self._is_lead_server and self._open_session().is_asked_to_stop())
        return self._signals

    # ---- the end -------------------------------------------------------------------------------------------------

    def _serve_or_work(self) -> None:
        """On the ranks other than 0: serve or work until rank 0 ends the run."""
        if self._ending is None:
            catches_signals = self.config.checkpoint and threading.current_thread() is threading.main_thread()
            with self._signals if catches_signals else nullcontext():
                self._ending = self._open_session().follow(self._worker_step, self._signals)[1]
            self._session = None
            self.batches.close()

    def _end_session(self, result: dict[str, Any], error: str | None = None) -> None:
        """On rank 0: send the model and the result to all ranks. Abort the job if some no longer respond."""
        session = self._open_session()
        status = result.get("status", 1)
        self.consensus()
        history = [dict(epoch) for epoch in self.run.history]
        absent = session.end(status, Ending(history, self.run.progress.state_dict(), self.epochs.length, result, error))
        self._optimizer_states, self._session = session.first.states, None
        if absent:  # MPI_Finalize would wait for them for ever
            wait_until_read()
            self.comm.Abort(status)

    @contextmanager
    def guarded(self) -> Iterator[None]:
        """If rank 0 raises, release the other ranks, which then raise too."""
        try:
            yield
        except Exception as error:
            if self._is_lead_server and not isinstance(error, RankFailedError):
                self._end_session({}, f"{type(error).__name__}: {error}")
            raise

    def finish(self, result: Result) -> Result:
        """End the run, and give all ranks the model and the result of rank 0."""
        if self.comm.rank == 0:
            self._end_session({name: getattr(result, name) for name in ("status", "problem", "stopped_by", "lines")})
            return result
        self._serve_or_work()
        ending, self._ending = self._ending, None
        assert ending is not None
        if ending.error:
            raise HpcdlError(f"rank 0, the first server, has failed: {ending.error}")
        self.run.history[:] = map(Figures, ending.history)
        self.run.progress.load_state_dict(ending.progress)
        self.learner.steps, self.epochs.length = self.run.progress.step, ending.epoch_samples
        return replace(result, history=self.run.history, **ending.result)

    # ---- figures -------------------------------------------------------------------------------------------------

    def figures(self, sums: Mapping[str, float]) -> Figures:
        """Return the mean loss, the speed, and the fraction of the workers' time in which they waited."""
        seconds = sums.get("seconds")
        worked_s = sums.get("worked_s")
        speed = sums["seen"] / seconds if seconds else math.nan
        waited = sums["waited_s"] / worked_s if worked_s else 0.0
        return (
            super().figures(sums) | {"samples_per_s": speed, "communication": waited} | byte_figures(sums, "worked_s")
        )

    def epoch_figures(self, mine: Mapping[str, float]) -> Figures:
        """Return an epoch's statistics from rank 0's sums. Late gradients and overflows count as skipped."""
        skipped = self.run.progress.skipped + round(mine.get("overflows", 0))
        return self.figures(mine) | {"skipped": skipped}

    def spread(self) -> float:
        """Return 0: there is one model, that of the servers."""
        return 0.0

    def first_not_finite(self) -> str | None:
        """Describe the update and the rank of the first non-finite loss, or return None."""
        first = self._report.not_finite
        return first and f"update {self._first_step + first[0]} from rank {first[1]}"

    def report(self, seconds: float) -> tuple[list[str], str | None]:
        """Say how fast the run was, how stale the gradients were, and which workers were late or lost."""
        if self._is_lead_server:
            self._report = self._first_server.report()
            self.consensus()
            # A frozen worker may only be found now; the report shares `left` with the server.
            self._first_server.collect()
        elif not self._report.seconds:
            return [f"nothing is left to do after {self.run.progress.step} updates"], None
        report = self._report
        lines = [
            f"{report.seconds:.1f} s, {report.updates} updates, {self._speed:.0f} samples/s; the server was busy "
            f"{report.cpu_s / report.seconds:.1%} of the time"
        ]
        if self.asynchronous and report.staleness:
            total = sum(report.staleness.values())
            mean = sum(staleness * count for staleness, count in report.staleness.items()) / total
            shares = ", ".join(f"{staleness}: {count / total:.1%}" for staleness, count in report.staleness.items())
            lines.append(f"staleness: mean {mean:.2f}, max {max(report.staleness)}; distribution {shares}")
        if report.late:
            late = ", ".join(f"rank {rank}: {count}" for rank, count in report.late.items())
            lines.append(f"gradients that came too late: {late}")
        lines += [f"rank {rank} {reason}" for rank, reason in report.left.items()]
        history = self.run.history
        return lines, diverged(history[-1], self.first_not_finite()) if history else None

    @property
    def _speed(self) -> float:
        return (self._report.samples - self._first_samples) / self._report.seconds

    def outcome(self) -> dict[str, float]:
        """Return the numbers of `report` by name."""
        report = self._report
        if not report.seconds:
            return {}
        values = {"seconds": report.seconds, "server_cpu_s": report.cpu_s, "left": float(len(report.left))}
        values |= {"samples_per_s": self._speed} | {f"left_{rank}": 1.0 for rank in report.left}
        values |= {f"staleness_{stale}": float(times) for stale, times in report.staleness.items()}
        return values | {f"late_{rank}": float(times) for rank, times in report.late.items()}

    # ---- files ---------------------------------------------------------------------------------------------------

    def settings(self, common: dict[str, Any]) -> dict[str, Any]:
        """Leave out the learning rates and the length, as servers recompute their schedule on a resume."""
        fixed = {name: value for name, value in common.items() if name not in self.run.initial_rates}
        fixed |= {"batch_size": self.global_batch, "schedule": self.recipe.schedule}
        if limit := self.config.recipe.grow_batch:  # the position in the data depends on them
            fixed |= {"milestones": common["milestones"], "gamma": common["gamma"]}
        return fixed | {"grow_batch": limit} | compression_settings(self.compression)

    def stateful(self) -> dict[str, Any]:
        """Leave out the optimiser, which is the servers', and a schedule that they compute again."""
        return (
            super().stateful()
            | {"optimizer": None, "scaler": None}
            | ({} if self._watches_metric else {"scheduler": None})
        )

    def state(self) -> State:
        """Return the optimiser state of whole parameters, from which any number of servers can resume."""
        self.consensus()
        states = self._first_server.states if self._is_lead_server else self._optimizer_states
        names = self._trainable_names()
        state = {
            "optimizer": {names[index]: parameter_state for index, parameter_state in states.items()},
            "length": self.epochs.length,
        }
        if self._is_lead_server:
            self._gather_worker_states()
        if any(self._worker_states):
            state |= {"workers": self._worker_states, "gradients": self.gradients}
        return State(state | {"samples": self.run.progress.samples}, {})

    def locate(self) -> None:
        """Do nothing: `load_state` gets the position from the saved samples."""

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Load the servers' optimiser state, which old checkpoints lack, and each worker's residuals and loss scale."""
        saved = replicated.get("optimizer", {}) if self.comm.rank == 0 else {}
        self._optimizer_states = {
            index: saved[name] for index, name in enumerate(self._trainable_names()) if name in saved
        }
        self.epochs.length = self.epochs.length or replicated.get("length", 0)
        self.run.progress.samples = replicated["samples"]
        if "workers" in replicated:
            states = redistribute_worker_states(
                replicated["workers"], self.workers, self.gradients / replicated["gradients"]
            )
            self._worker_states = list(states) if self.comm.rank == 0 else self._worker_states
            worker_state = states[self.data_rank] if self.comm.rank >= self.servers else {}
            if worker_state and self.compression:
                self.compression.load_state_dict(worker_state["compression"])
            if worker_state and self.learner.scaler:
                self.learner.scaler.load_state_dict(worker_state["scaler"])

    def _trainable_names(self) -> list[str]:
        return [name for name, parameter in self.model.named_parameters() if parameter.requires_grad]

    def write(self, action: Callable[[MPI.Intracomm], T], what: str) -> T | None:
        """Run the action on rank 0 alone."""
        return None if self.comm.rank else action(MPI.COMM_SELF)


def _copy_rates(source: torch.optim.Optimizer, target: torch.optim.Optimizer) -> None:
    for source_group, target_group in zip(source.param_groups, target.param_groups, strict=True):
        if "lr" in source_group:
            target_group["lr"] = source_group["lr"]
