"""Logging with the rank and host in front of each line.

The logger is named "hpcdl". Its warnings go to standard error until the program configures logging. Importing this
module does not start MPI.
"""

from __future__ import annotations

import logging
import os
import sys
import warnings
from typing import TYPE_CHECKING

from hpcdl.utils.redaction import scrubbed

if TYPE_CHECKING:
    from mpi4py import MPI

logger = logging.getLogger("hpcdl")

LEVEL_PREFIXES = {logging.INFO: "note: ", logging.WARNING: "warning: "}


def configure(comm: MPI.Comm) -> None:
    """Send hpcdl's log and Python's warnings to standard error: from INFO on rank 0, from WARNING on the others.

    With several ranks, each line starts with the rank and its host. Call this from an application, not from a library.
    A second call replaces the first one's handler.
    """
    handler = _Handler()
    handler.setFormatter(_RankFormatter(speaker(comm)))
    logging.captureWarnings(True)
    for each in logger, logging.getLogger("py.warnings"):
        for earlier in [one for one in each.handlers if isinstance(one, _Handler)]:
            each.removeHandler(earlier)
        each.addHandler(handler)
        each.setLevel(logging.INFO if comm.rank == 0 else logging.WARNING)
        each.propagate = False  # the root logger's handlers would print it again


def speaker(comm: MPI.Comm) -> str:
    """Return the prefix of this rank's log lines, such as "[rank 1 on node7] ", or "" if there is only one rank."""
    return f"[rank {comm.rank} on {host()}] " if comm.size > 1 else ""


def host() -> str:
    """Return this host's name without its domain."""
    return os.uname().nodename.partition(".")[0]


class _Handler(logging.StreamHandler):  # type: ignore[type-arg]  # only generic for type checkers
    """A handler for standard error, with a class of its own so that `configure` can find and replace it."""


class _RankFormatter(logging.Formatter):
    """A formatter that puts the rank and host in front of every line of a message."""

    def __init__(self, prefix: str) -> None:
        super().__init__()
        self._prefix = prefix

    def format(self, record: logging.LogRecord) -> str:
        text = scrubbed(super().format(record).strip())
        if record.name != "py.warnings":  # Python's warnings already name their category
            text = f"hpcdl: {LEVEL_PREFIXES.get(record.levelno, '')}{text}"
        return "\n".join(f"{self._prefix}{line}" for line in text.splitlines())


class _LastResort(logging.Handler):
    """Prints a record that no other handler gets, as `logging.lastResort` would, but in the format of `configure`."""

    def emit(self, record: logging.LogRecord) -> None:
        if logger.handlers != [self] or (logger.propagate and logging.root.handlers):
            return
        mpi = sys.modules.get("mpi4py.MPI")
        prefix = speaker(mpi.COMM_WORLD) if mpi and mpi.Is_initialized() and not mpi.Is_finalized() else ""
        handler = logging.StreamHandler()  # of the current sys.stderr
        handler.setFormatter(_RankFormatter(prefix))
        handler.emit(record)


logger.addHandler(_LastResort(logging.WARNING))


def warn(text: str, kind: type[RuntimeWarning] = RuntimeWarning) -> None:
    """Issue a warning on this rank only.

    If the warnings filter turns it into an exception, log it instead: raising on one rank would hang the others.
    """
    try:
        warnings.warn(text, kind, stacklevel=3)
    except RuntimeWarning:
        logger.warning(text)
