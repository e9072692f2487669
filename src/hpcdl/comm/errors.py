"""One verdict for all ranks: an error that only one rank knows of is a hang on all the others."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING

from hpcdl.comm.waits import watched
from hpcdl.compat.imports import old_names
from hpcdl.errors import HpcdlError, MismatchError

if TYPE_CHECKING:
    from mpi4py import MPI

PLAIN = (HpcdlError, ValueError, TypeError, OSError)
"""Errors whose text alone tells what was wrong. Of others, such as KeyError, the name is needed too."""


@contextmanager
def raise_on_all_ranks(comm: MPI.Comm, kind: type[Exception] | None = None) -> Iterator[None]:
    """What is raised inside on one rank is raised on all: there itself, elsewhere an error of its class and text.

        with raise_on_all_ranks(comm):
            data = path.read_bytes()

    With a `kind` all ranks get the same error of that class. Inside no rank may wait for another.
    """
    try:
        yield
    except Exception as error:
        _, line = _first(comm, error)
        if kind is None:
            raise
        raise kind(line) from error
    theirs, line = _first(comm, None)
    if line:
        raise (kind or theirs)(line)


def any_problem(comm: MPI.Comm, problem: str | None) -> str | None:
    """What is wrong on any rank, as one line that all ranks get alike; None if nothing is."""
    return _line(watched(comm).allgather(problem))


def require_equal(comm: MPI.Comm, what: str, value: object, kind: type[Exception] = MismatchError) -> None:
    """Where a rank holds another value than rank 0, all raise the same error."""
    values = watched(comm).allgather(value)
    for rank, theirs in enumerate(values):
        if theirs != values[0]:
            raise kind(f"all ranks must have the same {what}: rank {rank} has {theirs}, rank 0 has {values[0]}")


def _first(comm: MPI.Comm, error: Exception | None) -> tuple[type[Exception], str | None]:
    """The class and the text of the first rank's error, if any rank has one."""
    told = watched(comm).allgather(error and (_class(error), _text(error)))
    return next((one[0] for one in told if one), HpcdlError), _line([one and one[1] for one in told])


def _line(problems: Sequence[str | None]) -> str | None:
    first = next((found for found in problems if found), None)
    if first is None or all(found == first for found in problems):
        return first
    ranks = [rank for rank, found in enumerate(problems) if found == first]
    others = any(found and found != first for found in problems)
    where = f"on rank {ranks[0]}" if len(ranks) == 1 else f"on {len(ranks)} ranks, the first is {ranks[0]}"
    more = "; others report something else" if others else ""
    return f"{first} ({where} of {len(problems)}{more})"


def _class(error: Exception) -> type[Exception]:
    """The nearest class of the error that every rank knows, and that can be made from a text."""
    for kind in type(error).__mro__:
        if issubclass(kind, PLAIN) and kind.__module__.partition(".")[0] in ("builtins", "hpcdl"):
            with suppress(TypeError):  # UnicodeDecodeError, say, wants more
                kind("")
                return kind
    return HpcdlError


def _text(error: Exception) -> str:
    if isinstance(error, OSError) and error.filename:
        return f"{error.filename}: {error.strerror}"
    return str(error) if isinstance(error, PLAIN) and str(error) else f"{type(error).__name__}: {error}"


__getattr__ = old_names(__name__)
