"""Parameter servers and backup workers: some ranks hold the parameters, the others compute gradients."""

from hpcdl.moved import old_names

__getattr__ = old_names(__name__)
