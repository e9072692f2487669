"""--shard model: each rank keeps a shard of the parameters, the gradients and the optimiser's state."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor import DTensor
from torch.distributed.tensor.experimental import implicit_replication

import hpcdl
from hpcdl.arrays.device import Device
from hpcdl.comm.waits import watched
from hpcdl.compress.half import Half
from hpcdl.compress.quantise import QSGD
from hpcdl.compress.wire import Wire
from hpcdl.logs import logger
from hpcdl.torch import backend
from hpcdl.torch.ddp.hooks import has_a_wire
from hpcdl.torch.ddp.parallel import overlap_options
from hpcdl.torch.ddp.reducer import own_communicator
from hpcdl.torch.learner import PRECISIONS, Learner
from hpcdl.torch.memory import return_freed_memory
from hpcdl.torch.meshes import group_mesh
from hpcdl.torch.optim.scaler import GradScaler, is_finite
from hpcdl.torch.sharded.heap import release_freed_memory
from hpcdl.torch.sharded.wrapped import restricted
from hpcdl.train.config import ConfigError, TrainConfig
from hpcdl.train.data import GlobalBatch, MicroBatch
from hpcdl.train.export.output import Streamed, save_output, unwrapped
from hpcdl.train.layouts.pipeline.state import StagedOptimizer
from hpcdl.train.layouts.sharded_model.building import build
from hpcdl.train.layouts.sharded_model.module import ShardedModel
from hpcdl.train.layouts.sharded_model.narrow import NarrowReduceScatter
from hpcdl.train.layouts.sharded_model.overlap import (
    Overlap,
    OverlappedReduceScatter,
    PlainReduceScatter,
    plain_reduce_scatter,
)
from hpcdl.train.layouts.sharded_model.quantised import QuantisedReduceScatter
from hpcdl.train.layouts.sharded_model.shards import SavedModel, gathered, local
from hpcdl.train.progress import StepResult
from hpcdl.train.ranks.consistency import spread
from hpcdl.train.ranks.process_group import start_process_group
from hpcdl.train.strategies.base import MakeModel
from hpcdl.train.strategies.compressed import IN_MEMORY, settings_of
from hpcdl.train.strategies.rules import learner_options, loss_scaler
from hpcdl.train.strategies.sharded.step import ShardedStrategy, wants_overlap
from hpcdl.train.task.loss import Loss

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.task.definition import Task


class ShardScaler(GradScaler):
    """Unscales this rank's rows. The ranks agree on an overflow as they always do."""

    def unscale_(self, optimizer: torch.optim.Optimizer) -> None:
        """Show the scaler ordinary tensors (a collective call)."""
        with restricted(optimizer, [[*map(_with_local_gradient, each["params"])] for each in optimizer.param_groups]):
            super().unscale_(optimizer)


def _with_local_gradient(parameter: Tensor) -> Tensor:
    rows = local(parameter)
    rows.grad = None if parameter.grad is None else local(parameter.grad)
    return rows


class ShardLearner(Learner):
    """Steps the optimiser on the shards."""

    sharded: ShardedModel

    def gradients(self) -> Iterator[tuple[str, Tensor]]:
        """Yield this rank's rows."""
        return ((name, local(each)) for name, each in super().gradients())

    def scale_gradients(self, factor: float) -> None:
        """Multiply this rank's rows."""
        for _, each in self.gradients():
            each.mul_(factor)

    def clip_gradients(self) -> None:
        """Clip by the norm of all shards (a collective call)."""
        comm = self.sharded.comm
        own = [local(each) for _, each in super().gradients() if isinstance(each, DTensor) or comm.rank == 0]
        norms = [torch.linalg.vector_norm(each, dtype=torch.promote_types(each.dtype, torch.float32)) for each in own]
        squares = np.zeros(comm.size)
        squares[comm.rank] = float(torch.stack([each.double() for each in norms]).square().sum()) if norms else 0.0
        self.clip_from(math.sqrt(hpcdl.allreduce(squares, comm).sum()))

    def update(self, loss: float, *, rate: float = 1.0) -> bool:
        """Complete the gradients, and step (a collective call)."""
        self.sharded.finish_gradients()
        with implicit_replication():  # a group may hold sharded and replicated parameters
            return super().update(loss, rate=rate)


