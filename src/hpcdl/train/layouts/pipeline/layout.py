"""Pipeline and tensor parallelism: each replica of the model is cut into stages on several ranks.

With --split, the linear layers of a stage are also divided into parts.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar, cast

import torch
import torch.distributed as dist
from torch import nn

from hpcdl.arrays.device import Device
from hpcdl.comm.channel import channel
from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.comm.launch import cores_per_rank
from hpcdl.comm.waits import watched
from hpcdl.compress import UpdateCompression
from hpcdl.torch.backend.group import ProcessGroupHpcdl
from hpcdl.torch.gradients import Gradients
from hpcdl.torch.learner import autocast
from hpcdl.torch.pipeline.link import pack
from hpcdl.torch.pipeline.stages import Pipeline, local_part, mesh_of
from hpcdl.torch.random_states import keeping_random_states, seed_all
from hpcdl.train.config import PipelineConfig
from hpcdl.train.config.fields import changed, flag
from hpcdl.train.evaluation.evaluate import TrialError
from hpcdl.train.export.output import Streamed, save_output
from hpcdl.train.export.training_record import record_of_run
from hpcdl.train.layouts.base import Layout
from hpcdl.train.layouts.pipeline import calls
from hpcdl.train.layouts.pipeline.gradients import ExactStageGradients, StageGradients
from hpcdl.train.layouts.pipeline.sharded import ShardedStageOptimizer
from hpcdl.train.layouts.pipeline.state import (
    StagedModel,
    StagedOptimizer,
    gather_state,
    load_stage_optimizer,
    skeleton,
)
from hpcdl.train.progress import Interrupted
from hpcdl.train.ranks.consistency import sha256_of_tensors, spread
from hpcdl.train.ranks.group import CommGroup, Group
from hpcdl.train.ranks.process_group import start_process_group
from hpcdl.train.strategies.base import PASSES_BETWEEN_POLLS, MakeModel, Strategy
from hpcdl.train.sums.algorithm import algorithm_of
from hpcdl.train.sums.rules import independence
from hpcdl.train.task.checks import check_batch_norm
from hpcdl.train.task.loss import Loss, cross_entropy
from hpcdl.train.task.probing import Access, ProbeError, copy_of, free, probing, without_copy
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from hpcdl.train.task.definition import Task


T = TypeVar("T")


class PipelineLayout(Layout):
    """Replicas of the model, each a pipeline of stages.

    `model` has this rank's layers, and all others on the meta device. The task's functions run on the last stage, with
    its copy of the batch: the loss once up to its call of the model, whose argument goes to the first stage, and again,
    with the same random numbers, when the output has arrived.
    """

    pipeline: Pipeline
    overlaps = False
    divides_model = True
    compress: UpdateCompression | None = None
    """What the sum over replicas is sent in. The sums set it before `setup`."""
    sharded_optimizer: ShardedStageOptimizer | None = None

    def __init__(self, strategy: Strategy, mode: PipelineConfig) -> None:
        super().__init__(strategy)
        start_process_group(self.comm, algorithm_of(mode.algorithm))
        self.mode, self.mesh = mode, mesh_of(mode.stages, mode.split)
        strategy.data_rank, strategy.data_size = self.mesh.replica, self.mesh.shape[0]
        comm, replica_ranks = self.comm, mode.stages * mode.split
        split: Any = partial(watched(comm).Split, comm.rank % replica_ranks, comm.rank)
        self.replicas_comm = channel(comm).other(f"replicas of {replica_ranks} ranks", split)
        """The ranks that hold the same part of the same stage."""
        self._last_stage_rank = (mode.stages - 1) * mode.split
        """The first rank of the first replica's last stage."""
        samples = -(-strategy.batch_size // strategy.data_size)
        micro_batch = self.config.micro_batch
        self.micro_batches = -(-samples // micro_batch) if micro_batch else 2 * mode.stages
        strategy.micro_batch = micro_batch or -(-samples // self.micro_batches)
        self.use(mode.algorithm)

    def use(self, algorithm: Any) -> None:
        """Set the all-reduce algorithm between replicas and between parts of layers. None keeps the current one."""
        groups: list[Any] = [self.mesh.mesh.get_group(name) for name in ("data", "part")]
        groups = [group for group in groups if isinstance(group, ProcessGroupHpcdl)]
        if algorithm:
            for group in groups:
                group.set_algorithm(algorithm)
        self.algorithm = algorithm or (groups[0].algorithm("allreduce") if groups else "auto")

    @property
    def summary(self) -> str:  # type: ignore[override]
        """The numbers of replicas, stages and parts, for the run's output."""
        mode = self.mode
        text = f"{self.strategy.data_size} replicas x {mode.stages} stages x {mode.split} parts of layers"
        return text + ", sharded optimiser" * bool(mode.shard)

    @property
    def replicas(self) -> Group:
        """The ranks that hold the same part of the same stage."""
        return CommGroup(self.replicas_comm)

    # ---- building ------------------------------------------------------------------------------------------------

    def setup(self, make_model: MakeModel, device: Device) -> nn.Module:
        """Build the model, and keep this rank's stage, whose layers have the names that they have in the whole."""
        full_model = make_model(place=self.config.device is None)  # which then only looks where the model is
        mode = self.mode
        has_spare_core = cores_per_rank(self.comm) > 1
        self.overlaps = mode.overlap == "on" or (mode.overlap == "auto" and (has_spare_core or not device.is_host))
        changed_options = [name for name, value in changed(mode) if value != "off"]
        replica_options = [name for name in changed_options if name in ("bucket_cap_mb", "overlap", "shard")]
        if self.strategy.data_size == 1:
            for name in replica_options:
                logger.info("%s applies among replicas, and these ranks are only one", flag(name))
        with raise_on_all_ranks(self.comm):  # one stage may not fit on its GPU
            self.pipeline = Pipeline(
                full_model,
                self.mesh,
                loss=None,
                # Exact sums have the same micro-batches on any stages, even too few to fill them.
                micro_batches=max(self.micro_batches, mode.stages)
                if self.strategy.is_reproducible
                else self.micro_batches,
                schedule=self.mode.pipeline_schedule,
                pace=self.config.make_pace(),
                device=None if self.config.device is None else device.name,
                compress=self.compress,
                bucket_cap_mb=mode.bucket_cap_mb,
                overlap=self.overlaps,
            )
        # The first stage is ahead of the last by a pass for each stage, and must not wait for it.
        self.pipeline.between = partial(self.strategy.polled, every=PASSES_BETWEEN_POLLS + mode.stages - 1)
        self.model = self.strategy.model = skeleton(full_model, self.pipeline.stage)
        layer_stages = zip(self.model._modules.items(), self.pipeline.stage_of, strict=True)
        stage: OrderedDict[str, Any] = OrderedDict(layer for layer, number in layer_stages if number == self.mesh.stage)
        return nn.Sequential(stage)

    def make_loss(self) -> Loss:
        """Refuse a loss that a pipeline cannot run, and check its weights by forward passes through all stages."""
        batches = self.strategy.batches
        check_batch_norm(self.model, batches)

        def checked_loss(full_model: nn.Module) -> Loss:
            access = Access(copied=nullcontext, parameters=lambda _: self.pipeline.stage.parameters())
            return self.strategy.check_loss(full_model, access, self.replicas)

        loss_on_last_stage: Loss | None
        try:
            with self._on_copies(), probing(self.strategy.task) as task:
                with raise_on_all_ranks(self.comm, ValueError):
                    self._on_last_stage(partial(self._try_loss, task))
                    if not self.pipeline.last:
                        self._try_loss(task, None)
                loss_on_last_stage = self._on_last_stage(checked_loss)
        except ProbeError as error:
            loss_on_last_stage = self.strategy.check_loss(self.model, without_copy(error), self.replicas)
        # The loss may need larger micro-batches, and all stages must use the same size.
        batches.min_samples, size = watched(self.comm).bcast(
            (batches.min_samples, batches.loading.micro_batch), self._last_stage_rank
        )
        batches.loading = replace(batches.loading, micro_batch=size)
        agreed = watched(self.comm).bcast(
            loss_on_last_stage and replace(loss_on_last_stage, function=cross_entropy), self._last_stage_rank
        )  # which can be pickled
        return replace(agreed, function=self.strategy.task.loss)  # type: ignore[no-any-return]

    @contextmanager
    def _on_copies(self) -> Iterator[None]:
        """Inside, the pipeline runs a copy of each stage (a collective call)."""
        stage = self.pipeline.stage
        with raise_on_all_ranks(self.comm, ProbeError):
            duplicate = copy_of(stage)
        self.pipeline.stage = cast("Any", duplicate)
        try:
            yield
        finally:
            free(duplicate)
            self.pipeline.stage = stage

    def _try_loss(self, task: Task, full_model: nn.Module | None) -> None:
        """Run the loss up to its call of the model, and to its end on the ranks that have `full_model`."""
        data = self.strategy.batches.filler().data

        def loss(model: Any) -> Any:
            with seeded(0):
                return task.loss(model, deepcopy(data))

        try:
            inputs = calls.capture_model_input(loss, self.model)
            calls.check_repeatable(inputs, calls.capture_model_input(loss, self.model))
            if full_model is not None:
                loss(calls.proxy_returning(full_model(inputs), self.model))
        except calls.UnsupportedLossError as error:
            raise ValueError(str(error)) from error
        except Exception as error:  # it may need training mode or gradients; a real fault comes again in the first step
            logger.debug("the loss fails in evaluation mode: %s", error)

    def optimizer(self, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        """With --shard, shard the optimiser among the replicas of this stage."""
        if not self.mode.shard:
            return optimizer
        replicas = self.replicas_comm
        options: dict[str, Any] = {"independent": independence(self.config)}
        if self.strategy.is_reproducible:  # the unsharded run has no master weights
            options["master_weights"] = False
        with raise_on_all_ranks(self.comm, ValueError):
            try:
                self.sharded_optimizer = ShardedStageOptimizer(optimizer, self.strategy.module, replicas, **options)
            except TypeError as error:
                raise ValueError(f"--shard optimizer: {error}") from error
        return self.sharded_optimizer.sharded

    @property
    def random_stream(self) -> int:
        """The id of this stage's random stream. The parts of a split layer share it, as their activations are equal."""
        return self.mesh.replica * self.mode.stages + self.mesh.stage

    def gradients(self, optimizer: torch.optim.Optimizer) -> Gradients:
        """Return this stage's gradients, with the norm of all stages."""
        gradients_class = ExactStageGradients if self.strategy.is_reproducible else StageGradients
        return gradients_class(self.strategy.module, self.model, self.pipeline, self.comm, self.strategy.scaler)

    # ---- training ------------------------------------------------------------------------------------------------

    def begin_step(self) -> None:
        """Clear the gradients that the optimiser does not reach."""
        if self.sharded_optimizer:
            self.sharded_optimizer.clear_split_gradients()

    def to_first_stage(self, inputs: list[Any], count: int) -> list[Any]:
        """Send the last stage's inputs to the first stage. Return them on both, and `count` Nones on the others."""
        pipeline = self.pipeline
        if pipeline.last and not pipeline.first:
            pipeline.link.send(0, pack(inputs))
        elif pipeline.first and not pipeline.last:
            inputs = pipeline.link.receive(self.mode.stages - 1).value
        return inputs if pipeline.first or pipeline.last else [None] * count

    def before_use(self) -> None:
        """Synchronise the replicas through `strategy.settle`, which a subclass may override."""
        self.strategy.settle()

    def settle(self) -> None:
        """Broadcast the first replica's buffers, such as running statistics. Exact sums keep them equal anyway."""
        if self.strategy.data_size > 1 and not self.strategy.is_reproducible:
            for buffer in self.strategy.module.buffers():
                values = buffer.detach().contiguous()
                dist.broadcast(values, group=self.mesh.mesh.get_group("data"), group_src=0)
                if not buffer.is_contiguous() and 0 not in buffer.stride():
                    buffer.detach().copy_(values)

    # ---- figures -------------------------------------------------------------------------------------------------

    def evaluate(self) -> dict[str, float]:
        """Evaluate on each replica's last stage, and broadcast the metrics or the error to all ranks."""
        poll = self.strategy.poll
        return self._evaluate(poll=poll and partial(calls.poll_on_all_stages, self.pipeline, poll))

    def try_evaluation(self, batches: int) -> dict[str, float]:
        """Evaluate copies of the stages on the first batches."""
        with self._on_copies(), probing(self.strategy.host_task) as task:
            return self._evaluate(trial=batches, task=task)

    def _evaluate(self, **options: Any) -> dict[str, float]:
        def evaluate_or_error(full_model: nn.Module) -> dict[str, float] | TrialError | Interrupted:
            try:
                return self.strategy.evaluate_among(self.replicas, model=full_model, **options)
            except (TrialError, Interrupted) as error:
                return error

        outcome: dict[str, float] | TrialError | Interrupted = watched(self.comm).bcast(
            self._on_last_stage(evaluate_or_error, cast=True), self._last_stage_rank
        )
        if isinstance(outcome, TrialError | Interrupted):
            raise outcome
        return outcome

    def _on_last_stage(self, function: Callable[[nn.Module], T], *, cast: bool = False) -> T | None:
        """Return `function(whole model)` on the last stage, and None on the others. `cast` turns on autocast."""
        forward_context = partial(autocast, self.config.precision if cast else "fp32", self.strategy.module)
        return calls.on_last_stage(function, self.pipeline, self.model, forward_context, self.strategy.poll)

    def spread(self) -> float:
        """Return the largest difference of a parameter between replicas."""
        values = nn.ParameterList(
            nn.Parameter(local_part(parameter.detach()), False) for parameter in self.strategy.module.parameters()
        )
        return max(self.strategy.group.gather(spread(values, self.replicas_comm)))

    def hash_line(self) -> str:
        """Hash the whole model on the first rank."""
        digest = sha256_of_tensors(tensor for _, tensor in gather_state(self.model, self.pipeline))
        return f"sha256 of the model: {watched(self.comm).bcast(digest)}"

    # ---- files ---------------------------------------------------------------------------------------------------

    def stateful(self) -> dict[str, Any]:
        """Return the model and the optimiser in forms that save by stage, under the whole model's names."""
        optimizer = self.sharded_optimizer or StagedOptimizer(self.strategy.learner.optimizer)
        return {"model": StagedModel(self.model, self.pipeline), "optimizer": optimizer}

    def load_state(self, per_rank: dict[str, Any] | None) -> None:
        """Load the per-rank optimiser state of release b8bc976, if it was saved with the same stages."""
        with raise_on_all_ranks(self.comm):
            if per_rank and per_rank.get("shape") == [*self.mesh.shape]:
                load_stage_optimizer(self.strategy.learner.optimizer, per_rank["optimizer"])

    def saved(self, average: torch.optim.Optimizer) -> Any:
        """Return the moving average in a form that saves by stage."""
        return StagedOptimizer(average)

    def export(self, directory: Path) -> None:
        """Write the whole model on rank 0, which receives the tensors one at a time."""
        state = Streamed(self.model.state_dict(), gather_state(self.model, self.pipeline))
        record = record_of_run(self.strategy.task, self.strategy.batches)
        save_output(directory, self.model, self.strategy.task, comm=self.comm, state=state, record=record)


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Inside, random numbers follow from the seed; afterwards they continue as before."""
    with keeping_random_states():
        seed_all(seed)
        yield
