"""Pipeline and tensor parallelism: each replica of the model is cut into stages on several ranks."""

from __future__ import annotations

import math
from collections import OrderedDict
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from time import perf_counter
from typing import TYPE_CHECKING, Any, TypeVar, cast

import numpy as np
import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.tensor.experimental import implicit_replication

import hpcdl.torch
from hpcdl.arrays.device import Device
from hpcdl.comm.channel import channel
from hpcdl.comm.errors import together
from hpcdl.comm.launch import cores_per_rank
from hpcdl.comm.waits import watched
from hpcdl.logs import logger
from hpcdl.torch.backend.group import ProcessGroupHpcdl
from hpcdl.torch.exact.replay import keeping_random_states, seed_all
from hpcdl.torch.learner import Learner, autocast
from hpcdl.torch.pipeline.link import pack
from hpcdl.torch.pipeline.stages import Mesh, Pipeline, mesh_of, own
from hpcdl.train.config import PipelineConfig
from hpcdl.train.config.fields import changed, flag
from hpcdl.train.data import Batches, GlobalBatch, MicroBatch, make_batches
from hpcdl.train.evaluation.evaluate import TrialError
from hpcdl.train.export.output import Streamed, save_output
from hpcdl.train.layouts.pipeline import calls
from hpcdl.train.layouts.pipeline.sharded import ShardedStageOptimizer
from hpcdl.train.layouts.pipeline.state import (
    StagedModel,
    StagedOptimizer,
    gathered,
    load_stage_optimizer,
    skeleton,
)
from hpcdl.train.progress import Figures, StepResult
from hpcdl.train.ranks.consistency import spread
from hpcdl.train.ranks.placement import total_of
from hpcdl.train.ranks.process_group import start_process_group
from hpcdl.train.strategies.algorithm import RELEASED, algorithm_of, algorithm_state, resumed_algorithm
from hpcdl.train.strategies.base import State, Strategy
from hpcdl.train.strategies.compressed_updates import (
    adjusted,
    byte_figures,
    byte_sums,
    compression_settings,
    described,
    recipe_with,
    update_compression,
)
from hpcdl.train.strategies.rules import gradient_rounding, independence, learner_options, loss_scaler
from hpcdl.train.task.checks import check_task
from hpcdl.train.task.loss import Loss, cross_entropy

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.config import TrainConfig
    from hpcdl.train.task.definition import Task

T = TypeVar("T")