class ShardedModelStrategy(ShardedStrategy):
    """torch's `fully_shard` over hpcdl's backend. Forward and backward passes are collective."""

    _quantised: QuantisedReduceScatter | None = None
    _overlap: Overlap | None = None
    _is_narrow = False

    def __init__(self, task: Task, config: TrainConfig, comm: MPI.Intracomm) -> None:
        super().__init__(task, config, comm)
        self.method = method = config.make_compression()
        if method and not isinstance(method, QSGD | Half):
            raise ConfigError(f"--shard model cannot be combined with --compress {method.name}: use qsgd, bf16 or fp16")
        if isinstance(method, QSGD) and self.mode.wire_dtype:
            raise ConfigError(
                "--shard model with --compress qsgd cannot be combined with --wire-dtype: vectors are quantised too, "
                "so no sharded gradient is left for it",
                "wire_dtype",
            )

    def setup(self, make_model: MakeModel, device: Device) -> nn.Module:
        """Build the model outside memory, and put only this rank's shard on its device."""
        start_process_group(self.comm, None, "--shard model")
        algorithm: Any = self.mode.algorithm
        # A group of its own, whose algorithm a checkpoint may change.
        self._group: Any = dist.new_group(backend="hpcdl", pg_options=backend.options(algorithm=algorithm))
        return_freed_memory()
        self.model = build(lambda: make_model(place=False), self.comm)
        self.sharded = ShardedModel(self.model, group_mesh(self._group, device.type), device, self.comm)
        release_freed_memory()
        self.scaler = loss_scaler(self.config, self.comm, ShardScaler)
        blocks = len(self.sharded.blocks)
        self.what_is_sharded = f"model sharded in {blocks} block{'s' * (blocks != 1)}"
        if self.method:
            self.what_is_sharded += f", gradients compressed by {self.method.name}"
            if device.is_host and not has_a_wire(self.comm):
                logger.info(IN_MEMORY)
        if self._overlaps():
            self.sharded.prefetch()
            self._overlap = Overlap(dist.new_group(backend="hpcdl", pg_options=backend.options(algorithm=algorithm)))
            self.what_is_sharded += ", overlap on"
        self._set_reduction(self.algorithm)
        if not blocks:
            logger.info(
                "the model has no blocks, so each rank gathers all of it for a pass: put its layers into a ModuleList "
                "or Sequential, or name their classes in its _no_split_modules"
            )
        return self.model

    def _overlaps(self) -> bool:
        """Return whether blocks are gathered and reduced while others compute (a collective call)."""
        from hpcdl.comm.progress import has_threads  # starts MPI

        if self.mode.overlap in ("on", True):
            overlap_options(True, self.comm)  # raises without threads
        return wants_overlap(self.mode, self.comm) and all(watched(self.comm).allgather(has_threads()))

    def set_algorithm(self, algorithm: str) -> None:
        """Tell the process group."""
        self._group.set_algorithm(algorithm)
        if self._overlap:
            self._overlap.group.set_algorithm(algorithm)
        self._set_reduction(algorithm)

    def _set_reduction(self, algorithm: str | Callable[..., Any]) -> None:
        narrow, overlap = self._narrow(algorithm), self._overlap
        if overlap:
            self.sharded.reduce_by(partial(OverlappedReduceScatter, overlap, narrow or plain_reduce_scatter))
        elif narrow or self._is_narrow:
            self.sharded.reduce_by(lambda _: narrow or PlainReduceScatter())
        self._is_narrow = narrow is not None

    def _narrow(self, algorithm: str | Callable[..., Any]) -> QuantisedReduceScatter | NarrowReduceScatter | None:
        """Return the reduce-scatter that compresses, or sends 16 bits between nodes, if that was asked for."""
        method, name = self.method, self.wire_dtype
        if isinstance(method, QSGD):
            self._quantised = QuantisedReduceScatter(Wire(own_communicator(self.comm, "gradients"), algorithm), method)
            return self._quantised
        if method or (name and has_a_wire(self.comm)):
            dtype = method.dtype if isinstance(method, Half) else getattr(torch, str(name))
            wire = Wire(own_communicator(self.comm, "gradients"), algorithm, dtype)
            return NarrowReduceScatter(wire)
        return None

    def make_loss(self) -> Loss:
        """Check it on the sharded model."""
        return self.sharded.run(super().make_loss)

    def make_learner(self, optimizer: torch.optim.Optimizer) -> Learner:
        """Clip by the norm of all shards."""
        if isinstance(optimizer, torch.optim.LBFGS | torch.optim.SparseAdam):
            raise ValueError(f"--shard model: {type(optimizer).__name__} cannot step on shards: use another optimiser")
        learner = ShardLearner(self.model, optimizer, self.task.mean_loss, **learner_options(self.config))
        learner.sharded = self.sharded
        return learner

    def step(self, batch: GlobalBatch) -> StepResult:
        """Seed the quantisation first."""
        if self._quantised:
            self._quantised.begin_step(self.learner.steps)
        return super().step(batch)

    def passes(self, batch: GlobalBatch) -> Sequence[MicroBatch]:
        """Every rank runs as many as the busiest."""
        own = batch.micro_batches
        most = int(hpcdl.allreduce(np.array([len(own)]), self.comm, op="max")[0])
        return [*own, *(self.batches.filler() for _ in range(most - len(own)))]

    def backward(
        self, micro: MicroBatch, samples: int, before: Callable[[Tensor, float], Tensor] | None = None
    ) -> tuple[Tensor, float]:
        """Add a micro-batch's gradient to the shards (a collective call)."""
        with self._autocast(), self.sharded.recasting(PRECISIONS[self.config.precision]):
            value, count = self.sharded.loss(lambda: self.loss.weighted(self.model, micro, samples))
        value = self.learner.backpropagate(before(value, count) if before else value)
        if self._overlap:
            self._overlap.wait()
        return value, count

    def evaluate(self) -> dict[str, float]:
        """Every rank runs the same number of forward passes."""
        if self.task.test is None:
            return {}
        return self.sharded.run(lambda: self.evaluate_among(self.group, equal_passes=True, within=self._evaluating))

    def try_evaluation(self, batches: int) -> dict[str, float]:
        """Every rank runs the same number of forward passes here too."""
        options: dict[str, Any] = {"equal_passes": True, "within": self._evaluating, "trial": batches}
        return self.sharded.run(lambda: self.evaluate_among(self.group, **options))

    @contextmanager
    def _autocast(self) -> Iterator[None]:
        with torch.autocast(self.run.device.type, enabled=False, cache_enabled=False), self.learner.autocast():
            yield  # the cache would keep a 16-bit copy of every block

    @contextmanager
    def _evaluating(self) -> Iterator[None]:
        with self._autocast():
            yield
        self.sharded.meet()

    def spread(self) -> float:
        """Only replicated parameters can differ. It is infinite if a shard is not finite."""
        is_sound = all(is_finite(local(each)) for each in self.model.parameters())
        apart = spread(nn.ParameterList(self.sharded.replicated), self.comm)
        return apart if all(self.group.gather(is_sound)) else math.inf

    def settings(self, common: dict[str, Any]) -> dict[str, Any]:
        """Add the compression. It has no state, so any number of ranks can resume."""
        return common | {"compression": self.method and settings_of(self.method, "flat")}

    def stateful(self) -> dict[str, Any]:
        """The model and the optimiser are saved by shard."""
        sharded = {"model": SavedModel(self.model), "optimizer": StagedOptimizer(self.learner.optimizer)}
        return super().stateful() | sharded

    def export(self, directory: Path) -> None:
        """Send rank 0 one tensor at a time. `save_pretrained` gets all at once, in temporary files."""
        model = unwrapped(self.model)
        state = model.state_dict(keep_vars=True)
        tensors = gathered(state, self.comm, directory if hasattr(model, "save_pretrained") else None)
        save_output(directory, model, self.task, comm=self.comm, state=Streamed(state, tensors))
