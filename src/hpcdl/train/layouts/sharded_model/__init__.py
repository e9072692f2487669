"""--shard model: each rank keeps a shard of the parameters, the gradients and the optimiser's state."""

from hpcdl.moved import old_names

__getattr__ = old_names("hpcdl.train.strategies.sharded")  # its earlier name, under which it had other modules
