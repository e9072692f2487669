"""--shard model: each rank keeps a shard of the parameters, the gradients and the optimiser's state."""

from hpcdl.compat.imports import old_names

__getattr__ = old_names(__name__)  # the modules that have moved
