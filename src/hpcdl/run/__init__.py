"""The entry point of `python -m hpcdl.run`; the launcher is `hpcdl.launch`."""

from hpcdl.launch import main

__all__ = ["main"]
