"""Decide which of a function's cases run together on the ranks.

As under plain mpiexec, the first cases of all ranks run together, then the second, and so on. The exception is a set,
whose order follows its members' hashes, and so differs between processes if these do. A list that is made from a set
which no longer exists looks like one that is ordered by rank, so both are refused. A listing job avoids that for
strings, by one seed.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Sequence

from hpcdl.testing.cases import Case
from hpcdl.testing.sets import Column


class AmbiguousOrderError(Exception):
    """The cases are in another order in each process, and the reason is unknown."""


def pair(local_cases: Sequence[Case], remote_cases: Sequence[Case]) -> list[int | None]:
    """Return for each of another process's cases the index of this process's counterpart, or None if it has none.

    Raise AmbiguousOrderError if a column may have the order of a set, and no such set is known.
    """
    if len(local_cases) < len(remote_cases):
        indices = _match((case.name for case in local_cases), (case.name for case in remote_cases))
    else:
        columns = [column for column in remote_cases[0].labels if _is_reordered(column, local_cases, remote_cases)]
        # One rank has the same cases in the job that has listed them and in one that runs them.
        if local_cases[0].rank != remote_cases[0].rank:
            columns = _ordered_by_sets(columns, local_cases, remote_cases)
        indices = _match(
            (_texts(case, columns) for case in local_cases), (_texts(case, columns) for case in remote_cases)
        )
    return indices or [index if index < len(local_cases) else None for index in range(len(remote_cases))]


def _ordered_by_sets(
    columns: Sequence[Column], local_cases: Sequence[Case], remote_cases: Sequence[Case]
) -> list[Column]:
    """Return those of the reordered columns that follow a set. The others must be ordered by rank, or are refused.

    Where the hashes are equal, a set would have one order in both processes.
    """

    def has_other_hashes(column: Column) -> bool:
        return _hashes(local_cases, column) != _hashes(remote_cases, column)

    sets = local_cases[0].sets & remote_cases[0].sets
    if not any(has_other_hashes(column) for column in sets if isinstance(column, str)):
        sets = frozenset()
    names = [column for column in columns if isinstance(column, str)]
    for column in names or columns:  # the ids count only if no parameter explains them
        if column not in sets and has_other_hashes(column):
            subject = f"values of {column}" if names else "ids"
            raise AmbiguousOrderError(
                f"the {subject} are in another order than in another process, so it is unknown which cases belong "
                "together. If they come from a set, sort them. If they are ordered by rank, choose by rank inside the "
                "test. For strings, PYTHONHASHSEED=0 settles both."
            )
    return [column for column in columns if column in sets]


def _is_reordered(column: Column, local_cases: Sequence[Case], remote_cases: Sequence[Case]) -> bool:
    """Return whether a column has the same values in another order."""
    if not all(column in case.labels for case in (*local_cases, *remote_cases)):
        return False
    local_texts = [case.labels[column].text for case in local_cases]
    remote_texts = [case.labels[column].text for case in remote_cases]
    return local_texts != remote_texts and sorted(local_texts) == sorted(remote_texts)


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
