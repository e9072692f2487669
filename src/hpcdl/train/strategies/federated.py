"""Federated averaging as a strategy: one `StepResult` is a round, and an epoch is a training set's worth of samples."""

from __future__ import annotations

import math
import warnings
from bisect import bisect_left
from collections import deque
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from itertools import accumulate as partial_sums
from time import perf_counter
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import torch
from torch import nn

from hpcdl.arrays.device import Device
from hpcdl.data import DataError
from hpcdl.sgd import FederatedAveraging, deal
from hpcdl.sgd.averaging.base import is_averaged, tensors_of
from hpcdl.sgd.federated.clients import Numbers
from hpcdl.torch.learner import rate_of
from hpcdl.train.config import ConfigError, FederatedConfig, TrainConfig
from hpcdl.train.data import Batches, MicroBatch, Samples, make_batches
from hpcdl.train.data.batches import split
from hpcdl.train.data.randomness import seed_of
from hpcdl.train.layouts.base import Layout
from hpcdl.train.optim.optimizers import changed_hyperparameters, hyperparameters
from hpcdl.train.progress import Figures, Interrupted, StepResult
from hpcdl.train.step import step
from hpcdl.train.strategies.base import MakeModel, State, Strategy
from hpcdl.train.strategies.own_steps import local_scaler, new_length_problem
from hpcdl.train.sums.algorithm import algorithm_of, algorithm_state, resumed_allreduce
from hpcdl.train.sums.compressed_updates import (
    adjust_optimizer,
    byte_figures,
    byte_sums,
    compression_settings,
    recipe_for_compression,
    summary_with_compression,
    update_compression,
)
from hpcdl.train.sums.local import LocalSums, Share
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.task.definition import Task

BATCH_SIZE = 32
"""A client's default batch size."""
LABELS_AT_ONCE = 1000
FIRST_SCALE = 2.0**16
"""The loss scale of the first round, torch's default."""
COUNTED_ROUNDS, SAMPLED_ROUNDS = 100_000, 1000
"""The steps of a run with more rounds than the first number are estimated from as many rounds as the second."""
SCALE_GROWTH_STEPS = 2000
"""After this many steps without an overflow the scale doubles, as torch's does."""

type Schedule = list[list[dict[str, Any]]]
"""The hyperparameters of each parameter group at each step of a round."""


class PartialRound(NamedTuple):
    """A round that --max-steps has cut short. A resumed run repeats it from its start."""

    model: dict[str, torch.Tensor]  # before the round, as are the next two
    clients: dict[int, dict[str, Any]]
    scale: tuple[float, int]
    schedule: Schedule  # of the steps that were taken
    seen: int
    sums: dict[str, float]  # of all ranks; they are in the epoch's figures already


