"""The entry point of `python -m hpcdl.run`; the launcher is `hpcdl.launch`."""

from hpcdl.launch import main
from hpcdl.moved import old_names

__all__ = ["main"]


__getattr__ = old_names(__name__)
