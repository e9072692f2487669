"""An all-reduce with compressed buckets: the optimiser that its method needs, its statistics and its residuals."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import isfinite, isnan, nan
from statistics import median
from typing import Any

import torch

from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.compress import Compression, Method
from hpcdl.compress.catalogue import defaults, storable
from hpcdl.torch.ddp.buckets import FIXED_MB
from hpcdl.torch.ddp.hooks import spans_nodes
from hpcdl.train.config import SyncConfig
from hpcdl.train.strategies.base import State, Strategy
from hpcdl.train.sums import compression_rules as rules
from hpcdl.train.sums.allreduce import AllReduceSums
from hpcdl.train.sums.compressed_updates import byte_figures
from hpcdl.utils.logs import logger

ONE_NODE_NOTE = (
    "all ranks are on one node, where they add up gradients in their shared memory: there is no wire, and compression "
    "saves nothing but costs time and precision; leave out --compress, unless to try what it does to the accuracy"
)
EXACT_EPOCHS, ERROR_BINS = 2, 256
"""Only the first epochs begin with a dense all-reduce: it can be more than all compressed steps of an epoch send."""


def method_settings(method: Method, exchange: str) -> dict[str, Any]:
    """Return the settings of a compression that must be the same to resume."""
    # A method that was not made by name has not recorded its options.
    options = defaults(method.name) | storable(method.options) if "options" in vars(method) else {}
    return {"method": method.name, "exchange": exchange, "options": options}


def compression_verdict(history: Sequence[Mapping[str, float]]) -> str:
    """Say whether compression has saved time in these epochs; nothing if they have no such figures."""
    dense_times, compressed_times = (
        [epoch[name] for epoch in history if isfinite(epoch.get(name, nan))] for name in ("plain_s", "reduction_s")
    )
    if not dense_times or not compressed_times:
        return ""
    compressed_ms = 1e3 * median(compressed_times)
    dense_ms = 1e3 * median(dense_times[1:] or dense_times)  # the first exact sum takes longer
    if compressed_ms < dense_ms:
        conclusion = f"it saves {dense_ms - compressed_ms:.3g} ms a step"
    else:
        conclusion = "it costs more time than it saves here, so leave out --compress"
    return (
        f"compression takes {compressed_ms:.3g} ms a step, to add up the whole gradient would take "
        f"{dense_ms:.3g} ms: {conclusion}"
    )


class CompressedSums(AllReduceSums):
    """A compression method sums each bucket."""

    def __init__(self, strategy: Strategy, mode: SyncConfig) -> None:
        super().__init__(strategy, mode)
        method = self.config.make_compression()
        assert method is not None
        self.method, self._rate_factor = method, rules.rate_factor(method, self.config, self.comm)
        strategy.recipe = rules.recipe_for(method, strategy.recipe)
        strategy.needs_same_ranks = True  # error-feedback residuals are each rank's own
        self._error_sample = {"error": nan, "plain_s": nan}
        """The error of the epoch's first compressed gradient, and the seconds of its exact sum."""

    def adjust(self, optimizer: torch.optim.Optimizer) -> torch.optim.Optimizer:
        """Leave the momentum to a method that keeps it, and scale the learning rate as it asks."""
        recipe = self.strategy.recipe
        rules.adjust_optimizer(self.method, recipe, optimizer)
        return rules.with_rate_factor(self.method, self._rate_factor, recipe, optimizer)

    def start(self) -> None:
        """Turn compression on."""
        strategy, learner = self.strategy, self.strategy.learner
        if self.method.clips_locally:
            learner.clip_norm = None
        self.compression = Compression(
            self._wrapper,
            self.method,
            exchange=self.mode.exchange,
            scaler=learner.scaler,
            optimizer=None if rules.steps_without_momentum(self.method, strategy.recipe) else learner.optimizer,
            algorithm=self.mode.algorithm,
        )
        if strategy.run.device.is_host and not spans_nodes(self.comm):
            logger.info(ONE_NODE_NOTE)
        super().start()

    def _encoding(self) -> str:
        options = ", ".join(f"{name} {value}" for name, value in self.method.options.items())
        text = f"compressed by {self.method.name} {self.mode.exchange}{f' ({options})' if options else ''}"
        return f"{text} in {self.wire_dtype}" if self.wire_dtype else text

    def begin_epoch(self, epoch: int) -> None:
        """Start an epoch, and have its first gradient compared with the exact sum or a sketch of that."""
        self.method.begin_epoch(epoch)
        self.compression.look = True
        self.compression.look_bins = None if epoch < EXACT_EPOCHS else ERROR_BINS

    def end_step(self, is_applied: bool) -> dict[str, float]:
        """Return the bytes and seconds of the compression."""
        report = self.compression.told()
        if not isnan(report.error):
            self._error_sample = {"error": report.error, "plain_s": report.plain_seconds}
        return {
            "sent": report.sent_bytes,
            "dense": report.dense_bytes,
            "compressing_s": report.seconds - report.exchange_seconds,
            "reducing_s": report.seconds,
            "reduced": report.steps,
        }

    def figures(self, sums: Mapping[str, float]) -> dict[str, float]:
        """Return the compression ratio, the fraction of the time spent compressing, and the seconds of a reduction."""
        if "sent" not in sums:
            return {}
        return byte_figures(sums) | {"reduction_s": sums["reducing_s"] / sums["reduced"] if sums["reduced"] else nan}

    def epoch_figures(self) -> dict[str, float]:
        """Return the error of the epoch's first gradient, the residual's norm, and the seconds of an exact sum."""
        sample, self._error_sample = self._error_sample, {"error": nan, "plain_s": nan}
        plain_s = self.strategy.summed(sample)["plain_s"] / self.strategy.ranks
        if isnan(plain_s) and (history := self.strategy.run.history):  # only the first epochs measure it
            plain_s = history[-1].get("plain_s", nan)
        return {"error": sample["error"], "residual": self.compression.residual_norm(), "plain_s": plain_s}

    def verdict(self) -> str:
        """Say whether compression has saved time."""
        return compression_verdict(self.strategy.run.history)

    def settings(self) -> dict[str, Any]:
        """Return the compression, and the size of the buckets if its residuals are kept by bucket."""
        cap = (self.mode.bucket_cap_mb or FIXED_MB) if self.mode.exchange == "by_node" else None
        return {"compression": method_settings(self.method, self.mode.exchange), "bucket_cap_mb": cap}

    def state(self) -> State:
        """Add this rank's residuals, and the factor of the learning rate."""
        per_rank = {"looked": self._error_sample, "compression": self.compression.state_dict()}
        factor = {} if self._rate_factor is None else {"sign_rate": self._rate_factor}
        return State(super().state().replicated | factor, per_rank)

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Resume from the residuals."""
        if per_rank and "compression" in per_rank:  # --shard model has no such state
            self._error_sample = per_rank["looked"]
            with raise_on_all_ranks(self.comm):
                self.compression.load_state_dict(per_rank["compression"])
        super().load_state(replicated, per_rank)

    def _switch_algorithm(self, algorithm: str) -> None:
        self.compression.use(algorithm)
