"""Decide which of a function's cases run together on the ranks.

As under plain mpiexec, the first cases of all ranks run together, then the second, and so on. The exception is a set,
whose order follows its members' hashes, and so differs between processes if these do.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence, Set

from hpcdl.testing.cases import Case

Column = str | int
"""The name of a parameter, or the index of a part of the ids."""


def pair(
    local_cases: Sequence[Case], remote_cases: Sequence[Case], find_sets: Callable[[], Set[str]]
) -> list[int | None]:
    """Return for each of another process's cases the index of this process's counterpart, or None if it has none.

    `find_sets` returns the parameters that come from sets. It is slow, and called only if the orders differ.
    """
    if len(local_cases) < len(remote_cases):
        indices = _match((case.name for case in local_cases), (case.name for case in remote_cases))
    else:
        columns = [column for column in remote_cases[0].labels if _is_reordered(column, local_cases, remote_cases)]
        # One rank has the same cases in the job that has listed them and in one that runs them.
        if columns and local_cases[0].rank != remote_cases[0].rank:
            of_sets = _of_sets(columns, find_sets())
            columns = [each for each in of_sets if _hashes(local_cases, each) != _hashes(remote_cases, each)]
        indices = _match(
            (_texts(case, columns) for case in local_cases), (_texts(case, columns) for case in remote_cases)
        )
    return indices or [index if index < len(local_cases) else None for index in range(len(remote_cases))]


def _is_reordered(column: Column, local_cases: Sequence[Case], remote_cases: Sequence[Case]) -> bool:
    """Return whether a column has the same values in another order."""
    if not all(column in case.labels for case in (*local_cases, *remote_cases)):
        return False
    local_texts = [case.labels[column].text for case in local_cases]
    remote_texts = [case.labels[column].text for case in remote_cases]
    return local_texts != remote_texts and sorted(local_texts) == sorted(remote_texts)


def _of_sets(columns: Sequence[Column], set_names: Set[str]) -> Sequence[Column]:
    """Return those of the reordered columns that come from sets. The ids do if no other parameter explains them."""
    if set_names and all(column in set_names for column in columns if isinstance(column, str)):
        return columns
    return [column for column in columns if column in set_names]


def _hashes(cases: Sequence[Case], column: Column) -> set[int]:
    return {case.labels[column].hash for case in cases}


def _texts(case: Case, columns: Sequence[Column]) -> tuple[str, ...]:
    return tuple(case.labels[column].text for column in columns)


def _match(local_values: Iterable[Hashable], remote_values: Iterable[Hashable]) -> list[int | None]:
    """Return the index of each remote value among the local ones, or an empty list if any would be left over."""
    indices = {value: index for index, value in enumerate(_numbered(local_values))}
    matches = [indices.pop(value, None) for value in _numbered(remote_values)]
    return [] if indices else matches


def _numbered(values: Iterable[Hashable]) -> Iterable[tuple[Hashable, int]]:
    occurrences = Counter[Hashable]()
    for value in values:
        occurrences[value] += 1
        yield value, occurrences[value]
