"""End a listing job without the project's clean-up, which would take from the ordinary tests what they still need.

The starter has run the same set-up, and runs the clean-up at its own end.
"""

from __future__ import annotations

import atexit
import os
import shutil
import sys
from collections.abc import Generator
from contextlib import suppress
from typing import Any, NoReturn

import pytest

NO_CLEAN_UP = "hpcdl-no-clean-up"
"""The file that marks the folder of such a job, and the name of the plugin."""


class EarlyExit:
    """A plugin that exits before the first hook or exit handler of the clean-up."""

    def __init__(self, config: pytest.Config) -> None:
        self.temporary_paths: list[str] = []
        """What `tempfile` has made in this process. No other process knows these names, and could remove them."""
        sys.addaudithook(self._note_temporary_path)
        # For a conftest.py that fails to load. The last handler is the first to run.
        config.add_cleanup(lambda: atexit.register(self.exit, pytest.ExitCode.USAGE_ERROR))

    def _note_temporary_path(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event in ("tempfile.mkdtemp", "tempfile.mkstemp"):
            self.temporary_paths.append(os.path.abspath(arguments[0]))

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_sessionfinish(self, exitstatus: int) -> Generator[None]:
        """The clean-up would begin here."""
        yield self.exit(exitstatus)

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_unconfigure(self) -> Generator[None]:
        """It would begin here if the session has failed to start."""
        yield self.exit(pytest.ExitCode.INTERNAL_ERROR)

    def exit(self, status: int) -> NoReturn:
        """Remove this process's temporary files, and exit."""
        if isinstance(error := sys.exception(), pytest.UsageError):  # pytest prints it only after the clean-up
            print(f"ERROR: {error}", file=sys.stderr)
        for path in self.temporary_paths:
            shutil.rmtree(path, ignore_errors=True)
            with suppress(OSError):
                os.remove(path)
        for stream in sys.stdout, sys.stderr:
            with suppress(OSError, ValueError):
                stream.flush()
        os._exit(status)