class PipelineStrategy(Strategy):
    """Synchronous SGD by replicas, each a pipeline of stages: a step is that of one process on the global batch.

    `model` has this rank's layers, and all others on the meta device. The task's functions run on the last stage, with
    its copy of the batch: the loss once up to its call of the model, whose argument goes to the first stage, and again,
    with the same random numbers, when the output has arrived.
    """

    name = "pipeline"
    is_lockstep = True
    pipeline: Pipeline
    overlaps = False
    _sharded: ShardedStageOptimizer | None = None

    def __init__(self, task: Task, config: TrainConfig, comm: MPI.Intracomm) -> None:
        super().__init__(task, config, comm)
        self.mode = mode = config.mode if isinstance(config.mode, PipelineConfig) else PipelineConfig()
        start_process_group(comm, algorithm_of(mode.algorithm))
        self.mesh = mesh_of(mode.stages, mode.split)
        self.data_rank, self.data_size = self.mesh.replica, self.mesh.shape[0]
        self._replicas = _Replicas(self.mesh)
        self._leader = (mode.stages - 1) * mode.split
        """The first rank of the first replica's last stage."""
        samples = -(-self.batch_size // self.data_size)
        self._count = -(-samples // config.micro_batch) if config.micro_batch else 2 * mode.stages
        self.micro_batch = config.micro_batch or -(-samples // self._count)
        self.compression = update_compression(config)
        self.recipe = recipe_with(self.compression, self.recipe, clips_sum=bool(config.clip_norm))
        self.needs_same_ranks = self.compression is not None  # residuals are each rank's own
        self._rounding = gradient_rounding(config, comm) if self.data_size > 1 and not self.is_reproducible else None
        self._use(mode.algorithm)

    def _use(self, algorithm: Any) -> None:
        """Sum over replicas and parts of layers by this algorithm; None leaves that of the process group."""
        groups: list[Any] = [self.mesh.mesh.get_group(name) for name in ("data", "part")]
        groups = [each for each in groups if isinstance(each, ProcessGroupHpcdl)]
        for group in groups if algorithm else ():
            group.set_algorithm(algorithm)
        self.algorithm = algorithm or (groups[0].algorithm("allreduce") if groups else "auto")
        self._describe()

    def _describe(self) -> None:
        mode, algorithm = self.mode, getattr(self.algorithm, "__name__", self.algorithm)
        self.summary = described(
            f"{self.data_size} replicas x {mode.stages} stages x {mode.split} parts of layers, "
            f"{'sharded optimiser, ' * bool(mode.shard)}{self._reduction()}"
            f"{mode.pipeline_schedule} with {self._count} micro-batches, {algorithm}",
            self.compression or self._rounding,
        )

    def _reduction(self) -> str:
        buckets = f"buckets of {self.mode.bucket_cap_mb:g} MiB, overlap {'on' if self.overlaps else 'off'}, "
        return buckets if self.data_size > 1 else ""

    @property
    def replicas_comm(self) -> MPI.Intracomm:
        """The ranks that hold the same part of the same stage. Its first use is a collective call."""
        comm, each = self.comm, self.mode.stages * self.mode.split
        split = partial(watched(comm).Split, comm.rank % each, comm.rank)
        return channel(comm).other(f"replicas of {each} ranks", cast("Callable[[], MPI.Intracomm]", split))

    # ---- building ------------------------------------------------------------------------------------------------

    def setup(self, make_model: Callable[..., nn.Module], device: Device) -> nn.Module:
        """Build the model, and keep this rank's stage, whose layers have the names that they have in the whole."""
        whole = make_model(place=self.config.device is None)  # which then only looks where the model is
        mode, has_spare_core = self.mode, cores_per_rank(self.comm) > 1
        self.overlaps = mode.overlap == "on" or (mode.overlap == "auto" and (has_spare_core or not device.is_host))
        self._describe()
        given = [name for name, value in changed(mode) if value != "off"]
        asked = [name for name in given if name in ("bucket_cap_mb", "overlap", "shard")]
        for name in asked if self.data_size == 1 else ():
            logger.info("%s applies among replicas, and these ranks are only one", flag(name))
        with together(self.comm):  # one stage may not fit on its GPU
            self.pipeline = Pipeline(
                whole,
                self.mesh,
                loss=None,
                # Exact sums have the same micro-batches on any stages, even too few to fill them.
                micro_batches=max(self._count, mode.stages) if self.is_reproducible else self._count,
                schedule=self.mode.pipeline_schedule,
                pace=self.config.make_pace(),
                device=None if self.config.device is None else device.name,
                compress=self.compression or self._rounding,
                bucket_cap_mb=mode.bucket_cap_mb,
                overlap=self.overlaps,
            )
        self.model = skeleton(whole, self.pipeline.stage)
        placed = zip(self.model._modules.items(), self.pipeline.stage_of, strict=True)
        stage: OrderedDict[str, Any] = OrderedDict(layer for layer, number in placed if number == self.mesh.stage)
        return nn.Sequential(stage)

    def make_batches(self) -> Batches:
        """All ranks of a replica follow the same batches."""
        options: dict[str, Any] = {"batch_size": self.run.growth.batch, "micro_batch": self.micro_batch}
        options["on_demand"] = self.is_reproducible  # an idle replica may have to repeat another's micro-batch
        return make_batches(self.task, self.config, self.data_rank, self.data_size, group=self._replicas, **options)

    def make_loss(self) -> Loss:
        """Refuse a loss that a pipeline cannot run, and check its weights by forward passes through all stages."""
        with together(self.comm, ValueError):
            self._on_last_stage(self._try_loss)
            if not self.pipeline.last:
                self._try_loss(None)
        batches = self.batches  # first for what the layers and the data tell
        check_task(self.task, self.model, batches, self._replicas, same_result=self.is_reproducible, run_model=False)
        found = self._on_last_stage(lambda whole: check_task(self.task, whole, batches, self._replicas))
        # The loss may need larger micro-batches, which all stages must count alike.
        batches.min_samples, size = watched(self.comm).bcast(
            (batches.min_samples, batches.loading.micro_batch), self._leader
        )
        batches.loading = replace(batches.loading, micro_batch=size)
        agreed = watched(self.comm).bcast(
            found and replace(found, function=cross_entropy), self._leader
        )  # which can be pickled
        return replace(agreed, function=self.task.loss)  # type: ignore[no-any-return]

    def _try_loss(self, whole: nn.Module | None) -> None:
        """Run the loss up to its call of the model, and to its end on the ranks that can call the whole."""
        data = self.batches.filler().data

        def loss(model: Any) -> Any:
            with _seeded(0):
                return self.task.loss(model, deepcopy(data))

        try:
            inputs = calls.input_of(loss, self.model)
            calls.check_repeatable(inputs, calls.input_of(loss, self.model))
            if whole is not None:
                loss(calls.returning(whole(inputs), self.model))
        except calls.UnsupportedLossError as error:
            raise ValueError(str(error)) from error
        except Exception as error:  # it may need training mode or gradients; a real fault comes again in the first step
            logger.debug("the loss fails in evaluation mode: %s", error)

    @property
    def optimized(self) -> nn.Module:
        """The whole model, so that the groups are the same on any stages. Meta parameters never have a gradient."""
        return self.model

    def make_optimizer(self, module: nn.Module) -> torch.optim.Optimizer:
        """Leave the momentum to DGC if it keeps it."""
        return adjusted(self.compression, self.recipe, super().make_optimizer(module))

    def make_learner(self, optimizer: torch.optim.Optimizer) -> Learner:
        """Clip and scale by the gradients of all stages."""
        return StageLearner(self, self._shard(optimizer))

    def _shard(self, optimizer: torch.optim.Optimizer, **options: Any) -> torch.optim.Optimizer:
        """Return the optimiser, with --shard divided among the replicas of this stage."""
        if not self.mode.shard:
            return optimizer
        replicas, options["independent"] = self.replicas_comm, independence(self.config)
        with together(self.comm, ValueError):
            try:
                self._sharded = ShardedStageOptimizer(optimizer, self.module, replicas, **options)
            except TypeError as error:
                raise ValueError(f"--shard optimizer: {error}") from error
        return self._sharded.sharded

    @property
    def random_stream(self) -> int:
        """The parts of a split layer share one, as they compute on the same activations."""
        return self.mesh.replica * self.mode.stages + self.mesh.stage

    # ---- training ------------------------------------------------------------------------------------------------

    def begin_epoch(self, epoch: int) -> None:
        """Tell the compression."""
        super().begin_epoch(epoch)
        if self.compression:
            self.compression.begin_epoch(epoch)

    def step(self, batch: GlobalBatch) -> StepResult:
        """Run this replica's micro-batches through the stages, and update."""
        pipeline, learner = self.pipeline, self.learner
        began, computed_s = perf_counter(), pipeline.computed_s
        learner.optimizer.zero_grad()
        if self._sharded:
            self._sharded.clear_split_gradients()
        before = self.compression and self.compression.state_dict()
        if self.compression or self._rounding:
            pipeline.loss_scale = learner.scaler.get_scale() if learner.scaler else 1.0
        total, targets = self._add_gradients(batch)
        if self._sharded:
            self._sharded.share_split_gradients()
        waited_s = perf_counter() - began - (pipeline.computed_s - computed_s)
        if (correction := self.loss.correction(batch.samples, targets)) != 1:
            learner.scale_gradients(correction)
        taken = learner.update(total * correction)
        sums = {"seconds": perf_counter() - began, "waited_s": waited_s, "loss": 0.0, "counted": 0.0, "seen": 0.0}
        if self.compression and before:
            sums |= byte_sums(self.compression)
            sums["waited_s"] = max(0.0, waited_s - sums["compressing_s"])  # which overlap may have hidden
            if not taken:  # another stage may have overflowed
                self.compression.restore(before)
        if self.comm.rank == 0:
            sums["seen"] = batch.samples
            sums |= {"loss": total * correction * targets, "counted": targets} if taken else {}
        return StepResult(batch.samples, sums, skipped=not taken, ends_epoch=batch.ends_epoch)

    def _add_gradients(self, batch: GlobalBatch) -> tuple[float, float]:
        """Give the stage the gradient of the whole batch. Return its weighted loss, and its number of valid targets."""
        pipeline, learner = self.pipeline, self.learner
        micro_batches = calls.from_first_part(batch.micro_batches, pipeline) if pipeline.last else []
        values: list[Any] = []
        counts: list[float] = []

        def weighted(micro: MicroBatch, model: Any) -> tuple[Tensor, float]:
            with _seeded(micro.seed):
                return self.loss.weighted(model, micro, batch.samples)

        def loss(number: int, output: Any) -> Tensor:
            value, count = weighted(micro_batches[number], calls.returning(output, self.model))
            values.append(value.detach())
            counts.append(count)
            return learner.scaler.scale(value) if learner.scaler else value

        with learner.autocast():  # on copies, as the loss may change its batch
            inputs = [calls.input_of(partial(weighted, deepcopy(micro)), self.model) for micro in micro_batches]
        pipeline.run(self._to_first_stage(inputs, len(batch.own)), loss, lambda _: learner.autocast())
        reports = pipeline.last and self.mesh.part == 0
        totals = np.array([total_of(values), sum(counts)] if reports else [0.0, 0.0])
        total, targets = hpcdl.allreduce(totals, self.comm).tolist()
        return total, targets

    def _to_first_stage(self, inputs: list[Any], count: int) -> list[Any]:
        """Return the last stage's `count` values there and on the first stage, and None for each on the others."""
        pipeline = self.pipeline
        if pipeline.last and not pipeline.first:
            pipeline.link.send(0, pack(inputs))
        elif pipeline.first and not pipeline.last:
            inputs = pipeline.link.receive(self.mode.stages - 1).value
        return inputs if pipeline.first or pipeline.last else [None] * count

    @contextmanager
    def consensus(self) -> Iterator[None]:
        """Give all replicas the first one's running statistics."""
        self.settle()
        yield

    def settle(self) -> None:
        """Likewise."""
        if self.data_size > 1:
            for buffer in self.module.buffers():
                values = buffer.detach().contiguous()
                dist.broadcast(values, group=self._replicas.group, group_src=0)
                if not buffer.is_contiguous() and 0 not in buffer.stride():
                    buffer.detach().copy_(values)

    # ---- figures -------------------------------------------------------------------------------------------------

    def figures(self, sums: Mapping[str, float]) -> Figures:
        """Add those of compression."""
        return super().figures(sums) | byte_figures(sums)

    def evaluate(self) -> dict[str, float]:
        """Each replica evaluates its part of the test set."""
        found = self._on_last_stage(lambda whole: self.evaluate_among(self._replicas, model=whole), cast=True)
        metrics: dict[str, float] = watched(self.comm).bcast(found, self._leader)
        return metrics

    def try_evaluation(self, batches: int) -> dict[str, float]:
        """The last stage tries it, and the others hear of its error."""

        def attempt(whole: nn.Module) -> dict[str, float] | TrialError:
            try:
                return self.evaluate_among(self._replicas, model=whole, trial=batches)
            except TrialError as error:
                return error

        found: dict[str, float] | TrialError = watched(self.comm).bcast(
            self._on_last_stage(attempt, cast=True), self._leader
        )
        if isinstance(found, TrialError):
            raise found
        return found

    def _on_last_stage(self, function: Callable[[nn.Module], T], *, cast: bool = False) -> T | None:
        within = partial(autocast, self.config.precision if cast else "fp32", self.module)
        return calls.on_last_stage(function, self.pipeline, self.model, within)

    def spread(self) -> float:
        """Return the largest difference of a parameter between replicas."""
        values = nn.ParameterList(nn.Parameter(own(each.detach()), False) for each in self.module.parameters())
        return max(self.group.gather(spread(values, self.replicas_comm)))

    # ---- files ---------------------------------------------------------------------------------------------------

    def stateful(self) -> dict[str, Any]:
        """The model and the optimiser are saved by stage, in the layout of the whole."""
        optimizer = self._sharded or StagedOptimizer(self.learner.optimizer)
        return super().stateful() | {"model": StagedModel(self.model, self.pipeline), "optimizer": optimizer}

    def settings(self, common: dict[str, Any]) -> dict[str, Any]:
        """Add the compression, and with it the stages, by which residuals are kept."""
        layout = {"stages": self.mode.stages, "split": self.mode.split} if self.compression else {}
        return common | compression_settings(self.compression) | layout

    def state(self) -> State:
        """Return the all-reduce, and this rank's residuals."""
        own = {"compression": self.compression.state_dict()} if self.compression else {}
        return State(algorithm_state(self.algorithm), own)

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Keep the run's all-reduce unless another was asked for, and resume from the residuals.

        Release b8bc976 saved each rank's optimiser as its own: on other stages its state starts anew.
        """
        saved, before = replicated.get("algorithm", RELEASED), self.algorithm
        if not resumed_algorithm(self.mode.algorithm, before, saved, self._use, "all-reduce"):
            self._use(before)  # one of the groups may have accepted it
        with together(self.comm):
            if per_rank and self.compression:
                self.compression.load_state_dict(per_rank["compression"])
            if per_rank and per_rank.get("shape") == [*self.mesh.shape]:
                load_stage_optimizer(self.learner.optimizer, per_rank["optimizer"])

    def export(self, directory: Path) -> None:
        """Send the tensors to rank 0 one at a time."""
        state = Streamed(self.model.state_dict(), gathered(self.model, self.pipeline))
        save_output(directory, self.model, self.task, comm=self.comm, state=state)


class StageLearner(Learner):
    """Steps one stage, with the gradient norm and the overflow check of the whole model."""

    def __init__(self, strategy: PipelineStrategy, optimizer: torch.optim.Optimizer) -> None:
        config, self._comm, self._pipeline = strategy.config, strategy.comm, strategy.pipeline
        options = learner_options(config) | {"scaler": loss_scaler(config, self._comm)}
        super().__init__(strategy.module, optimizer, strategy.task.mean_loss, **options)

    def update(self, loss: float, *, rate: float = 1.0) -> bool:
        if self.scaler:  # which learns its device from a loss, and only the last stage has one
            self.scaler.scale(torch.zeros((), device=self._pipeline.link.device))
        # An optimiser may pass split and whole parameters to one kernel.
        with implicit_replication() if self._pipeline.mesh.shape[2] > 1 else nullcontext():
            return super().update(loss, rate=rate)

    def clip_gradients(self) -> None:
        pipeline = self._pipeline
        counted = [each for each in self.model.parameters() if each.grad is not None and pipeline.owns(each)]
        squares = [_norm(each.grad).square() for each in counted if pipeline.mesh.replica == 0]
        self.clip_from(math.sqrt(hpcdl.allreduce(np.array([total_of(squares)], np.float64), self._comm)[0]))

    def gradients(self) -> Iterator[tuple[str, Tensor]]:
        for name, gradient in super().gradients():
            yield name, own(gradient)


def _norm(gradient: Any) -> Tensor:
    values = gradient.coalesce().values() if gradient.is_sparse else own(gradient)
    norm: Tensor = torch.linalg.vector_norm(values, dtype=torch.promote_types(values.dtype, torch.float32))
    return norm.double()


class _Replicas:
    """The ranks that hold the same part of the same stage, as a `Group`."""

    def __init__(self, mesh: Mesh) -> None:
        self.group, self.rank, self.size = mesh.mesh.get_group("data"), mesh.replica, mesh.shape[0]

    def gather(self, value: T) -> list[T]:
        values = [value] * self.size
        if self.size > 1:
            dist.all_gather_object(values, value, self.group)
        return values


@contextmanager
def _seeded(seed: int) -> Iterator[None]:
    with keeping_random_states():
        seed_all(seed)
        yield
