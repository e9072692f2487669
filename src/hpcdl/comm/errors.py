"""Make all ranks agree on an error. If only one rank raised it, the others would hang in their next collective."""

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
"""Errors whose message is enough. For others, such as KeyError, the class name is shown too."""


@contextmanager
def raise_on_all_ranks(comm: MPI.Comm, kind: type[Exception] | None = None) -> Iterator[None]:
    """Raise on all ranks if the block raises on any rank (a collective call).

        with raise_on_all_ranks(comm):
            data = path.read_bytes()

    A rank that failed re-raises its exception. The others raise one with the class and message of the lowest failed
    rank. If `kind` is given, every rank raises that class instead, with the same message. The block must not
    communicate, since a failed rank leaves it early.
    """
    try:
        yield
    except Exception as error:
        _, message = _gather_errors(comm, error)
        if kind is None:
            raise
        raise kind(message) from error
    error_class, message = _gather_errors(comm, None)
    if message:
        raise (kind or error_class)(message)


def any_problem(comm: MPI.Comm, problem: str | None) -> str | None:
    """Combine each rank's error message, or None, into one line that is equal on all ranks (a collective call).

    Return None if no rank has a problem.
    """
    return _summarise(watched(comm).allgather(problem))


def require_equal(comm: MPI.Comm, what: str, value: object, kind: type[Exception] = MismatchError) -> None:
    """Raise `kind` on all ranks unless they all pass the same `value` (a collective call).

    `what` names the value in the message.
    """
    values = watched(comm).allgather(value)
    for rank, other in enumerate(values):
        if other != values[0]:
            raise kind(f"all ranks must have the same {what}: rank {rank} has {other}, rank 0 has {values[0]}")


def _gather_errors(comm: MPI.Comm, error: Exception | None) -> tuple[type[Exception], str | None]:
    """Gather each rank's exception, or None, and return a class and a message to raise (a collective call).

    Both come from the lowest rank that failed. The message is None if no rank did.
    """
    errors = watched(comm).allgather(error and (_portable_class(error), _message(error)))
    return next((entry[0] for entry in errors if entry), HpcdlError), _summarise(
        [entry and entry[1] for entry in errors]
    )


def _summarise(problems: Sequence[str | None]) -> str | None:
    """Return the first message of a list with one entry per rank, or None if there is no message.

    Unless all ranks have that message, append which ranks do, and whether others have a different one.
    """
    message = next((problem for problem in problems if problem), None)
    if message is None or all(problem == message for problem in problems):
        return message
    ranks = [rank for rank, problem in enumerate(problems) if problem == message]
    has_others = any(problem and problem != message for problem in problems)
    where = f"on rank {ranks[0]}" if len(ranks) == 1 else f"on {len(ranks)} ranks, the first is {ranks[0]}"
    suffix = "; others report something else" if has_others else ""
    return f"{message} ({where} of {len(problems)}{suffix})"


def _portable_class(error: Exception) -> type[Exception]:
    """Return the most specific class of `error` that another rank can construct from a message alone.

    Only built-in and hpcdl classes qualify, since other ranks may not have imported the rest. The fallback is
    HpcdlError.
    """
    for error_class in type(error).__mro__:
        if issubclass(error_class, SELF_EXPLANATORY) and error_class.__module__.partition(".")[0] in (
            "builtins",
            "hpcdl",
        ):
            with suppress(TypeError):  # some classes, such as UnicodeDecodeError, need more arguments
                error_class("")
                return error_class
    return HpcdlError


def _message(error: Exception) -> str:
    """Format an exception for the user, with its class name only if the message alone would be unclear."""
    if isinstance(error, OSError) and error.filename:
        return f"{error.filename}: {error.strerror}"
    return str(error) if isinstance(error, SELF_EXPLANATORY) and str(error) else f"{type(error).__name__}: {error}"


__getattr__ = old_names(__name__)
