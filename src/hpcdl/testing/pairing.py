"""Decide which of a function's cases run together on the ranks.

As under plain mpiexec, the first cases of all ranks run together, then the second, and so on. Ranks that have the same
values in different orders would mix up their cases, so those fail.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterable, Sequence

from hpcdl.testing.cases import Case, Column


def order_problem(local_cases: Sequence[Case], remote_cases: Sequence[Case]) -> str:
    """Say what this rank has in another order than another rank. Return an empty string if there is nothing."""
    if not (columns := _reordered_columns(local_cases, remote_cases)):
        return ""
    subject = f"values of {columns[0]}" if isinstance(columns[0], str) else "ids"
    return (
        f"the {subject} are in another order than on rank {remote_cases[0].rank}: sort them, as by sorted(values, "
        "key=str). If the order is to depend on the rank, choose by rank inside the test."
    )


def pair(local_cases: Sequence[Case], listed_cases: Sequence[Case]) -> list[int | None]:
    """Return for each listed case the index of this rank's counterpart, or None if it has none.

    The list may come from the starter or an earlier job, whose order need not be that of these ranks.
    """
    if len(local_cases) < len(listed_cases):
        indices = _match((case.name for case in local_cases), (case.name for case in listed_cases))
    else:
        columns = _reordered_columns(local_cases, listed_cases)
        indices = _match(
            (_labels(case, columns) for case in local_cases), (_labels(case, columns) for case in listed_cases)
        )
    return indices or [index if index < len(local_cases) else None for index in range(len(listed_cases))]


def _reordered_columns(local_cases: Sequence[Case], remote_cases: Sequence[Case]) -> list[Column]:
    """Return the columns that have the same labels in another order, the parameters first."""
    columns = []
    for column in remote_cases[0].labels if remote_cases else ():
        local_labels = [case.labels.get(column) for case in local_cases]
        remote_labels = [case.labels.get(column) for case in remote_cases]
        if local_labels != remote_labels and Counter(local_labels) == Counter(remote_labels):
            columns.append(column)
    return columns


def _labels(case: Case, columns: Sequence[Column]) -> tuple[str | None, ...]:
    return tuple(map(case.labels.get, columns))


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
