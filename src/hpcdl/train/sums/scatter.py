"""Gradients are reduce-scattered: each rank gets the mean of the shard that it updates."""

from __future__ import annotations

from contextlib import nullcontext
from time import perf_counter
from typing import Any

import numpy as np

import hpcdl
from hpcdl.comm.channel import channel
from hpcdl.comm.communicators import own_communicator
from hpcdl.torch.ddp.buffers import Buffers
from hpcdl.torch.ddp.parameter_changes import Wrapped
from hpcdl.train.config import SyncConfig
from hpcdl.train.data import GlobalBatch
from hpcdl.train.layouts.sharded import ShardedLayout
from hpcdl.train.ranks.placement import sum_losses
from hpcdl.train.strategies.base import State, Strategy
from hpcdl.train.sums.algorithm import algorithm_of, algorithm_state, name_of, resumed_algorithm
from hpcdl.train.sums.base import Sums, Totals
from hpcdl.train.sums.compressed import method_settings
from hpcdl.train.sums.rules import gradient_dtype, report_idle_ranks


class ScatterSums(Sums[GlobalBatch]):
    """The layout moves the shards. Checkpoints are interchangeable with those of `AllReduceSums`."""

    def __init__(self, strategy: Strategy, mode: SyncConfig, layout: ShardedLayout) -> None:
        super().__init__(strategy)
        self.mode, self.layout = mode, layout
        self.algorithm, self.wire_dtype = algorithm_of(mode.algorithm), gradient_dtype(self.config)
        self.method = self.config.make_compression()
        layout.scatter_by(self.algorithm, self.wire_dtype, self.method)

    def start(self) -> None:
        """Prepare the broadcast of buffers and the simulation of stragglers, and log if ranks will be idle."""
        strategy = self.strategy
        self._buffers = Buffers(Wrapped({"module": strategy.model}, ()), channel(self.comm).wire)
        self._pace = self.config.make_pace()
        report_idle_ranks(strategy.batch_size, strategy.micro_batch, self.comm.size)

    @property
    def summary(self) -> str:  # type: ignore[override]
        """The reduce-scatter's dtype and algorithm, for the run's output."""
        encoding = f"gradients in {self.wire_dtype} between nodes, " if self.wire_dtype else ""
        return f"{encoding}reduce-scatter {name_of(self.algorithm)}"

    def accumulate(self, batch: GlobalBatch) -> Totals:
        """Run this rank's micro-batches, and count the valid targets of all."""
        start_time = perf_counter()
        strategy = self.strategy
        size = self.comm.size
        # Losses are weighted to be summed, and the ranks' gradients are averaged. Multiplying the loss makes up for
        # that at no cost, but float16 would overflow sooner than in the unsharded run.
        factor = 1 if strategy.scaler else size
        results = []
        passes = self.layout.passes(batch)
        if strategy.shares_statistics and not passes:
            passes = [strategy.batches.filler()]
        for number, micro in enumerate(strategy.polled(passes), 1):
            with self.layout.accumulating() if number < len(passes) else nullcontext():
                results.append(strategy.backward(micro, batch.samples, lambda value, _: value * factor))
        counted = sum(count for _, count in results)
        seen = sum(micro.samples for micro in batch.micro_batches)
        if self._pace.step_s:
            self._pace.wait(self.comm.rank, strategy.learner.steps, start_time)
        with self.waiting():
            targets = self._count_targets_and_share_buffers(counted, seen)
        correction = strategy.loss.correction(batch.samples, targets)
        loss = sum_losses(strategy.learner.on_host([value for value, _ in results])) * correction / factor
        return Totals(correction * (size // factor), loss, loss * targets, counted, seen)

    def _count_targets_and_share_buffers(self, local_targets: float, local_samples: int) -> float:
        """Return the valid targets of all ranks, and broadcast the buffers of the first rank that has seen samples."""
        table = np.zeros((3, self.comm.size))
        table[:, self.comm.rank] = local_targets, local_samples > 0, self._buffers.checksum()
        # On batch norm's communicator, so that a rank that has skipped a layer is noticed.
        counts, have_seen, checksums = hpcdl.allreduce(table, own_communicator(self.comm))
        self._buffers.root = int(have_seen.argmax())
        self._buffers.broadcast(same_layout=bool((checksums == checksums[0]).all()))
        return float(counts.sum())

    def settings(self) -> dict[str, Any]:
        """Return the compression. It has no state here, so any number of ranks can resume."""
        return {"compression": self.method and method_settings(self.method, "flat")}

    def state(self) -> State:
        """Return the algorithm."""
        return State(algorithm_state(self.algorithm) | {"bucket_cap_mb": None}, {})

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Keep the run's algorithm, on whose order of additions the bits depend, unless another was asked for."""
        saved = replicated.get("algorithm", "auto")
        resumed_algorithm(self.mode.algorithm, self.algorithm, saved, self._switch_algorithm, "algorithm")

    def _switch_algorithm(self, algorithm: str) -> None:
        """Reduce as if the algorithm had been named, so in 16 bits only if that was asked for."""
        dtype = gradient_dtype(self.config, algorithm)
        self.layout.set_algorithm(algorithm, dtype)
        self.algorithm, self.wire_dtype = algorithm, dtype
