"""Reset the state that a worker leaves in its rank. Under plain python the next worker would be a new process."""

from __future__ import annotations

import ast
import dataclasses
import inspect
import io
import logging
import pickle
import random
import sys
import threading
from argparse import Namespace
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import PurePath
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch

from hpcdl.diagnostics.record import thread_frames
from hpcdl.launch.spawn.definitions import is_main_guard, run_definitions_up_to
from hpcdl.launch.spawn.pickling import Globals, Job

MAX_GLOBAL_BYTES = 2**20
"""Larger globals are data sets rather than settings or counters, and are left as they are."""


class ModuleState:
    """The state of the program's modules on one rank, from one spawn call to the next."""

    def __init__(self) -> None:
        self._calls = 0
        self._after_worker: Globals = {}
        """The globals as the last worker left them."""
        self._to_restore: Globals = {}
        """The earlier values of the globals that it changed."""

    def changes(self, modules: Sequence[str]) -> Globals:
        """Return the globals that the program has changed since the last worker, to send to the waiting copies."""
        current = _plain_globals(modules) if self._calls else {}
        return {key: value for key, value in current.items() if value != self._after_worker.get(key)}

    @contextmanager
    def isolate_worker(self, job: Job) -> Iterator[None]:
        """Run a worker without earlier workers' changes of globals, with new random states and separate logging."""
        modules = job.modules
        current = _plain_globals(modules)
        is_only_thread = not _has_threads(modules)
        for (module, name), value in (self._to_restore | job.changes).items():
            if (
                module in modules
                and module in sys.modules
                and current.get((module, name)) == self._after_worker.get((module, name))
            ):
                with suppress(AttributeError):  # its class is defined where this rank has not been
                    setattr(sys.modules[module], name, pickle.loads(value))
        run_definitions_up_to(job.line)
        if self._calls and not _called_on_import(modules, "seed"):
            _reseed(self._calls)
        before = _plain_globals(modules)
        try:
            with _isolated_logging(modules):
                yield
        finally:
            self.count_call(modules)
            if is_only_thread:  # else a thread of the parent may have made the changes
                self._to_restore = {key: value for key, value in before.items() if value != self._after_worker.get(key)}

    def count_call(self, modules: Sequence[str]) -> None:
        """Count a spawn call, and take the current globals as the baseline, with no changes to undo."""
        self._calls, self._after_worker, self._to_restore = self._calls + 1, _plain_globals(modules), {}


def _reseed(calls: int) -> None:
    """Reseed the global generators from their state and the call count: the state alone is the same at each call."""
    random.seed(random.getrandbits(64) + calls)
    np.random.seed([np.random.randint(2**31), calls])
    torch.default_generator.manual_seed(int(torch.randint(2**31, (), device="cpu")) + calls)


def _has_threads(modules: Sequence[str]) -> bool:
    """Return whether another thread runs code of these modules."""
    for ident, top in thread_frames().items():
        frame = None if ident == threading.get_ident() else top
        while frame:
            if frame.f_globals.get("__name__") in modules:
                return True
            frame = frame.f_back
    return False


class _LimitedBuffer(io.BytesIO):
    """A buffer that makes pickling fail beyond `MAX_GLOBAL_BYTES`."""

    def write(self, data: Any, /) -> int:
        if self.tell() + len(data) > MAX_GLOBAL_BYTES:
            raise pickle.PicklingError
        return super().write(data)


class _PlainDataPickler(pickle.Pickler):
    """A pickler of built-in data, classes, namespaces, paths and dataclasses. It refuses other objects."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, type | Namespace | SimpleNamespace | PurePath) or dataclasses.is_dataclass(value):
            return NotImplemented
        raise pickle.PicklingError


def _plain_globals(modules: Sequence[str]) -> Globals:
    """Pickle the globals that are numbers, text, paths, or small containers, namespaces and dataclasses of them."""
    pickled = {}
    for module in modules:
        for name, value in [*getattr(sys.modules.get(module), "__dict__", {}).items()]:
            if not name.startswith("__") and not issubclass(type(value), type):
                file = _LimitedBuffer()
                pickler = _PlainDataPickler(file)
                pickler.fast = True  # without the memo, equal values have equal bytes
                with suppress(Exception):
                    pickler.dump(value)
                    pickled[module, name] = file.getvalue()
    return pickled


def _called_on_import(modules: Sequence[str], word: str) -> bool:
    """Return whether importing the modules, as a new process would, calls a function with `word` in its name."""
    return any(word in name for module in modules for name in _top_level_calls(module))


@cache
def _top_level_calls(module: str) -> list[str]:
    """Return the names, in lower case, that a module calls outside of definitions and `if __name__ == ...`."""
    try:
        statements = ast.parse(inspect.getsource(sys.modules[module])).body
    except (KeyError, OSError, TypeError, SyntaxError):
        return []
    names = []
    for statement in statements:
        if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) or is_main_guard(statement):
            continue
        names += [ast.unparse(node.func).lower() for node in ast.walk(statement) if isinstance(node, ast.Call)]
    return names


@contextmanager
def _isolated_logging(modules: Sequence[str]) -> Iterator[None]:
    """Let the worker's basicConfig take effect although the parent has called it, and close its handlers afterwards."""
    root, original_basic_config = logging.root, logging.basicConfig
    before = {logger: ([*logger.handlers], logger.level) for logger in _loggers()}

    def basic_config(**settings: Any) -> None:
        if settings.get("force") or not _called_on_import(modules, "basicconfig"):
            root.handlers = [handler for handler in root.handlers if handler not in before[root][0]]
        original_basic_config(**settings)

    logging.basicConfig = basic_config
    try:
        yield
    finally:
        logging.basicConfig = original_basic_config
        for logger in _loggers():
            handlers, level = before.get(logger, ([], logging.NOTSET))
            # A library sets up its logger once, perhaps when the worker imports it.
            is_library = logger.name not in modules and logger.name.partition(".")[0] in sys.modules
            for handler in [*logger.handlers]:
                if handler not in handlers and (not is_library or isinstance(handler, logging.FileHandler)):
                    logger.removeHandler(handler)
                    handler.close()
            if logger is root:
                root.handlers = handlers
                root.setLevel(level)


def _loggers() -> list[logging.Logger]:
    named = [*logging.root.manager.loggerDict.values()]
    return [logging.root, *(logger for logger in named if isinstance(logger, logging.Logger))]
