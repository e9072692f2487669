"""--shard model: each rank keeps a shard of the parameters, the gradients and the optimiser's state."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn

import hpcdl
from hpcdl.arrays.device import Device
from hpcdl.comm.waits import watched
from hpcdl.compress import Method
from hpcdl.compress.half import Half
from hpcdl.compress.quantise import QSGD
from hpcdl.compress.wire import Wire
from hpcdl.torch import backend
from hpcdl.torch.ddp.hooks import spans_nodes
from hpcdl.torch.ddp.parallel import overlap_options
from hpcdl.torch.ddp.reducer import own_communicator
from hpcdl.torch.finite import is_finite
from hpcdl.torch.gradients import Gradients
from hpcdl.torch.learner import PRECISIONS
from hpcdl.torch.memory import return_freed_memory
from hpcdl.torch.meshes import group_mesh
from hpcdl.torch.sharded.drop_in.heap import release_freed_memory
from hpcdl.train.config import ConfigError
from hpcdl.train.data import GlobalBatch, MicroBatch
from hpcdl.train.export.output import Streamed, save_output, unwrapped
from hpcdl.train.export.training_record import record_of_run
from hpcdl.train.layouts.pipeline.state import StagedOptimizer
from hpcdl.train.layouts.sharded import ShardedLayout
from hpcdl.train.layouts.sharded_model.building import build_outside_memory
from hpcdl.train.layouts.sharded_model.exact_update import ExactRowGradients, full_tensor
from hpcdl.train.layouts.sharded_model.gradients import RowGradients, ShardScaler
from hpcdl.train.layouts.sharded_model.module import ShardedModel
from hpcdl.train.layouts.sharded_model.narrow import NarrowReduceScatter
from hpcdl.train.layouts.sharded_model.overlap import (
    Overlap,
    OverlappedReduceScatter,
    PlainReduceScatter,
    plain_reduce_scatter,
)
from hpcdl.train.layouts.sharded_model.quantised import QuantisedReduceScatter
from hpcdl.train.layouts.sharded_model.shards import SavedModel, gather_state, local
from hpcdl.train.progress import Interrupted
from hpcdl.train.ranks.consistency import hash_line, spread
from hpcdl.train.ranks.process_group import start_process_group
from hpcdl.train.strategies.base import BeforeBackward, MakeModel
from hpcdl.train.sums.compressed import ONE_NODE_NOTE
from hpcdl.train.task.batch_norm import require_same_backward
from hpcdl.train.task.loss import Loss
from hpcdl.train.task.probing import Access, ProbeError, copy_of, probing, shared_parameters, without_copy
from hpcdl.utils.logs import logger


class ShardedModelLayout(ShardedLayout):
    """torch's `fully_shard` over hpcdl's backend. Forward and backward passes are collective."""

    scaler_type = ShardScaler
    divides_model = True
    _method: Method | None = None
    _quantised: QuantisedReduceScatter | None = None
    _overlap: Overlap | None = None
    _is_compressed = False
    _copy: ShardedModel | ProbeError
    """The model on which the checks at the start run, or why there is none."""

    def scatter_by(self, algorithm: Any, wire_dtype: str | None, method: Method | None) -> None:
        """Refuse a compression that has no reduce-scatter."""
        if method and not isinstance(method, QSGD | Half):
            raise ConfigError(f"--shard model cannot be combined with --compress {method.name}: use qsgd, bf16 or fp16")
        if isinstance(method, QSGD) and self.mode.wire_dtype:
            raise ConfigError(
                "--shard model with --compress qsgd cannot be combined with --wire-dtype: vectors are quantised too, "
                "so no sharded gradient is left for it",
                "wire_dtype",
            )
        super().scatter_by(algorithm, wire_dtype, method)

    def setup(self, make_model: MakeModel, device: Device) -> nn.Module:
        """Build the model outside memory, and put only this rank's shard on its device."""
        start_process_group(self.comm, None, "--shard model")
        algorithm: Any = self.mode.algorithm
        # A group of its own, whose algorithm a checkpoint may change.
        group: Any = dist.new_group(backend="hpcdl", pg_options=backend.options(algorithm=algorithm))
        self._group = group
        return_freed_memory()
        self.model = self.strategy.model = build_outside_memory(lambda: make_model(place=False), self.comm)
        mesh = group_mesh(self._group, device.type)
        shared = [*shared_parameters(self.model)]
        duplicate = None
        try:  # now, as torch cannot copy a sharded model
            duplicate = build_outside_memory(partial(copy_of, self.model), self.comm)
        except ProbeError as error:
            self._copy = error
        self.sharded = ShardedModel(self.model, mesh, device, self.comm)
        if duplicate is not None:
            shards = {name: self.model.get_parameter(name) for name in shared}
            self._copy = ShardedModel(duplicate, mesh, device, self.comm, shards)
        release_freed_memory()
        blocks = len(self.sharded.blocks)
        self.summary = f"model sharded in {blocks} block{'s' * (blocks != 1)}"
        if self._method:
            self.summary += f", gradients compressed by {self._method.name}"
            if device.is_host and not spans_nodes(self.comm):
                logger.info(ONE_NODE_NOTE)
        if self._can_overlap():
            self.sharded.prefetch()
            self._overlap = Overlap(dist.new_group(backend="hpcdl", pg_options=backend.options(algorithm=algorithm)))
            self.summary += ", overlap on"
        if self.scatters:
            self._set_reduction(self._algorithm, self._wire_dtype)
        if not blocks:
            logger.info(
                "the model has no blocks, so each rank gathers all of it for a pass: put its layers into a ModuleList "
                "or Sequential, or name their classes in its _no_split_modules"
            )
        return self.model

    def _can_overlap(self) -> bool:
        """Return whether blocks are gathered and reduced while others compute (a collective call)."""
        from hpcdl.comm.progress import has_threads  # starts MPI

        if self.overlap in ("on", True):
            overlap_options(True, self.comm)  # raises without threads
        return self.wants_overlap and all(watched(self.comm).allgather(has_threads()))

    def set_algorithm(self, algorithm: str, wire_dtype: str | None) -> None:
        """Set the algorithm of the process groups and the dtype of the reduce-scatter."""
        self._group.set_algorithm(algorithm)
        if self._overlap:
            self._overlap.group.set_algorithm(algorithm)
        self._set_reduction(algorithm, wire_dtype)

    def _set_reduction(self, algorithm: Any, wire_dtype: str | None) -> None:
        """Install the blocks' reduce-scatter: overlapped, compressed, both or plain."""
        compressed = self._compressed_reduction(algorithm, wire_dtype)
        overlap = self._overlap
        if overlap:
            self.sharded.reduce_by(partial(OverlappedReduceScatter, overlap, compressed or plain_reduce_scatter))
        elif compressed or self._is_compressed:
            self.sharded.reduce_by(lambda _: compressed or PlainReduceScatter())
        self._is_compressed = compressed is not None

    def _compressed_reduction(
        self, algorithm: Any, wire_dtype: str | None
    ) -> QuantisedReduceScatter | NarrowReduceScatter | None:
        """Return the reduce-scatter that compresses, or sends 16 bits between nodes, if that was asked for."""
        method = self._method
        if isinstance(method, QSGD):
            self._quantised = QuantisedReduceScatter(Wire(own_communicator(self.comm, "gradients"), algorithm), method)
            return self._quantised
        if method or (wire_dtype and spans_nodes(self.comm)):
            dtype = method.dtype if isinstance(method, Half) else getattr(torch, str(wire_dtype))
            wire = Wire(own_communicator(self.comm, "gradients"), algorithm, dtype)
            return NarrowReduceScatter(wire)
        return None

    def make_loss(self) -> Loss:
        """Check the loss on the sharded copy."""
        duplicate = self._copy
        if isinstance(duplicate, ProbeError):
            return self.strategy.check_loss(self.model, without_copy(duplicate))
        access = Access(
            copied=lambda _: nullcontext(duplicate.model),
            anywhere=lambda holds: any(self.strategy.group.gather(holds)),
        )
        return duplicate.run(partial(self.strategy.check_loss, self.model, access))

    def end_checks(self) -> None:
        """Drop the copy."""
        if not isinstance(self._copy, ProbeError):
            self._copy.free()
        self._copy = ProbeError("the checks are over")

    def optimizer(self, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        """Return the optimiser. Raise ValueError if it cannot step on shards."""
        if self.scatters and isinstance(optimizer, torch.optim.LBFGS | torch.optim.SparseAdam):
            raise ValueError(f"--shard model: {type(optimizer).__name__} cannot step on shards: use another optimiser")
        return optimizer

    def gradients(self, optimizer: torch.optim.Optimizer) -> Gradients:
        """Return this rank's rows; after exact sums, with the roundings of whole tensors."""
        return RowGradients(self.sharded) if self.scatters else ExactRowGradients(self.sharded, optimizer)

    def begin_step(self) -> None:
        """Seed the quantisation."""
        if self._quantised:
            self._quantised.begin_step(self.strategy.learner.steps)

    def passes(self, batch: GlobalBatch) -> Sequence[MicroBatch]:
        """Return this rank's micro-batches, padded with fillers to the most that any rank has (a collective call)."""
        local = batch.micro_batches
        max_passes = int(hpcdl.allreduce(np.array([len(local)]), self.comm, op="max")[0])
        return [*local, *(self.strategy.batches.filler() for _ in range(max_passes - len(local)))]

    def backward(self, micro: MicroBatch, samples: int, before_backward: BeforeBackward | None) -> tuple[Tensor, float]:
        """Add a micro-batch's gradient to the shards (a collective call)."""
        with self._autocast(), self.sharded.recasting(PRECISIONS[self.config.precision]):
            value, count = self.sharded.loss(lambda: self.strategy.loss.weighted(self.model, micro, samples))
        if self.strategy.shares_statistics:  # a rank that skips a layer would wait for a block, on another communicator
            require_same_backward(value, self.comm)
        value = self.strategy.learner.backpropagate(before_backward(value, count) if before_backward else value)
        if self._overlap:
            self._overlap.wait()
        return value, count

    def evaluate(self) -> dict[str, float]:
        """Evaluate with the same number of forward passes on every rank."""
        return self._evaluate(self.sharded, poll=self.strategy.poll)

    def try_evaluation(self, batches: int) -> dict[str, float]:
        """Evaluate the copy on the first batches."""
        if isinstance(self._copy, ProbeError):
            raise self._copy
        with probing(self.strategy.host_task) as task:
            return self._evaluate(self._copy, trial=batches, task=task)

    def _evaluate(self, sharded: ShardedModel, **options: Any) -> dict[str, float]:
        if self.strategy.task.test is None:
            return {}
        options |= {"model": sharded.model, "equal_passes": True, "within": self._evaluation_pass}

        def evaluate_or_error() -> dict[str, float] | Interrupted:
            try:
                return self.strategy.evaluate_among(self.strategy.group, **options)
            except Interrupted as error:  # `fully_shard` must finish its forward pass, or the model stays gathered
                return error

        if isinstance(outcome := sharded.run(evaluate_or_error), Interrupted):
            raise outcome
        return outcome

    @contextmanager
    def _autocast(self) -> Iterator[None]:
        """Enter autocast without its cache of cast weights."""
        with (
            torch.autocast(self.strategy.run.device.type, enabled=False, cache_enabled=False),
            self.strategy.learner.autocast(),
        ):
            yield  # the cache would keep a 16-bit copy of every block

    @contextmanager
    def _evaluation_pass(self) -> Iterator[None]:
        """Enclose a forward pass of the evaluation, and check afterwards that all ranks have finished it."""
        with self._autocast():
            yield
        self.sharded.check_same_position()

    def spread(self) -> float:
        """Return the largest difference of a replicated parameter between ranks; infinity if a shard is not finite."""
        are_finite = all(is_finite(local(parameter)) for parameter in self.model.parameters())
        difference = spread(nn.ParameterList(self.sharded.replicated), self.comm)
        return difference if all(self.strategy.group.gather(are_finite)) else math.inf

    def hash_line(self) -> str:
        """Return the line with the whole model's hash, gathering one tensor at a time."""
        return hash_line(self.model, full_tensor)

    def stateful(self) -> dict[str, Any]:
        """Return the model and the optimiser in forms that save by shard."""
        return {"model": SavedModel(self.model), "optimizer": StagedOptimizer(self.strategy.learner.optimizer)}

    def saved(self, average: torch.optim.Optimizer) -> Any:
        """Return the moving average in a form that saves by shard."""
        return StagedOptimizer(average)

    def export(self, directory: Path) -> None:
        """Send rank 0 one tensor at a time. `save_pretrained` gets all at once, in temporary files."""
        model = unwrapped(self.model)
        state = model.state_dict(keep_vars=True)
        tensors = gather_state(state, self.comm, directory if hasattr(model, "save_pretrained") else None)
        save_output(
            directory,
            model,
            self.strategy.task,
            comm=self.comm,
            state=Streamed(state, tensors),
            record=record_of_run(self.strategy.task, self.strategy.batches),
        )
