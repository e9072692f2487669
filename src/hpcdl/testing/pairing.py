"""Decide which of a function's cases run together on the ranks.

As under plain mpiexec, the first cases of all ranks run together, then the second, and so on. The exception is a set,
whose order follows its members' hashes, and so differs between processes if these do.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Sequence

from hpcdl.testing.cases import Case


def pair(mine: Sequence[Case], theirs: Sequence[Case]) -> list[int | None]:
    """Return for each of another process's cases the index of this process's counterpart, or None if it has none."""
    if len(mine) < len(theirs):
        indices = _match((case.name for case in mine), (case.name for case in theirs))
    else:
        columns = [column for column in theirs[0].labels if _is_reordered(column, mine, theirs)]
        indices = _match((_texts(case, columns) for case in mine), (_texts(case, columns) for case in theirs))
    return indices or [index if index < len(mine) else None for index in range(len(theirs))]


def _is_reordered(column: str | int, mine: Sequence[Case], theirs: Sequence[Case]) -> bool:
    """Return whether a parameter, or a part of the ids, has the same values in an order that is not meant to differ."""
    if not all(column in case.labels for case in (*mine, *theirs)):
        return False
    my_texts, my_hashes = zip(*(case.labels[column] for case in mine), strict=True)
    their_texts, their_hashes = zip(*(case.labels[column] for case in theirs), strict=True)
    if my_texts == their_texts or sorted(my_texts) != sorted(their_texts):
        return False
    is_same_rank = mine[0].rank == theirs[0].rank  # in the job that has listed the cases, and in one that runs them
    return is_same_rank or {*my_hashes} != {*their_hashes}


def _texts(case: Case, columns: Sequence[str | int]) -> tuple[str, ...]:
    return tuple(case.labels[column].text for column in columns)


def _match(mine: Iterable[Hashable], theirs: Iterable[Hashable]) -> list[int | None]:
    """Return the index of each of their values among mine, or an empty list if one of mine would be left over."""
    indices = {value: index for index, value in enumerate(_numbered(mine))}
    matches = [indices.pop(value, None) for value in _numbered(theirs)]
    return [] if indices else matches


def _numbered(values: Iterable[Hashable]) -> Iterable[tuple[Hashable, int]]:
    occurrences = Counter[Hashable]()
    for value in values:
        occurrences[value] += 1
        yield value, occurrences[value]
