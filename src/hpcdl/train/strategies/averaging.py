"""Strategies in which each rank takes local steps, and the parameters are averaged at intervals.

The consensus is the one model that stands for all ranks: their mean, or the centre of elastic averaging.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from time import perf_counter
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import nn

import hpcdl
from hpcdl.sgd import ElasticAveraging, Gossip, LocalSGD
from hpcdl.sgd.averaging.base import Averaging, CompressedAveraging
from hpcdl.torch.learner import Learner
from hpcdl.torch.objects import broadcast_parameters
from hpcdl.torch.optim.lars import LARS
from hpcdl.torch.optimizer_state import load_state
from hpcdl.train.config import ElasticConfig, GossipConfig, LocalConfig
from hpcdl.train.data import Batches, GlobalBatch
from hpcdl.train.layouts.base import Layout
from hpcdl.train.progress import Figures, StepResult
from hpcdl.train.step import step
from hpcdl.train.strategies.base import State, Strategy
from hpcdl.train.strategies.own_steps import even_batches, has_users_optimizer, local_scaler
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

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.config import TrainConfig
    from hpcdl.train.task.definition import Task

STEPS_BETWEEN_STOPS = 8
"""The fewest steps between two polls for a stop request, at which ranks wait for each other."""


class AveragingStrategy(Strategy):
    """The ranks are averaged at intervals, and their consensus is evaluated and saved."""

    allows_rank_data = True
    averaging: Averaging
    stops_between_sync_points = True
    _polls_in_step = True

    def make_averaging(self) -> Averaging:
        """Return the object that averages the model over the ranks."""
        raise NotImplementedError

    def make_batches(self) -> Batches:
        """Give every rank an equal share of each batch."""
        return even_batches(self, lockstep=True)

    def make_learner(self, optimizer: torch.optim.Optimizer) -> Learner:
        """Return a learner with a loss scale for this rank alone, so that each rank skips its own steps."""
        self.scaler = local_scaler(self)
        return super().make_learner(optimizer)

    def start(self) -> None:
        """Give all ranks the model of rank 0."""
        self.averaging, self._pace = self.make_averaging(), self.config.make_pace()
        self._layout, self._sums = Layout(self), LocalSums(self)

    @property
    def splits_batches(self) -> bool:
        """Whether a rank's share, on which it takes its own step, is cut into micro-batches."""
        return self._needs_micro_batches(self.data_size)

    def step(self, batch: GlobalBatch) -> StepResult:
        """Take a step on this rank's share of the batch, and average if that is due."""
        start_time = perf_counter()
        learner = self.learner
        every = self.averaging.every
        local_samples = sum(batch.sizes[step_number] for step_number in batch.own)
        # An idle rank steps with a gradient of zeros, so that its momentum and weight decay keep up.
        share = Share(
            self.polled(batch.micro_batches or [self.batches.filler()]), local_samples, batch.samples / self.data_size
        )
        self._sums.pooled = self.pooled if every == 1 else None
        step_number = learner.steps
        result = step(self._layout, self._sums, learner, share)
        if result.skipped:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "Detected call of `lr_scheduler.step")
                learner.advance()  # all ranks keep one schedule
        self.run.device.synchronize()  # or the wait for the step's own kernels would count as communication
        self._pace.wait(self.comm.rank, step_number, start_time)
        computed_time = perf_counter()
        self.averaging.step()
        now = perf_counter()
        sums = {**result.sums, "seconds": now - start_time, "waited_s": result.sums["waited_s"] + now - computed_time}
        if learner.scaler:
            sums["skipped"] = result.skipped
        stop_interval = every * -(-STEPS_BETWEEN_STOPS // every)
        is_sync_point = batch.ends_epoch or learner.steps % stop_interval == 0
        return StepResult(batch.samples, sums, ends_epoch=batch.ends_epoch, is_sync_point=is_sync_point)

    def pooled(self, counts: list[float]) -> list[float]:
        """Return the sums of these counts over the ranks that are averaged after this step."""
        return counts

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Inside, the model is the ranks' mean or their centre, with the counters of rank 0."""
        saved_counters = [(counter, counter.clone()) for counter in self._counters().values()]
        with self.averaging.consensus():
            self._share_counters()
            try:
                yield
            finally:
                for counter, values in saved_counters:
                    counter.copy_(values)

    def settle(self) -> None:
        """Give all ranks the consensus."""
        difference = self.spread()
        self.averaging.settle()
        self._share_counters()
        self.remark = f"before the final average, parameters differed by up to {difference:.3g}"

    def _counters(self) -> dict[str, torch.Tensor]:
        """Return the persistent integer buffers, such as batch norm's step count, which are not averaged."""
        saved = self.model.state_dict().keys()
        return {
            name: buffer
            for name, buffer in self.model.named_buffers()
            if name in saved and not buffer.is_floating_point()
        }

    def _share_counters(self) -> None:
        if counters := self._counters():
            broadcast_parameters(counters, self.comm)

    def epoch_figures(self, mine: Mapping[str, float]) -> Figures:
        """Add the largest number of steps that loss scaling has skipped on any rank."""
        figures = super().epoch_figures(mine)
        if self.learner.scaler:
            figures["skipped"] = math.ceil(max(self.group.gather(mine.get("skipped", 0))))
        return figures

    def recent_figures(self, mine: Mapping[str, float]) -> Figures:
        """Return this rank's statistics alone, as a collective call would delay the ranks that are ahead."""
        return self.figures(mine)

    def settings(self, common: dict[str, Any]) -> dict[str, Any]:
        """Add the sync interval."""
        return common | {"every": self.averaging.every}

    def stateful(self) -> dict[str, Any]:
        """Leave out the optimiser and the loss scale, as each rank has its own."""
        return super().stateful() | {"optimizer": None, "scaler": None}

    def state(self) -> State:
        """Return the state of the averaging, and this rank's model and optimiser."""
        frozen = self.averaging.never_averaged()  # the consensus has them
        model_state = {name: value for name, value in self.model.state_dict().items() if name not in frozen}
        model_state = {
            name: value.clone() if isinstance(value, torch.Tensor) else value for name, value in model_state.items()
        }
        replicated = self.averaging.state_dict() | algorithm_state(self.averaging.algorithm)
        scaler = {"scaler": self.learner.scaler.state_dict()} if self.learner.scaler else {}
        return State(replicated, {"model": model_state, "optimizer": self.learner.optimizer.state_dict(), **scaler})

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Resume each rank's own model; another number of ranks starts from the consensus with new optimisers."""
        self.averaging.load_state_dict(replicated)
        configured = getattr(self.config.mode, "algorithm", None)
        self.averaging.algorithm = resumed_allreduce(configured, self.averaging.algorithm, replicated, self.comm)
        if per_rank:
            self.model.load_state_dict(per_rank["model"], strict=False)
            load_state(self.learner.optimizer, per_rank["optimizer"])
            if self.learner.scaler:
                self.learner.scaler.load_state_dict(per_rank["scaler"])

    @property
    def _interval(self) -> str:
        every = self.averaging.every
        return "every step" if every == 1 else f"every {every} steps"


class CompressedAveragingStrategy(AveragingStrategy):
    """An averaging whose messages can be compressed. `make_averaging` passes it `compression`."""

    averaging: CompressedAveraging

    def __init__(self, task: Task, config: TrainConfig, comm: MPI.Intracomm) -> None:
        super().__init__(task, config, comm)
        self.compression = update_compression(config)

    def start(self) -> None:
        """Refuse an averaging of a subclass that would leave the compression unused."""
        super().start()
        if self.compression and getattr(self.averaging, "compression", None) is not self.compression:
            raise ValueError("--compress and --wire-dtype require that make_averaging passes on the compression")

    def begin_epoch(self, epoch: int) -> None:
        """Also pass the epoch to the compression."""
        super().begin_epoch(epoch)
        if self.compression:
            self.compression.begin_epoch(epoch)

    def step(self, batch: GlobalBatch) -> StepResult:
        """Add the bytes that were sent. The time spent compressing is no communication."""
        result = super().step(batch)
        sums = byte_sums(self.compression)
        if sums:
            result.sums = {**result.sums, **sums, "waited_s": result.sums["waited_s"] - sums["compressing_s"]}
        return result

    def figures(self, sums: Mapping[str, float]) -> Figures:
        """Add the compression ratio and the time spent compressing."""
        return super().figures(sums) | byte_figures(sums)

    def settings(self, common: dict[str, Any]) -> dict[str, Any]:
        """Add the compression."""
        return super().settings(common) | compression_settings(self.compression)

    def state(self) -> State:
        """Add this rank's residuals, and their mean for a resume on another number of ranks."""
        state = super().state()
        if not self.compression:
            return state
        replicated = self.averaging.shared_state_dict() | algorithm_state(self.averaging.algorithm)
        return State(replicated, state.per_rank | {"averaging": self.averaging.own_state_dict()})

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Load the state, with this rank's residuals if the number of ranks is unchanged."""
        super().load_state(replicated | (per_rank or {}).get("averaging", {}), per_rank)


class LocalStrategy(CompressedAveragingStrategy):
    """Local SGD: all ranks continue from the mean of their parameters."""

    name = "local"

    def __init__(self, task: Task, config: TrainConfig, comm: MPI.Intracomm) -> None:
        super().__init__(task, config, comm)
        self.recipe = recipe_for_compression(self.compression, self.recipe)

    def make_optimizer(self, module: nn.Module) -> torch.optim.Optimizer:
        """Leave the momentum to DGC if it keeps it."""
        return adjust_optimizer(self.compression, self.recipe, super().make_optimizer(module))

    def make_averaging(self) -> Averaging:
        """Return `hpcdl.sgd.LocalSGD`."""
        mode = self.config.mode
        assert isinstance(mode, LocalConfig)
        return LocalSGD(
            self.model, self.comm, every=mode.every, algorithm=algorithm_of(mode.algorithm), compress=self.compression
        )

    def pooled(self, counts: list[float]) -> list[float]:
        """Return the sums over all ranks."""
        sums: list[float] = hpcdl.allreduce(np.array(counts, np.float64), self.comm).tolist()
        return sums

    @property
    def summary(self) -> str:  # type: ignore[override]
        """The averaging's interval and algorithm, for the run's output."""
        return summary_with_compression(
            f"averaging {self._interval}, all-reduce {self.averaging.algorithm}", self.compression
        )


class GossipStrategy(CompressedAveragingStrategy):
    """Gossip: random pairs of ranks continue from the mean of their parameters."""

    name = "gossip"
    averaging: Gossip

    def make_averaging(self) -> Averaging:
        """Return `hpcdl.sgd.Gossip`."""
        mode = self.config.mode
        assert isinstance(mode, GossipConfig)
        return Gossip(self.model, self.comm, every=mode.every, seed=self.config.seed, compress=self.compression)

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Load the state. On another number of ranks, reset the pairs' compression reference to the consensus."""
        super().load_state(replicated, per_rank)
        if self.compression and not per_rank:
            self.averaging.settle()

    def pooled(self, counts: list[float]) -> list[float]:
        """Return the sums over this rank and its next partner."""
        return self.averaging.sum_with_next_partner(counts)

    @property
    def summary(self) -> str:  # type: ignore[override]
        """The averaging's interval, for the run's output."""
        return summary_with_compression(f"pairwise averaging {self._interval}", self.compression)


class ElasticStrategy(CompressedAveragingStrategy):
    """EASGD: the ranks and a common centre are pulled towards each other."""

    name = "elastic"
    averaging: ElasticAveraging

    def make_averaging(self) -> Averaging:
        """Return `hpcdl.sgd.ElasticAveraging`."""
        mode = self.config.mode
        assert isinstance(mode, ElasticConfig)
        options: dict[str, Any] = {"every": mode.every, "compress": self.compression}
        if mode.moving_rate is not None:
            options["moving_rate"] = mode.moving_rate
        return ElasticAveraging(self.model, self.comm, algorithm=algorithm_of(mode.algorithm), **options)

    def make_optimizer(self, module: nn.Module) -> torch.optim.Optimizer:
        """Use Nesterov's momentum, which makes it EAMSGD, unless the optimiser is LARS or the task's own."""
        optimizer = super().make_optimizer(module)
        if not has_users_optimizer(self):
            for group in optimizer.param_groups:
                if group.get("momentum") and "nesterov" in group and not isinstance(optimizer, LARS):
                    group["nesterov"] = True
        return optimizer

    @property
    def summary(self) -> str:  # type: ignore[override]
        """The averaging's interval, rate and algorithm, for the run's output."""
        averaging = self.averaging
        text = f"elastic averaging {self._interval}, alpha {averaging.alpha:.4g}, all-reduce {averaging.algorithm}"
        return summary_with_compression(text, self.compression)
