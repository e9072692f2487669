"""Serve the tables of `tables.py`: old paths to `import`, and old names to a module's `__getattr__`.

Any module may import this package, which needs only the standard library. It loads a moved module when asked for it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType

from hpcdl.moved.tables import ALL, MODULES, NAMES, PACKAGES, RENAMED


def install_finder() -> None:
    """Make the old paths importable. `import hpcdl` calls this."""
    sys.meta_path.insert(0, _Finder())
    # Importing these in the usual way would bind them in their package, and hide its functions of the same names.
    for old in ("collectives.clock", "collectives.play"):
        sys.modules[f"hpcdl.{old}"] = import_module(f"hpcdl.{MODULES[old]}")


def old_names(module: str) -> Callable[[str], object]:
    """Return a `__getattr__` for a module that has no other use for one."""
    return partial(old_name, module)


def old_name(module: str, name: str) -> object:
    """Return the name or submodule that a release had in a module. Raise AttributeError if none had it."""
    if new_name := RENAMED.get(module.removeprefix("hpcdl."), {}).get(name):
        return getattr(sys.modules[module], new_name)
    homes = NAMES.get(module.removeprefix("hpcdl."), {})
    if name == "__all__" and homes:  # from module import *
        names = [*vars(sys.modules[module]), *(each for home in homes for each in _names(home, homes[home]))]
        return [each for each in names if not each.startswith("_")]
    if name.isidentifier() and not name.startswith("__"):
        path = f"{module}.{name}"
        if path.removeprefix("hpcdl.") in PACKAGES or _new_path(path):
            return import_module(path)
        # `from package import submodule` asks here first, and must not load the modules that have ALL names.
        if homes and not (hasattr(sys.modules[module], "__path__") and find_spec(path)):
            for home, names_text in homes.items():
                if name in _names(home, names_text):
                    return getattr(import_module(f"hpcdl.{home}"), name)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def _names(home: str, names_text: str) -> list[str]:
    return [*vars(import_module(f"hpcdl.{home}"))] if names_text == ALL else names_text.split()


def _new_path(path: str) -> str | None:
    """Return today's path of a module that has moved; None for any other."""
    old = path.removeprefix("hpcdl.")
    if old in MODULES:
        return f"hpcdl.{MODULES[old]}"
    package, _, name = old.rpartition(".")
    if package in PACKAGES:
        new = f"hpcdl.{PACKAGES[package]}.{name}"
        return new if new in sys.modules or find_spec(new) else None
    return None


class _Finder:
    """Finds and loads the old paths, and leaves all others to Python."""

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith("hpcdl.") or name == "hpcdl.run":  # which is still there, for python -m
            return None
        is_package = name.removeprefix("hpcdl.") in PACKAGES
        if is_package or _new_path(name):
            return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        """An old module is today's itself. An old package stays empty, so that today's gets no old attributes."""
        if new := _new_path(module.__name__):
            sys.modules[module.__name__] = import_module(new)
        else:
            vars(module)["__getattr__"] = old_names(module.__name__)
