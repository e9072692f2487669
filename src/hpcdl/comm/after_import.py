"""Change a library once the program imports it."""

from __future__ import annotations

import sys
from collections.abc import Callable
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from types import ModuleType
from typing import Any


def after_import(name: str, action: Callable[[], None]) -> None:
    """Call `action` as soon as the named module has been imported."""
    if name in sys.modules:
        action()
    else:
        sys.meta_path.insert(0, _ImportHook(name, action))


class _ImportHook:
    """A meta path finder that calls `action` once, after the module `name` has been executed."""

    def __init__(self, name: str, action: Callable[[], None]) -> None:
        self.name, self.action, self.active = name, action, True

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        """Return the spec that the other finders give for the module, with its loader wrapped to call the action."""
        if name != self.name or not self.active:
            return None
        self.active = False
        try:
            spec = find_spec(name)
        finally:
            self.active = True
        if spec and spec.loader:
            loader: Any = spec.loader
            execute = loader.exec_module

            def exec_module(module: ModuleType) -> None:
                execute(module)
                if self.active and module.__name__ == name:
                    self.active = False
                    self.action()

            loader.exec_module = exec_module
        return spec
