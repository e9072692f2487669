"""Decide which of a function's cases run together on the ranks.

As under plain mpiexec, the first cases of all ranks run together, then the second, and so on. The exception is a set,
whose order follows its members' hashes, and so differs between processes if these do.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Sequence

from hpcdl.testing.cases import Case


def pair(local_cases: Sequence[Case], remote_cases: Sequence[Case]) -> list[int | None]:
    """Return for each of another process's cases the index of this process's counterpart, or None if it has none."""
    if len(local_cases) < len(remote_cases):
        indices = _match((case.name for case in local_cases), (case.name for case in remote_cases))
    else:
        columns = [column for column in remote_cases[0].labels if _is_reordered(column, local_cases, remote_cases)]
        indices = _match(
            (_texts(case, columns) for case in local_cases), (_texts(case, columns) for case in remote_cases)
        )
    return indices or [index if index < len(local_cases) else None for index in range(len(remote_cases))]


def _is_reordered(column: str | int, local_cases: Sequence[Case], remote_cases: Sequence[Case]) -> bool:
    """Return whether a parameter, or a part of the ids, has the same values in an order that is not meant to differ."""
    if not all(column in case.labels for case in (*local_cases, *remote_cases)):
        return False
    local_texts, local_hashes = zip(*(case.labels[column] for case in local_cases), strict=True)
    remote_texts, remote_hashes = zip(*(case.labels[column] for case in remote_cases), strict=True)
    if local_texts == remote_texts or sorted(local_texts) != sorted(remote_texts):
        return False
    is_same_rank = (
        local_cases[0].rank == remote_cases[0].rank
    )  # in the job that has listed the cases, and in one that runs them
    return is_same_rank or {*local_hashes} != {*remote_hashes}


def _texts(case: Case, columns: Sequence[str | int]) -> tuple[str, ...]:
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
