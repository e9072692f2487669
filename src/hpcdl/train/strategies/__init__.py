"""The training modes' strategies, which decide what happens around the steps. `base.Strategy` is their base class."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)  # the modules that have moved
