"""An optimiser whose work and state are divided among the ranks."""

from hpcdl.moved import old_names
from hpcdl.torch.sharded.optimizer import ShardedOptimizer

__all__ = ["ShardedOptimizer"]

__getattr__ = old_names(__name__)
