"""What happens around the steps, by mode. `base.Strategy` is what the modes have in common."""

from hpcdl.compat.imports import old_names

__getattr__ = old_names(__name__)  # the modules that have moved
