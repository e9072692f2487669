"""--shard optimizer: each rank updates one shard of the parameters, through `hpcdl.torch.ShardedOptimizer`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn

from hpcdl.arrays.device import Device
from hpcdl.logs import logger
from hpcdl.torch.ddp.buckets import LEAST_BYTES
from hpcdl.torch.ddp.hooks import has_a_wire
from hpcdl.torch.learner import Learner
from hpcdl.torch.objects import broadcast_parameters
from hpcdl.torch.sharded import ShardedOptimizer
from hpcdl.train.data import GlobalBatch
from hpcdl.train.migrations.released import of_resumed_run
from hpcdl.train.progress import StepResult
from hpcdl.train.strategies.base import MakeModel, State, Strategy
from hpcdl.train.strategies.exact import ExactStrategy
from hpcdl.train.strategies.rules import independence, learner_options, torch_dtype
from hpcdl.train.strategies.sharded.step import ShardedStrategy, wants_overlap
from hpcdl.train.strategies.sync import SyncStrategy

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.config import TrainConfig
    from hpcdl.train.task.definition import Task


class ShardedLearner(Learner):
    """Uses the gradients without gathering them."""

    optimizer: ShardedOptimizer

    def scale_gradients(self, factor: float) -> None:
        """Multiply this rank's term of the mean (a collective call)."""
        with self.optimizer.scaling_gradients(factor):
            super().scale_gradients(factor)

    def clip_gradients(self) -> None:
        """Clip by the norm of all shards (a collective call)."""
        assert self.clip_norm
        self.optimizer.clip_grad_norm_(self.clip_norm)

    def gradients(self) -> Iterator[tuple[str, Tensor]]:
        """Yield this rank's own, which is not collective."""
        with self.optimizer.local_gradients():
            yield from super().gradients()


class ShardedOptimizerStrategy(ShardedStrategy):
    """The optimiser reduces, updates and shares: on one node in a single pass, between nodes beside the computation."""

    def setup(self, make_model: MakeModel, device: Device) -> nn.Module:
        """Give all ranks rank 0's buffers; the optimiser does so with the parameters."""
        self.model = make_model()
        broadcast_parameters([*self.model.named_buffers()], self.comm)
        return self.model

    def make_learner(self, optimizer: torch.optim.Optimizer) -> Learner:
        """Shard the optimiser."""
        options: dict[str, Any] = {"algorithm": self.algorithm, "wire_dtype": torch_dtype(self.wire_dtype)}
        self._kept = self._buckets()
        self._is_small = sum(each.nbytes for each in self.model.parameters()) < LEAST_BYTES
        if self._kept["overlap"] and wants_overlap(self.mode, self.comm):
            options |= {"overlap": True, "bucket_cap_mb": self._kept["bucket_cap_mb"]}
        self._optimizer = _sharded(self, optimizer, broadcast_buffers=False, **options)
        self.what_is_sharded = f"{_words(self._optimizer)}{', overlap on' * self._optimizer.overlaps}"
        return ShardedLearner(self.model, self._optimizer, self.task.mean_loss, **learner_options(self.config))

    def step(self, batch: GlobalBatch) -> StepResult:
        """Unless overlap was asked for, a small model's step includes its all-gather: there is nothing to hide."""
        result = super().step(batch)
        if self._is_small and self.mode.overlap == "auto":
            self.settle()
        return result

    def _buckets(self) -> dict[str, Any]:
        """Return whether there may be buckets, and their cap. The bits depend on both, so a resumed run keeps them."""
        saved = of_resumed_run(self.config, self.comm, lambda state: state.get("common") or {})
        overlap, cap = self.mode.overlap not in ("off", False), self.mode.bucket_cap_mb
        if saved is None or cap is not None:
            return {"overlap": overlap, "bucket_cap_mb": cap}
        if self.mode.overlap == "auto" and not saved.get("overlap", "bucket_cap_mb" in saved):  # releases saved neither
            overlap = False
            if has_a_wire(self.comm):
                logger.info("the run began without overlap, and continues so: --overlap on changes only its rounding")
        return {"overlap": overlap, "bucket_cap_mb": saved["bucket_cap_mb"] if "overlap" in saved else None}

    def accumulating(self) -> AbstractContextManager[object]:
        """Start no reduction."""
        return self._optimizer.no_sync()

    def waited_s(self) -> float:
        """Ask the optimiser."""
        return self._optimizer.waited_s

    def settle(self) -> None:
        """Complete the last all-gather."""
        self._optimizer.wait_for_parameters()

    def state(self) -> State:
        """Add the buckets."""
        return State(super().state().replicated | self._kept, {})

    def set_algorithm(self, algorithm: str) -> None:
        """Tell the optimiser."""
        self._optimizer.set_algorithm(algorithm)
        self._optimizer.set_wire_dtype(torch_dtype(self.wire_dtype))


class AllReducedStrategy(SyncStrategy):
    """The gradients are all-reduced in buckets, which may be compressed or overlapped; only the update is sharded."""

    def __new__(cls, task: Task, config: TrainConfig, comm: MPI.Intracomm) -> Any:
        """Between nodes the optimiser has buckets of its own, which send less, unless they are to be compressed."""
        mode: Any = config.mode
        if not mode.compress and has_a_wire(comm) and wants_overlap(mode, comm):
            return ShardedOptimizerStrategy(task, config, comm)
        return super().__new__(cls)

    def make_learner(self, optimizer: torch.optim.Optimizer) -> Learner:
        """Shard the optimiser."""
        overlap = has_a_wire(self.comm) and wants_overlap(self.mode, self.comm)
        self._optimizer = _sharded(self, optimizer, reduced=True, overlap=overlap)
        return super().make_learner(self._optimizer)

    def settle(self) -> None:
        """Complete the last all-gather."""
        self._optimizer.wait_for_parameters()

    def _describe(self) -> None:
        super()._describe()
        self.summary = f"{_words(self._optimizer)}, {self.summary}"


class ShardedExactStrategy(ExactStrategy):
    """Every rank has the whole exact sum and updates its shard by it, to the bits of the unsharded run."""

    def make_learner(self, optimizer: torch.optim.Optimizer) -> Learner:
        """Shard the optimiser, without the master weights that the unsharded run does not have."""
        sharded = _sharded(self, optimizer, reduced=True, master_weights=False)
        self.summary = f"{_words(sharded)}, {self.summary}"
        return super().make_learner(sharded)


def _sharded(strategy: Strategy, optimizer: torch.optim.Optimizer, **options: Any) -> ShardedOptimizer:
    options["independent"] = independence(strategy.config)
    try:
        return ShardedOptimizer(optimizer, strategy.model, comm=strategy.comm, **options)
    except TypeError as error:  # on all ranks
        raise ValueError(f"--shard optimizer: {error}") from error


def _words(optimizer: ShardedOptimizer) -> str:
    kind = "optimiser whole on every rank" if optimizer.is_replicated else "sharded optimiser"
    return f"{kind}{', one copy of the parameters per node' * optimizer.shares_parameters}"