class FederatedStrategy(Strategy):
    """In each round, sampled clients train on their own samples, and the model becomes their weighted mean.

    A round counts as many steps as its largest client takes. Every client follows the schedule from the round's start.
    """

    allows_rank_data = True
    name = "federated"
    restores_parameters = True
    _polls_in_step = True

    def __init__(self, task: Task, config: TrainConfig, comm: MPI.Intracomm) -> None:
        super().__init__(task, config, comm)
        assert isinstance(config.mode, FederatedConfig)
        self.mode = config.mode
        if task.train.is_stream:
            raise ConfigError(
                "--mode federated cannot train on a stream: the samples are partitioned among clients by index, so "
                "return a Dataset with __len__ and __getitem__"
            )
        if config.workers:
            raise ConfigError("--mode federated cannot be combined with --workers: each client loads its own batches")
        self.batch_size = config.batch_size or task.train.batch_size or BATCH_SIZE
        self.compression = update_compression(config)
        self.recipe = recipe_for_compression(self.compression, self.recipe)
        self._loss_scale = FIRST_SCALE, 0
        """With fp16, the loss scale that each client starts from, and the steps since it has changed."""
        self._overflows = 0
        """The most steps that one of this rank's clients has skipped in this round."""
        self._partial_round: PartialRound | None = None
        self.dropped = 0
        """How many times a sampled client has not reported."""
        self._cumulative = [(0, 0)]
        """The cumulative samples and steps before each round, computed on demand."""
        self._client_batch_sizes: dict[int, list[int]] = {}
        """The batch sizes of each client of this round."""
        self._polls: Iterator[int] = iter(())
        """Advanced before each pass of this rank's clients, to poll for a signal."""

    @property
    def splits_batches(self) -> bool:
        """Whether a client's batch is cut into micro-batches."""
        return self._needs_micro_batches(ranks=1)

    def setup(self, make_model: MakeModel, device: Device) -> nn.Module:
        """Make the model, and partition the samples among the clients."""
        model = super().setup(make_model, device)
        mode = self.mode
        config = self.config
        samples = self.task.train
        indices = samples.indices
        parts = deal(labels_for_skew(samples, mode.skew), mode.clients, skew=mode.skew, seed=config.seed)
        self.averaging = self.make_averaging(
            model,
            [indices[part] for part in parts],
            optimizer=self.make_optimizer,
            batch_size=self.batch_size,
            fraction=mode.fraction,
            local_epochs=mode.local_epochs,
            drop_out=mode.drop_out,
            drop_last=bool(config.drop_last or samples.drop_last),
            seed=config.seed,
            precision=config.precision,
            clip_norm=config.clip_norm,
            pace=config.make_pace(),
            algorithm=algorithm_of(mode.algorithm),
            compress=self.compression,
        )
        self.averaging.around = self._polling_for_signals
        sizes = sorted(map(len, parts))
        self.summary = (
            f"{mode.clients} clients of {sizes[0]} to {sizes[-1]} samples (skew {mode.skew}), {mode.fraction:.0%} "
            f"sampled per round, local epochs {mode.local_epochs}, client dropout {mode.drop_out:.0%}"
        )
        self.summary = summary_with_compression(self.summary, self.compression)
        if samples.sampler and self.is_main:
            logger.info(
                "the clients divide one epoch of the sampler %s, and shuffle it themselves", samples.sampler.name
            )
        if samples.workers and self.is_main:
            logger.info("the DataLoader's num_workers is not used: each client loads its own batches")
        return model

    def make_averaging(self, model: nn.Module, clients: list[Numbers], **options: Any) -> FederatedAveraging:
        """Return the object that runs the rounds."""
        return FederatedAveraging(model, clients, self.task.mean_loss, self.comm, **options)

    def make_batches(self) -> Batches:
        """Return batches of a client's size, for the checks at the start: clients draw their own."""
        return make_batches(self.task, self.config, 0, 1, batch_size=self.batch_size, group=self.start_group)

    def make_optimizer(self, module: nn.Module) -> torch.optim.Optimizer:
        """Leave the momentum to DGC if it keeps it."""
        return adjust_optimizer(self.compression, self.recipe, super().make_optimizer(module))

    def steps_in(self, epochs: float) -> int:
        """Return the steps of the rounds in these epochs. The sampled clients follow from the seed."""
        target_samples = math.ceil(epochs * len(self.task.train))
        while self._cumulative[-1][0] < target_samples:
            if len(self._cumulative) >= SAMPLED_ROUNDS:
                samples, steps = self._cumulative[SAMPLED_ROUNDS - 1]
                if target_samples * SAMPLED_ROUNDS > samples * COUNTED_ROUNDS:
                    return target_samples * steps // max(1, samples)
            batch_size = self.run.growth.batch(self._cumulative[-1][0] // len(self.task.train))
            samples, steps = _round_totals(self.averaging.batch_sizes(len(self._cumulative) - 1, batch_size=batch_size))
            self._cumulative.append((self._cumulative[-1][0] + samples, self._cumulative[-1][1] + steps))
        return self._cumulative[bisect_left(self._cumulative, (target_samples, 0))][1]

    def steps(self) -> Iterator[StepResult]:
        """Run rounds. The last one is cut short if it would pass the limit of steps."""
        while True:
            with self._undone_if_interrupted():
                result = self._round()
            yield result

    @property
    def passes_ahead(self) -> int:
        """The passes of all clients in the next round, since one rank may run most of them."""
        planned = self.averaging.batch_sizes(self.averaging.rounds - bool(self._partial_round))
        return max(sum(map(len, planned.values())), _round_totals(planned)[0] // (self.micro_batch or self.batch_size))

    def _micro_batch_sizes(self, samples: int) -> list[int]:
        return split(samples, 1, self.micro_batch, self.batches.min_samples)

    @contextmanager
    def _polling_for_signals(self, clients: list[int]) -> Iterator[None]:
        """Poll for signals while this rank trains these clients, as often as the other ranks do."""
        passes = sum(
            len(self._micro_batch_sizes(size)) for client in clients for size in self._client_batch_sizes[client]
        )
        self._polls = self.polled(range(passes))
        try:
            yield
        except Exception:
            deque(self._polls, 0)  # the other ranks hear of the error after their last poll
            raise
        deque(self._polls, 0)

    @contextmanager
    def _undone_if_interrupted(self) -> Iterator[None]:
        """If a signal interrupts the round inside, restore the schedule, the round counter and any partial round."""
        if not self.poll:
            yield
            return
        learner, rounds, partial_round = self.learner, self.averaging.rounds, self._partial_round
        groups = hyperparameters(learner.optimizer)
        current_model = partial_round and self._snapshot_round()
        schedule = deepcopy(learner.scheduler.state_dict()) if learner.scheduler else {}
        try:
            yield
        except Interrupted:
            if current_model:
                self._restore_round(current_model)
            if learner.scheduler:
                learner.scheduler.load_state_dict(schedule)
            for group, values in zip(learner.optimizer.param_groups, groups, strict=True):
                group.update(values)
            self.averaging.rounds, self._partial_round, learner.scaler = rounds, partial_round, None
            raise

    def _round(self) -> StepResult:
        """Run one round. If it repeats a partial round, report only what that one has not counted."""
        averaging = self.averaging
        progress = self.run.progress
        epoch_samples = len(self.task.train)
        self.batches.begin_epoch(progress.epoch)
        if problem := new_length_problem(self):
            raise DataError(problem)
        start_time = perf_counter()
        waited_s = averaging.waited_s
        resumed = self._undo_partial_round()
        round_number = averaging.rounds
        steps_done = len(resumed.schedule)
        samples = progress.samples - resumed.seen
        averaging.batch_size = self.run.growth.batch(samples // epoch_samples)
        if self.compression:
            self.compression.begin_epoch(samples // epoch_samples)
        max_steps = None if progress.max_steps is None else progress.max_steps - progress.step + steps_done
        self._client_batch_sizes = averaging.batch_sizes(round_number, max_steps)
        seen, steps = _round_totals(self._client_batch_sizes)
        snapshot = self._snapshot_round() if steps < _round_totals(averaging.batch_sizes(round_number))[1] else None
        schedule = resumed.schedule + self._advance_schedule(steps - steps_done)
        lr = self.learner.lr
        outcome = averaging.round(max_steps=max_steps, train=partial(self._train_client, round_number, schedule))
        self.dropped += 0 if steps_done else len(outcome.dropped)
        self.remark = self._rounds_summary()
        self.learner.steps += steps - steps_done
        if averaging.weight:
            self.learner.look(outcome.loss)
        totals = {"loss": outcome.loss * averaging.weight if averaging.weight else 0.0, "counted": averaging.weight}
        totals |= {"seen": seen, "skipped": self._update_loss_scale(steps)}
        self._partial_round = snapshot and snapshot._replace(schedule=schedule, seen=seen, sums=totals)
        added = {name: total - resumed.sums.get(name, 0) for name, total in totals.items()}
        skipped = int(added.pop("skipped"))
        # Every rank knows the sums of all clients, and reports an equal part of them.
        sums = {name: total / self.group.size for name, total in added.items()} | byte_sums(self.compression)
        sums |= {"seconds": perf_counter() - start_time, "waited_s": averaging.waited_s - waited_s}
        epoch = progress.epoch
        if not self._partial_round:
            epoch = int(min((samples + seen) // epoch_samples, progress.epochs or math.inf))
        lr = rate_of(schedule[-1][0]) if schedule else lr
        ends_epoch = epoch > progress.epoch
        return StepResult(
            seen - resumed.seen, sums, steps - steps_done, skipped, ends_epoch=ends_epoch, epoch=epoch, lr=lr
        )

    def _snapshot_round(self) -> PartialRound:
        """Return the model, the clients' residuals and the loss scale, as a round without steps."""
        model = {name: value.detach().clone() for name, value in tensors_of(self.model).items() if is_averaged(value)}
        return PartialRound(
            model, self.averaging.uploads.states if self.averaging.uploads else {}, self._loss_scale, [], 0, {}
        )

    def _undo_partial_round(self) -> PartialRound:
        """Restore the state before a partial round, and return that round; an empty one if there is none."""
        partial_round, self._partial_round = self._partial_round, None
        if partial_round is None:
            return PartialRound({}, {}, self._loss_scale, [], 0, {})
        self._restore_round(partial_round)
        self.averaging.rounds -= 1
        return partial_round

    @torch.no_grad()
    def _restore_round(self, snapshot: PartialRound) -> None:
        tensors, self._loss_scale = tensors_of(self.model), snapshot.scale
        for name in snapshot.model.keys() & tensors.keys():
            tensors[name].copy_(snapshot.model[name])
        if uploads := self.averaging.uploads:
            uploads.load(snapshot.clients)

    def _update_loss_scale(self, steps: int) -> int:
        """With fp16, continue from the lowest loss scale of any client. Return the most steps that one has skipped."""
        if self.config.precision != "fp16":
            return 0
        skipped = self._max_overflows()
        scale, good_steps = self._loss_scale[0], self._loss_scale[1] + steps
        if skipped:
            scale = max(1.0, scale * 0.5**skipped)
            good_steps = 0
        elif good_steps >= SCALE_GROWTH_STEPS:
            scale, good_steps = 2 * scale, 0
        self._loss_scale, self._overflows = (scale, good_steps), 0
        return skipped

    def _max_overflows(self) -> int:
        return max(self.group.gather(self._overflows))

    def figures(self, sums: Mapping[str, float]) -> Figures:
        """Add the compression ratio of the clients' uploads."""
        return super().figures(sums) | byte_figures(sums)

    def step_notes(self) -> str:
        """With fp16, add the skipped steps and the loss scale."""
        skipped = sum(epoch.skipped for epoch in self.run.history)
        return f", {skipped} of them skipped; loss scale {self._loss_scale[0]:g}" * (self.config.precision == "fp16")

    def _advance_schedule(self, steps: int) -> Schedule:
        """Advance the schedule, and return the hyperparameters of each parameter group at each of these steps."""
        schedule = []
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")  # only clients' optimisers step
            for _ in range(steps):
                schedule.append(hyperparameters(self.learner.optimizer))
                self.learner.advance()
        return schedule

    def _train_client(
        self, round_number: int, schedule: Schedule, client: int, batches: list[Numbers]
    ) -> tuple[float, ...]:
        """Train one client with a new optimiser. Return the sum of its targets' losses, and their number."""
        averaging = self.averaging
        learner = self.make_learner(self.make_optimizer(self.model))
        learner.scaler = local_scaler(self, init_scale=self._loss_scale[0], growth_interval=len(batches) + 1)
        self.learner.scaler, skipped = learner.scaler, 0  # the backward pass goes through it
        self.training_mode()
        total = targets = 0.0
        layout = Layout(self)
        sums = LocalSums(self, seeded=True)
        for index, (indices, planned) in enumerate(zip(batches, schedule, strict=False)):
            start_time = perf_counter()
            # Only what the schedule changes: an optimiser may adapt its own groups.
            changes = changed_hyperparameters(planned, schedule[index - 1] if index else None)
            for group, values in zip(learner.optimizer.param_groups, deepcopy(changes), strict=False):
                group.update(values)
            micro_batches = self._micro_batches(
                indices, seed_of(self.config.seed, "client", client, round_number, index)
            )
            result = step(layout, sums, learner, Share(micro_batches, len(indices), len(indices)))
            total, targets = total + result.sums["loss"], targets + result.sums["counted"]
            skipped += result.skipped
            averaging.pace.wait(averaging.rank, averaging.steps, start_time)
            averaging.steps += 1
        self.learner.scaler, self._overflows = None, max(self._overflows, skipped)
        return total, targets

    def _micro_batches(self, indices: Numbers, seed: int) -> Iterator[MicroBatch]:
        """Load a client's batch. Its random numbers do not depend on the rank that simulates the client."""
        samples = self.task.train
        sizes = self._micro_batch_sizes(len(indices))
        for number, (size, end) in enumerate(zip(sizes, partial_sums(sizes), strict=True)):
            start_time = perf_counter()
            next(self._polls, None)
            self.averaging.waited_s += perf_counter() - start_time
            micro_indices = indices[end - size : end]
            yield MicroBatch(number, size, seed_of(seed, number), samples.load(micro_indices, seed, end - size))

    def _rounds_summary(self) -> str:
        return f"{self.averaging.rounds} rounds, {self.dropped} client dropout{'s' * (self.dropped != 1)}"

    def settings(self, common: dict[str, Any]) -> dict[str, Any]:
        """Add the settings of the clients and the compression."""
        names = ("clients", "skew", "fraction", "local_epochs", "drop_out")
        return common | {name: getattr(self.mode, name) for name in names} | compression_settings(self.compression)

    def state(self) -> State:
        """Return the number of the next round, from which its clients follow, and all clients' residuals."""
        state: dict[str, Any] = {"rounds": self.averaging.rounds, "seen": self.run.progress.samples}
        state |= {"dropped": self.dropped, "scale": self._loss_scale}
        if uploads := self.averaging.uploads:
            state["clients"] = uploads.gathered(uploads.states)
        if partial_round := self._partial_round:
            model = {name: value.cpu() for name, value in partial_round.model.items()}
            state["cut"] = partial_round._replace(
                model=model, clients=uploads.gathered(partial_round.clients) if uploads else {}
            )._asdict()
        return State(state | algorithm_state(self.averaging.algorithm), {})

    def locate(self) -> None:
        """Do nothing: `load_state` gets the position from the saved round and samples."""

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Load the state, to continue with the next round or to repeat a partial one."""
        progress = self.run.progress
        averaging_state = {name: replicated[name] for name in ("rounds", "clients") if name in replicated}
        self.averaging.load_state_dict(averaging_state | {"steps": progress.step})
        self._loss_scale = replicated.get("scale", self._loss_scale)
        self._partial_round = PartialRound(**replicated["cut"]) if "cut" in replicated else None
        self.averaging.algorithm = resumed_allreduce(
            self.mode.algorithm, self.averaging.algorithm, replicated, self.comm
        )
        progress.samples, self.dropped = replicated["seen"], replicated["dropped"]
        complete_epochs = min(progress.samples // len(self.task.train), progress.epochs or progress.samples)
        # Earlier releases saved between a round and its evaluation.
        if complete_epochs > progress.epoch and self.run.meter.sums and not self._partial_round:
            progress.ending_epoch = complete_epochs
        self.remark = self._rounds_summary()


def _round_totals(batch_sizes: Mapping[int, list[int]]) -> tuple[int, int]:
    """Return the samples of a round, and the steps of its largest client."""
    return sum(map(sum, batch_sizes.values())), max(map(len, batch_sizes.values()), default=0)


def labels_for_skew(samples: Samples, skew: str) -> Numbers:
    """Return the label of each of `samples.indices` if the skew needs them, else zeros."""
    indices = samples.indices
    if not skew.startswith(("labels", "sorted")):
        return np.zeros(len(indices), np.int64)
    try:
        batches = (samples(indices[start : start + LABELS_AT_ONCE]) for start in range(0, len(indices), LABELS_AT_ONCE))
        labels = torch.cat([batch["labels"] if isinstance(batch, Mapping) else batch[1] for batch in batches]).cpu()
    except LookupError, TypeError, RuntimeError:
        labels = torch.empty(0)
    if labels.shape != indices.shape:
        raise ConfigError(
            f'--skew {skew} requires one label for each sample, as batch[1] or batch["labels"]: use --skew sizes'
        )
    return labels.long().numpy()
