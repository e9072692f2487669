"""Save what hpcdl tune has measured, while it goes on measuring and while other jobs write the same table."""

from __future__ import annotations

import fcntl
import math
import os
import platform
import time
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

from hpcdl.cli.collective_errors import versions
from hpcdl.collectives import Link, Topology
from hpcdl.tuning.table import Ipc, Rule, Table, merged, mpi, read, save


class TableWriter:
    """Adds one run's results to the table in `file`, which was `old` when the run began."""

    def __init__(self, file: Path, old: Table | None, topology: Topology | None, *, is_writer: bool) -> None:
        self._file = file
        self._old_rules = {rule.key: rule for rule in old.rules} if old else {}
        self._topology = topology
        self._is_writer = is_writer
        self._saved_keys: set[tuple[object, ...]] = set()

    def save_so_far(self, fitted: Mapping[str, Link], rules: Sequence[Rule]) -> None:
        """Save the rules of a run that may yet be stopped. The old ones hold for the sizes that it has not reached."""
        self.save(fitted, [continued(rule, self._old_rules.get(rule.key)) for rule in rules], {})

    def save(self, fitted: Mapping[str, Link], rules: Sequence[Rule], ipc: Mapping[tuple[int, ...], Ipc]) -> None:
        """Save the results. A rule that was saved before and is now missing has gone wrong, so the old one returns."""
        if not self._is_writer:
            return
        keys = {rule.key for rule in rules}
        dropped = self._saved_keys - keys
        restored = [rule for key, rule in self._old_rules.items() if key in dropped]
        provenance = {"date": time.strftime("%Y-%m-%d"), "host": platform.node(), "mpi": mpi(), **versions()}
        table = Table(fitted, [*rules, *restored], provenance, str(self._file), ipc, self._topology)
        update(self._file, table, withdrawn=dropped - self._old_rules.keys())
        self._saved_keys = keys


def continued(new: Rule, old: Rule | None) -> Rule:
    """Return the rule of a run that has not finished. Above the sizes that it has measured, the `old` rule holds."""
    if old is None:
        return new
    largest = max(nbytes for points in new.measured.values() for nbytes, _ in points)
    above = {name: [point for point in points if point[0] > largest] for name, points in old.measured.items()}
    if not any(above.values()):
        return new
    start = math.isqrt(int(largest * min(points[0][0] for points in above.values() if points))) + 1
    at_start = next(name for threshold, name in reversed(old.sizes) if threshold <= start)
    sizes = [*new.sizes, (start, at_start), *(step for step in old.sizes if step[0] > start)]
    measured = {name: [*new.measured.get(name, ()), *above.get(name, ())] for name in {**new.measured, **above}}
    return new._replace(sizes=sizes, measured={name: points for name, points in measured.items() if points})


def update(file: Path, new: Table, withdrawn: Collection[tuple[object, ...]] = ()) -> None:
    """Merge a table into what the file holds now, as other jobs may write it too. `withdrawn` keys lose their rule."""
    with _locked(file.with_name(f".{file.name}.lock")):
        table = merged(read(file) if file.exists() else None, new)
        save(replace(table, rules=[rule for rule in table.rules if rule.key not in withdrawn]), file)


@contextmanager
def _locked(lock: Path) -> Iterator[None]:
    """Hold a POSIX lock, which reaches other nodes over NFS, on a file that exists only meanwhile."""
    while True:
        with open(lock, "a") as file:
            with suppress(OSError):  # a file system without locks
                fcntl.lockf(file, fcntl.LOCK_EX)
            try:
                is_current = os.path.samestat(os.fstat(file.fileno()), os.stat(lock))
            except OSError:  # its last holder has removed it
                is_current = False
            if is_current:
                try:
                    yield
                finally:
                    lock.unlink(missing_ok=True)
                return
