"""Chooses the layout (where the parameters are) and the sums (how gradients are reduced) of synchronous training."""

from __future__ import annotations

from typing import Any

from hpcdl.torch.ddp.hooks import spans_nodes
from hpcdl.train.config import PipelineConfig, SameResultConfig, SyncConfig
from hpcdl.train.data import GlobalBatch
from hpcdl.train.layouts.base import Layout
from hpcdl.train.layouts.sharded import ShardedLayout
from hpcdl.train.layouts.sharded_optimizer import ShardedOptimizerLayout
from hpcdl.train.strategies.base import Strategy
from hpcdl.train.sums.allreduce import AllReduceSums
from hpcdl.train.sums.base import Sums
from hpcdl.train.sums.compressed import CompressedSums
from hpcdl.train.sums.exact import ExactSums
from hpcdl.train.sums.scatter import ScatterSums


def make_parts(strategy: Strategy, mode: Any) -> tuple[Layout, Sums[GlobalBatch]]:
    """Return the layout and the sums that the options of a mode ask for (a collective call).

    Those that are built on torch's DTensors are imported late, as that takes a second.
    """
    is_exact = isinstance(mode, SameResultConfig)
    if isinstance(mode, PipelineConfig):
        from hpcdl.train.layouts.pipeline.layout import PipelineLayout
        from hpcdl.train.sums.exact_stages import ExactStageSums
        from hpcdl.train.sums.stages import StageSums

        stages = PipelineLayout(strategy, mode)
        return stages, (ExactStageSums if is_exact else StageSums)(strategy, stages)
    if mode.shard == "model":
        from hpcdl.train.layouts.sharded_model.layout import ShardedModelLayout
        from hpcdl.train.sums.exact_shards import ExactShardSums

        shards = ShardedModelLayout(strategy, mode)
        return shards, (ExactShardSums if is_exact else ScatterSums)(strategy, mode, shards)
    layout = ShardedOptimizerLayout(strategy, mode) if mode.shard else Layout(strategy)
    if is_exact:
        return layout, ExactSums(strategy, mode)
    if mode.compress:
        return layout, CompressedSums(strategy, mode)
    if isinstance(layout, ShardedLayout) and not _asks_for_allreduce(mode, layout):
        return layout, ScatterSums(strategy, mode, layout)
    return layout, AllReduceSums(strategy, mode)


def _asks_for_allreduce(mode: SyncConfig, layout: ShardedLayout) -> bool:
    """Whether bucket options were given that only the all-reduce can honour.

    A sharded optimiser uses buckets only to overlap communication between nodes.
    """
    has_buckets = mode.bucket_cap_mb not in (None, 25) or mode.overlap in ("on", True)
    return has_buckets and not (spans_nodes(layout.comm) and layout.wants_overlap)
