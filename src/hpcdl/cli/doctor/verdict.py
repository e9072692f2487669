"""The results of the acceptance run, as a table, as findings, and as a verdict with the settings to use."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from hpcdl.cli.doctor.gpu_checks import CORRECT, FELL_BACK, INCORRECT, LEFT_OUT, ROUTES, Result
from hpcdl.cli.doctor.report import ERROR, WARNING, Finding, pluralise
from hpcdl.runtime.gpu.route import IPC, NCCL, POINTERS, STAGED
from hpcdl.tuning.units import columns, show_bytes, show_seconds

RANKED_BY = "ring", "auto"
"""The checks whose times decide which route is recommended. The recommended settings serve both."""


class Entry(NamedTuple):
    """The place of one result in the table."""

    check: str
    route: str
    library: str
    nbytes: int
    ranks: str

    def __str__(self) -> str:
        return f"{self.check} by {self.route}: {self.library}, {show_bytes(self.nbytes)}, {self.ranks}"


def show(result: Result) -> str:
    """Format a result as a cell: its time and bus bandwidth if it was timed, and otherwise its outcome."""
    if not result.seconds:
        return result.outcome
    bandwidth = f", {result.sent_bytes / result.seconds / 1e9:.2f} GB/s" if result.sent_bytes else ""
    return show_seconds(result.seconds) + bandwidth


@dataclass
class Results:
    """What the acceptance run has found so far."""

    hardware: list[str] = field(default_factory=list)
    is_emulated: bool = False
    all_ranks: str = ""
    """The title of the group that has all ranks."""
    sums: dict[Entry, Result] = field(default_factory=dict)
    steps: dict[str, Result] = field(default_factory=dict)
    """The training steps, by name."""
    gaps: dict[tuple[str, str], str] = field(default_factory=dict)
    """The reason for what has not run, by its outcome (LEFT_OUT or FELL_BACK) and its name."""
    findings: list[Finding] = field(default_factory=list)

    def note(self, outcome: str, name: str, reason: str) -> None:
        """Record that something was left out or fell back. The first reason for it stays."""
        self.gaps.setdefault((outcome, name), reason)

    def lines(self) -> list[str]:
        """Return the GPUs, the table with a column for each route, the training steps, and what has not run."""
        rows: dict[tuple[str, str, int, str], dict[str, str]] = {}
        for entry, result in self.sums.items():
            rows.setdefault((entry.ranks, entry.library, entry.nbytes, entry.check), {})[entry.route] = show(result)
        cells: list[tuple[str, ...]] = [("ranks", "arrays", "size", "call", *ROUTES)]
        for (ranks, library, nbytes, check), row in sorted(rows.items(), key=lambda item: item[0][:3]):
            cells.append((ranks, library, show_bytes(nbytes), check, *(row.get(route, "-") for route in ROUTES)))
        title = "# nothing is timed on emulated GPUs" if self.is_emulated else "# median time, and bus bandwidth"
        table = [title, *columns(cells, left=4)] if rows else []
        steps = [f"{name}: {show(result)}" for name, result in self.steps.items()]
        gaps = [f"{outcome}: {name}: {reason}" for (outcome, name), reason in self.gaps.items()]
        return [*self.hardware, *table, *steps, *gaps]

    def problems(self) -> Iterator[Finding]:
        """Yield an error for wrong results, and for a fallback from a route that programs would take."""
        from hpcdl import settings

        results = {str(entry): result for entry, result in self.sums.items()} | self.steps
        for outcome, noun in ((INCORRECT, "wrong result"), (FELL_BACK, "fallback")):
            if names := [name for name, result in results.items() if result.outcome == outcome]:
                first = f"{names[0]} ({results[names[0]].reason})"
                yield Finding(ERROR, "GPU route", f"{pluralise(len(names), noun)}; the first: {first}")
        for (outcome, name), reason in self.gaps.items():
            if outcome == FELL_BACK:
                is_optional = name == IPC and not settings.CUDA_IPC
                yield Finding(WARNING if is_optional else ERROR, "GPU route", f"{name} fell back: {reason}")
            elif name == NCCL:
                yield Finding(ERROR if settings.NCCL_REQUIRED else WARNING, "NCCL", reason)

    def verdict(self, findings: Sequence[Finding]) -> list[str]:
        """Return the report's last lines, given all the doctor's findings: the verdict, and the settings to use."""
        errors = [finding.observation for finding in findings if finding.level == ERROR]
        count = pluralise(len(self.sums) + len(self.steps), "check")
        if errors:
            line = f"FAILED: {errors[0]}{f' (and {len(errors) - 1} more)' * (len(errors) > 1)}."
        elif not self.sums:
            line = "NO GPU WAS TESTED. That needs 2 ranks or more, and CuPy or torch with a GPU on each."
        else:
            line = f"PASSED{' ON EMULATORS' * self.is_emulated}: all {count} gave right results."
        if self.is_emulated:
            line += " The GPUs are emulated, so this says nothing about a real one."
        for outcome in (FELL_BACK, LEFT_OUT):
            if names := [name for kind, name in self.gaps if kind == outcome]:
                line += f" {outcome.capitalize()}: {'; '.join(names)}."
        return [f"Verdict: {line}", *([f"Settings: {self._settings()}"] if self.sums else [])]

    def _settings(self) -> str:
        """Return the variables that choose the best sound route and turn off the unsound ones, and the reason."""
        tried = {entry.route for entry in self.sums if entry.ranks == self.all_ranks}
        unsound = {entry.route for entry, result in self.sums.items() if result.outcome != CORRECT}
        unsound |= {name for outcome, name in self.gaps if outcome == FELL_BACK}
        sound = [route for route in (NCCL, POINTERS, STAGED, IPC) if route in tried - unsound]
        if not sound:
            return "none will do, as no route gave only right results"
        if sound == [NCCL, IPC]:  # without NCCL, what CUDA IPC does not serve would take an unsound route
            sound.remove(IPC)
        best, reason = self._best_route(sound)
        # Beside NCCL, an MPI that moves GPU memory can deadlock. CUDA IPC needs another route between nodes.
        switches = {
            NCCL: ("HPCDL_NCCL", best == NCCL),
            POINTERS: ("HPCDL_CUDA_AWARE", best in (POINTERS, IPC) and POINTERS in sound),
            IPC: ("HPCDL_CUDA_IPC", best == IPC),
        }
        switched = tried | unsound if best else unsound
        words = [f"{name}={is_on:d}" for route, (name, is_on) in switches.items() if route in switched]
        command = f"export {' '.join(words)}" if words else "none are needed"
        if not best:
            return f"{command}  # {reason}"
        return f"{command}  # all algorithms then take the route {best!r}, {reason}"

    def _best_route(self, routes: list[str]) -> tuple[str | None, str]:
        """Return the fastest of these routes on all ranks, and why. Without times, that is the first.

        A route that is slower than the defaults for any call does not count. If none is left, the route is None.
        """
        times: dict[tuple[int, str, str], dict[str, float]] = {}
        for entry, result in self.sums.items():
            if result.seconds and entry.check in RANKED_BY and entry.ranks == self.all_ranks:
                times.setdefault((entry.nbytes, entry.library, entry.check), {})[entry.route] = result.seconds
        by_mpi = next((route for route in (POINTERS, STAGED) if route in routes), routes[0])
        incomplete = {nbytes for (nbytes, _, _), row in times.items() if not row.keys() >= set(routes)}
        nbytes = max({nbytes for nbytes, _, _ in times} - incomplete, default=None)
        if nbytes is None:
            return routes[0], "which gave right results; no speeds were compared"
        seconds = dict.fromkeys(routes, 0.0)
        for (size, _, check), row in times.items():
            if size == nbytes:
                default = NCCL if check == "auto" and NCCL in routes else by_mpi
                seconds = {route: total + row[route] for route, total in seconds.items() if row[route] <= row[default]}
        if not seconds:
            return None, f"each route is slower than the defaults for some call of {show_bytes(nbytes)}"
        return min(seconds, key=seconds.__getitem__), f"the fastest that gave right results, at {show_bytes(nbytes)}"
