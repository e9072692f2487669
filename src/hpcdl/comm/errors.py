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

SELF_EXPLANATORY = (HpcdlError, ValueError, TypeError, OSError)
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
        _, line = _gather_errors(comm, error)
        if kind is None:
            raise
        raise kind(line) from error
    error_class, line = _gather_errors(comm, None)
    if line:
        raise (kind or error_class)(line)


def any_problem(comm: MPI.Comm, problem: str | None) -> str | None:
    """What is wrong on any rank, as one line that all ranks get alike; None if nothing is."""
    return _summarise(watched(comm).allgather(problem))


def require_equal(comm: MPI.Comm, what: str, value: object, kind: type[Exception] = MismatchError) -> None:
    """Where a rank holds another value than rank 0, all raise the same error."""
    values = watched(comm).allgather(value)
    for rank, other in enumerate(values):
        if other != values[0]:
            raise kind(f"all ranks must have the same {what}: rank {rank} has {other}, rank 0 has {values[0]}")


def _gather_errors(comm: MPI.Comm, error: Exception | None) -> tuple[type[Exception], str | None]:
    """The class and the text of the first rank's error, if any rank has one."""
    errors = watched(comm).allgather(error and (_portable_class(error), _message(error)))
    return next((each[0] for each in errors if each), HpcdlError), _summarise([each and each[1] for each in errors])


def _summarise(problems: Sequence[str | None]) -> str | None:
    first = next((problem for problem in problems if problem), None)
    if first is None or all(problem == first for problem in problems):
        return first
    ranks = [rank for rank, problem in enumerate(problems) if problem == first]
    has_others = any(problem and problem != first for problem in problems)
    where = f"on rank {ranks[0]}" if len(ranks) == 1 else f"on {len(ranks)} ranks, the first is {ranks[0]}"
    suffix = "; others report something else" if has_others else ""
    return f"{first} ({where} of {len(problems)}{suffix})"


def _portable_class(error: Exception) -> type[Exception]:
    """The nearest class of the error that every rank knows, and that can be made from a text."""
    for kind in type(error).__mro__:
        if issubclass(kind, SELF_EXPLANATORY) and kind.__module__.partition(".")[0] in ("builtins", "hpcdl"):
            with suppress(TypeError):  # UnicodeDecodeError, say, wants more
                kind("")
                return kind
    return HpcdlError


def _message(error: Exception) -> str:
    if isinstance(error, OSError) and error.filename:
        return f"{error.filename}: {error.strerror}"
    return str(error) if isinstance(error, SELF_EXPLANATORY) and str(error) else f"{type(error).__name__}: {error}"


__getattr__ = old_names(__name__)
