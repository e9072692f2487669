"""Each stage of a pipeline sums its gradients over the replicas, as floats or compressed."""

from __future__ import annotations

from collections.abc import Mapping
from copy import deepcopy
from functools import partial
from time import perf_counter
from typing import Any

import numpy as np
import torch
from torch import Tensor

import hpcdl
from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.train.data import GlobalBatch, MicroBatch
from hpcdl.train.layouts.pipeline import calls
from hpcdl.train.layouts.pipeline.layout import PipelineLayout, seeded
from hpcdl.train.ranks.placement import sum_losses
from hpcdl.train.strategies.base import State, Strategy
from hpcdl.train.sums import compressed_updates as updates
from hpcdl.train.sums.algorithm import LEGACY_ALLREDUCE, algorithm_state, name_of, resumed_algorithm
from hpcdl.train.sums.base import Sums, Totals
from hpcdl.train.sums.rules import gradient_rounding


class StageSums(Sums[GlobalBatch]):
    """The layout's `Pipeline` runs all passes of a step at once, and reduces during the last of them."""

    def __init__(self, strategy: Strategy, layout: PipelineLayout) -> None:
        super().__init__(strategy)
        self.layout, self.compression = layout, updates.update_compression(self.config)
        strategy.recipe = updates.recipe_for_compression(
            self.compression, strategy.recipe, clips_sum=bool(self.config.clip_norm)
        )
        strategy.needs_same_ranks = self.compression is not None  # residuals are each rank's own
        may_round = strategy.data_size > 1 and not strategy.is_reproducible
        layout.compress = self.compression or (gradient_rounding(self.config, self.comm) if may_round else None)

    def adjust(self, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        """Leave the momentum to a method that keeps it."""
        return updates.adjust_optimizer(self.compression, self.strategy.recipe, optimizer)

    def _reduction_summary(self) -> str:
        buckets = (
            f"buckets of {self.layout.mode.bucket_cap_mb:g} MiB, overlap {'on' if self.layout.overlaps else 'off'}, "
        )
        return buckets if self.strategy.data_size > 1 else ""

    @property
    def summary(self) -> str:  # type: ignore[override]
        """The schedule and the reduction, for the run's output."""
        layout = self.layout
        schedule = f"{layout.mode.pipeline_schedule} with {layout.micro_batches} micro-batches"
        return updates.summary_with_compression(
            f"{self._reduction_summary()}{schedule}, {name_of(layout.algorithm)}", layout.compress
        )

    def begin_epoch(self, epoch: int) -> None:
        """Pass the epoch to the compression."""
        if self.compression:
            self.compression.begin_epoch(epoch)

    def accumulate(self, batch: GlobalBatch) -> Totals:
        """Run this replica's micro-batches through the stages. Rank 0 reports the totals of all."""
        layout, pipeline, scaler = self.layout, self.layout.pipeline, self.strategy.scaler
        start_time = perf_counter()
        computed_s = pipeline.computed_s
        self._residuals_before = self.compression and self.compression.state_dict()
        if layout.compress:
            pipeline.loss_scale = scaler.get_scale() if scaler else 1.0
        total, targets = hpcdl.allreduce(np.array(self._run_passes(batch), np.float64), self.comm).tolist()
        if layout.sharded_optimizer:
            layout.sharded_optimizer.share_split_gradients()
        busy_s = pipeline.computed_s - computed_s + (self.compression.seconds if self.compression else 0.0)
        self._waited_s += max(0.0, perf_counter() - start_time - busy_s)  # overlap may have hidden the compression
        correction = self.strategy.loss.correction(batch.samples, targets)
        reported = (total * correction * targets, targets, batch.samples) if self.comm.rank == 0 else (0.0, 0.0, 0)
        return Totals(correction, total * correction, *reported)

    def _run_passes(self, batch: GlobalBatch) -> tuple[float, float]:
        """Accumulate the batch's gradient on this stage. Return this rank's terms of the loss and the valid targets."""
        strategy, pipeline, learner = self.strategy, self.layout.pipeline, self.strategy.learner
        micro_batches = calls.broadcast_in_stage(batch.micro_batches, pipeline) if pipeline.last else []
        losses: list[Any] = []
        counts: list[float] = []

        def weighted(micro: MicroBatch, model: Any) -> tuple[Tensor, float]:
            with seeded(micro.seed):
                return strategy.loss.weighted(model, micro, batch.samples)

        def loss(number: int, output: Any) -> Tensor:
            value, count = weighted(micro_batches[number], calls.proxy_returning(output, strategy.model))
            losses.append(value.detach())
            counts.append(count)
            return learner.scaler.scale(value) if learner.scaler else value

        with learner.autocast():  # on copies, as the loss may change its batch
            inputs = [
                calls.capture_model_input(partial(weighted, deepcopy(micro)), strategy.model) for micro in micro_batches
            ]
        pipeline.run(self.layout.to_first_stage(inputs, len(batch.own)), loss, lambda _: learner.autocast())
        return (sum_losses(losses), sum(counts)) if pipeline.last and pipeline.mesh.part == 0 else (0.0, 0.0)

    def end_step(self, is_applied: bool) -> dict[str, float]:
        """Return the bytes sent. After a skipped step, restore the residuals, as another stage may have overflowed."""
        sums = updates.byte_sums(self.compression)
        if self.compression and self._residuals_before and not is_applied:
            self.compression.restore(self._residuals_before)
        return sums

    def figures(self, sums: Mapping[str, float]) -> dict[str, float]:
        """Return the compression ratio and its time."""
        return updates.byte_figures(sums)

    def settings(self) -> dict[str, Any]:
        """Return the compression, and with it the stages, by which residuals are kept."""
        mode = self.layout.mode
        stages = {"stages": mode.stages, "split": mode.split} if self.compression else {}
        return updates.compression_settings(self.compression) | stages

    def state(self) -> State:
        """Return the algorithm, and this rank's residuals."""
        residuals = {"compression": self.compression.state_dict()} if self.compression else {}
        return State(algorithm_state(self.layout.algorithm), residuals)

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Keep the run's algorithm unless another was asked for, and resume from the residuals."""
        layout = self.layout
        saved = replicated.get("algorithm", LEGACY_ALLREDUCE)
        previous_algorithm = layout.algorithm
        if not resumed_algorithm(layout.mode.algorithm, previous_algorithm, saved, layout.use, "all-reduce"):
            layout.use(previous_algorithm)  # one of the groups may have accepted it
        with raise_on_all_ranks(self.comm):
            if per_rank and self.compression:
                self.compression.load_state_dict(per_rank["compression"])
