"""The exceptions that a program may want to catch. An invalid argument raises a plain ValueError or TypeError."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby


class HpcdlError(Exception):
    """The base class of hpcdl's errors."""


class MismatchError(HpcdlError, RuntimeError):
    """The ranks called different collectives, or the same one with different arguments.

    `table` lists what each rank called. No data has moved, unless a persistent plan was involved: then the arrays may
    hold partial results, and the communicator cannot be used again.
    """

    def __init__(self, message: str, table: Sequence[str] = ()) -> None:
        super().__init__(message)
        self.table = list(table)


class RankEndedError(HpcdlError, RuntimeError):
    """A rank was interrupted in a collective, or ended its program, while others wait for it."""


class UnsupportedArrayError(HpcdlError, TypeError):
    """An array of a kind, a type or a layout that the collective does not support; no data has moved."""


class RankFailedError(HpcdlError):
    """Ranks failed in an all-reduce, and the `policy` of `Survivors` cannot be met; the arrays are unchanged.

    `failed` holds their ranks in the original communicator.
    """

    def __init__(self, message: str, failed: Sequence[int] = ()) -> None:
        super().__init__(message)
        self.failed = tuple(failed)


class VariableError(HpcdlError, ValueError):
    """An environment variable of hpcdl has an invalid value."""


class FaultyRankError(HpcdlError):
    """A rank computed a different result from the same input as other ranks, so its hardware may be faulty."""


def in_step[Error: Exception](error: Error) -> Error:
    """Mark an exception as leaving the communicator usable, and return it.

    That holds if all ranks raise it, or if it is raised before any communication has started.
    """
    error.in_step = True  # type: ignore[attr-defined]
    return error


def format_by_rank(table: Sequence[str]) -> str:
    """Format one string per rank as indented lines. Consecutive ranks with equal strings share a line."""
    lines = []
    for row, run in groupby(enumerate(table), key=lambda item: item[1]):
        ranks = [rank for rank, _ in run]
        name = f"rank {ranks[0]}" if len(ranks) == 1 else f"ranks {ranks[0]}-{ranks[-1]}"
        lines.append(f"  {name}: {row}")
    return "\n".join(lines)
