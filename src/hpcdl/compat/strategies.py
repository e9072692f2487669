"""The strategies that release b33d3a6 had for each layout and kind of sums. They are `SyncStrategy` with options."""

from hpcdl.train.config import PipelineConfig, SameResultConfig, SyncConfig
from hpcdl.train.config.modes import SameResultPipelineConfig
from hpcdl.train.strategies.sync import SyncStrategy


class ExactStrategy(SyncStrategy):
    """--same-result."""

    default_mode = SameResultConfig()


class PipelineStrategy(SyncStrategy):
    """--mode pipeline."""

    default_mode = PipelineConfig()


class ExactPipelineStrategy(SyncStrategy):
    """--mode pipeline --same-result."""

    default_mode = SameResultPipelineConfig()


class ShardedOptimizerStrategy(SyncStrategy):
    """--shard optimizer."""

    default_mode = SyncConfig(shard="optimizer")


class AllReducedStrategy(SyncStrategy):
    """--shard optimizer after an all-reduce."""

    default_mode = SyncConfig(shard="optimizer", overlap="on")


class ShardedExactStrategy(SyncStrategy):
    """--shard optimizer --same-result."""

    default_mode = SameResultConfig(shard="optimizer")


class ShardedModelStrategy(SyncStrategy):
    """--shard model."""

    default_mode = SyncConfig(shard="model")


class ExactShardedModelStrategy(SyncStrategy):
    """--shard model --same-result."""

    default_mode = SameResultConfig(shard="model")
