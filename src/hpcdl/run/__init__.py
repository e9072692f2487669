"""The entry point of `python -m hpcdl.run`; the launcher is `hpcdl.launch`."""

from hpcdl.compat.imports import old_names
from hpcdl.launch import main

__all__ = ["main"]


__getattr__ = old_names(__name__)
