"""Tuning tables: which algorithm was measured to be the fastest, and what a message costs; as a JSON file.

`hpcdl tune` makes them. A file holds the links and the rules, near to the shape of Open MPI's rule files:

    {"format": "hpcdl-tuning-1",
     "made": {"date": "2026-01-31", "host": "h1", "mpi": "MPICH 5.0.2", ...},
     "links": {"inside": {"alpha": 4.5e-6, "beta": 2e-10, "gamma": 1.2e-10}, "between": ..., "memory": ...},
     "rules": [{"collective": "allreduce", "nodes": [2, 2], "dtype": "float32", "kind": "private",
                "sizes": [{"from_bytes": 0, "algorithm": "doubling"}, {"from_bytes": 65536, "algorithm": "ring"}],
                "measured": {"ring": [[8, 4.1e-05], [131072, 0.0021]], ...}}, ...]}

Format 2 adds what was found of CUDA IPC. A table without that is written as format 1, which all releases read.

     "cuda_ipc": [{"nodes": [2, 2], "verdict": "faster", "gpu": "NVIDIA A100-SXM4-40GB"}, ...]

Format 3 adds how the nodes are cabled, and is written only for a table that has that.

     "topology": "fat-tree:nodes=24,uplinks=6"
"""

from __future__ import annotations

import json
import math
import os
import re
import stat
from bisect import bisect_right
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from statistics import geometric_mean
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from hpcdl import settings
from hpcdl.arrays.host import TYPES
from hpcdl.collectives import COLLECTIVES, Cost, Link, Topology, topology
from hpcdl.collectives.catalogue import UNSCHEDULED
from hpcdl.collectives.entry import Writer
from hpcdl.logs import warn
from hpcdl.textfiles import read_text
from hpcdl.tuning.model import BUILT_IN, KINDS, Links, Shape, serves

if TYPE_CHECKING:
    pass

FORMAT, WITH_IPC, WITH_TOPOLOGY = "hpcdl-tuning-1", "hpcdl-tuning-2", "hpcdl-tuning-3"

VERDICTS = {
    "faster": "is faster than messages, so CuPy arrays use it",
    "slower": "is not clearly faster than messages, so it stays off",
    "broken": "failed its check or gave a wrong result, so it stays off",
}

MAX_RANKS = 1 << 20
"""A larger number in a file is an error: checking what serves so many ranks would take all memory."""

MIN_SPEEDUP = 1.1
"""So many times as long as the fastest takes, and another algorithm is taken."""

Measured = Mapping[str, Sequence[tuple[int, float]]]
"""Of each algorithm the seconds of some sizes, ascending: (bytes, seconds)."""


class Rule(NamedTuple):
    """What was found for one collective, node shape, type and kind of array.

    It says nothing of arrays that are less than a quarter as long as any measured, or more than four times.
    """

    collective: str
    nodes: tuple[int, ...]
    dtype: str
    kind: str
    sizes: Sequence[tuple[int, str]]
    """From so many bytes on, this algorithm."""
    measured: Measured

    @property
    def key(self) -> tuple[object, ...]:
        """What it is for."""
        return self[:4]

    def algorithm(self, nbytes: int) -> str | None:
        """The algorithm for so many bytes; None if it does not say."""
        measured = [nbytes for points in self.measured.values() for nbytes, _ in points]
        if measured and not min(measured) // 4 <= nbytes <= max(measured) * 4:
            return None
        return self.sizes[bisect_right([start for start, _ in self.sizes], nbytes) - 1][1]

    def time(self, name: str, nbytes: int) -> float | None:
        """An algorithm's seconds, between two measured sizes interpolated; None beyond them."""
        points = self.measured.get(name, ())
        if not points or not points[0][0] <= nbytes <= points[-1][0]:
            return None
        sizes, seconds = zip(*points, strict=True)
        return float(np.interp(nbytes, sizes, seconds))


class Ipc(NamedTuple):
    """What was found of CUDA IPC on one node shape."""

    verdict: str
    """A key of VERDICTS."""
    gpu: str

    def __str__(self) -> str:
        return f"CUDA IPC on {self.gpu} {VERDICTS[self.verdict]}"


@dataclass(frozen=True, eq=False)  # told apart, and hashed, by identity: a table is made once and looked up often
class Table:
    """Rules and links; `str()` says where they come from."""

    fitted: Mapping[str, Link] = field(default_factory=dict)
    rules: Sequence[Rule] = ()
    made: Mapping[str, str] = field(default_factory=dict)
    source: str = "?"
    ipc: Mapping[tuple[int, ...], Ipc] = field(default_factory=dict)
    """By the number of ranks on each node."""
    topology: Topology | None = None

    @property
    def links(self) -> Links:
        """Those that were measured; the others are the built-in ones."""
        return Links(**{**BUILT_IN._asdict(), **self.fitted, "topology": self.topology})

    def __str__(self) -> str:
        return f"The tuning table {self.source} ({self.made['date']}, {self.made['mpi']} on {self.made['host']})"

    def rule(self, collective: str, nodes: tuple[int, ...], dtype: str, kind: str) -> Rule | None:
        """The rule to go by: of this type, else of float32."""
        rules = {rule.key: rule for rule in self.rules}
        return rules.get((collective, nodes, dtype, kind)) or rules.get((collective, nodes, "float32", kind))

    def of_size(self, size: int) -> Table:
        """The same without the rules for other numbers of ranks."""
        rules = [rule for rule in self.rules if sum(rule.nodes) == size]
        ipc = {nodes: found for nodes, found in self.ipc.items() if sum(nodes) == size}
        return replace(self, rules=rules, ipc=ipc)

    def text(self) -> str:
        """As JSON."""
        rules = [
            {**rule._asdict(), "sizes": [{"from_bytes": start, "algorithm": name} for start, name in rule.sizes]}
            for rule in self.rules
        ]
        links = {name: link._asdict() for name, link in self.fitted.items()}
        format_name = WITH_TOPOLOGY if self.topology else WITH_IPC if self.ipc else FORMAT
        topology_entry = {"topology": str(self.topology)} if self.topology else {}
        data = {"format": format_name, "made": self.made, **topology_entry, "links": links, "rules": rules}
        ipc = [{"nodes": nodes, **found._asdict()} for nodes, found in self.ipc.items()]
        text = json.dumps(data | ({"cuda_ipc": ipc} if ipc else {}), indent=1)

        def one_line(match: re.Match[str]) -> str:
            return re.sub(r"\n\s*", " ", match[0]).strip()

        # What holds nothing but numbers and words goes on one line.
        return re.sub(r"(?<=[\[{])\n[^\[\]{}]*\n\s*(?=[\]}])", one_line, text) + "\n"


# Reading


def path() -> Path | None:
    """The file to go by: HPCDL_TUNING, else the one that `hpcdl tune` writes for this MPI, if it exists; or none."""
    if settings.TUNING is not None:
        return None if settings.TUNING in ("", "0") else Path(settings.TUNING)
    # Where there is none for any MPI, nobody need ask which one this is.
    if not (os.path.isdir(folder := _folder()) and any(Path(folder).glob("tuning-*.json"))):
        return None
    return default if os.path.isfile(default := default_path()) else None


def default_path() -> Path:
    """In the user's cache folder; one file for each MPI, whose times have nothing to do with another's."""
    library, _, _ = mpi().rpartition(" ")
    return Path(_folder(), f"tuning-{library.lower().replace(' ', '-')}.json")


def _folder() -> str:
    """Without pathlib, which would take a fifth of a new communicator's set-up."""
    cache = os.environ.get("XDG_CACHE_HOME", "")
    return os.path.join(cache if os.path.isabs(cache) else os.path.expanduser("~/.cache"), "hpcdl")


def mpi() -> str:
    """The MPI library and its version, as "MPICH 5.0.2"."""
    from mpi4py import MPI

    name, version = MPI.get_vendor()
    return f"{name} {'.'.join(map(str, version))}"


def known() -> Table | None:
    """This process's table. An unchanged file is neither read nor warned of again."""
    file = path()
    try:
        status = os.stat(file) if file else None
    except OSError:
        status = None
    return _usable(file, status and (status.st_mtime_ns, status.st_size)) if file else None


@lru_cache(maxsize=16)
def _usable(file: Path, stamp: object) -> Table | None:
    """The table in a file as it was at that time; None, behind a warning, if it cannot be used here."""
    try:
        return read(file)
    except (OSError, ValueError) as error:
        warn(f"{error}: the built-in costs are used instead")
        return None


def read(file: Path) -> Table:
    """The table in a file. OSError if it cannot be read, ValueError if it is none; both say which file."""
    try:
        if not stat.S_ISREG(os.stat(file).st_mode):
            raise ValueError("it is not a regular file")
        return parse(read_text(file), str(file))
    except OSError as error:
        raise OSError(f"the tuning table {file} cannot be read ({error.strerror})") from error
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{file} is not a valid tuning table ({error})") from error


def parse(text: str, source: str = "?") -> Table:
    """A table from JSON. ValueError says what is wrong with it: later it would be an error in the midst of a call."""
    data = json.loads(text)
    format_name = data.get("format") if isinstance(data, dict) else None
    if format_name not in (FORMAT, WITH_IPC, WITH_TOPOLOGY):
        if isinstance(format_name, str) and re.fullmatch(r"hpcdl-tuning-([4-9]|[1-9][0-9]{1,8})", format_name):
            raise ValueError(
                f"its format {format_name} is newer than {WITH_TOPOLOGY}, the last that this hpcdl reads: upgrade hpcdl"
            )
        raise ValueError(f'it lacks "format": "{FORMAT}"')
    try:
        made = data["made"] | {key: str(data["made"][key]) for key in ("date", "host", "mpi")}
        fitted = {name: Link(*(float(link[key]) for key in Link._fields)) for name, link in data["links"].items()}
        rules = [_parse_rule(**entry) for entry in data["rules"]]
        verdicts = (
            data["cuda_ipc"]
            if format_name == WITH_IPC
            else data.get("cuda_ipc", ())
            if format_name == WITH_TOPOLOGY
            else ()
        )
        ipc = dict(_parse_ipc(**entry) for entry in verdicts)
        network = topology(data["topology"]) if format_name == WITH_TOPOLOGY else None
    except KeyError as error:
        raise ValueError(f"it lacks the entry {error}") from error
    except (AttributeError, TypeError, OverflowError) as error:
        raise ValueError(f"{type(error).__name__}: {error}") from error
    if unknown := sorted(fitted.keys() - {"inside", "between", "memory"}):
        raise ValueError(f"the links are inside, between and memory, got {', '.join(unknown)}")
    if not all(0 <= cost < math.inf for link in fitted.values() for cost in link):
        raise ValueError(f"the costs of links must be finite and non-negative, got {fitted}")
    return Table(fitted, rules, made, source, ipc, network)


def _parse_ipc(nodes: Any, verdict: str, gpu: str) -> tuple[tuple[int, ...], Ipc]:
    _check_nodes(f"CUDA IPC on nodes of {nodes}", nodes)
    if verdict not in VERDICTS:
        raise ValueError(f"the verdict on CUDA IPC must be one of {', '.join(VERDICTS)}, got {verdict!r}")
    return tuple(nodes), Ipc(verdict, str(gpu))


def _check_nodes(label: str, nodes: Any) -> None:
    if not (nodes and all(type(ranks) is int and ranks > 0 for ranks in nodes) and sum(nodes) <= MAX_RANKS):
        raise ValueError(f"{label}: nodes must be numbers of ranks such as [2, 2]")


def _parse_rule(collective: str, nodes: Any, dtype: str, kind: str, sizes: Any, measured: Any) -> Rule:
    label = f"{collective} of {dtype} in {kind} arrays on nodes of {nodes}"
    _check_nodes(label, nodes)
    if collective not in COLLECTIVES or dtype not in TYPES or kind not in KINDS:
        raise ValueError(f"{label}: unknown collective, type or kind of array")
    shape, thresholds = Shape(tuple(nodes), memory=True), [(each["from_bytes"], each["algorithm"]) for each in sizes]
    for _, name in thresholds:
        if not serves(name, collective, shape, kind):
            raise ValueError(f"{label}: {name} does not support it")
    points = {name: [(nbytes, float(seconds)) for nbytes, seconds in row] for name, row in measured.items()}
    if not all(0 <= seconds < math.inf for row in points.values() for _, seconds in row):
        raise ValueError(f"{label}: measured times must be finite and non-negative")
    for row in (thresholds, *points.values()):
        if not all(type(nbytes) in (int, float) and 0 <= nbytes < 2**64 for nbytes, _ in row):
            raise ValueError(f"{label}: sizes must be numbers of bytes, got {row}")
        if not row or any(one >= next for (one, _), (next, _) in pairwise(row)):
            raise ValueError(f"{label}: sizes must be ascending, got {row}")
    if thresholds[0][0] != 0:
        raise ValueError(f"{label}: the first from_bytes must be 0, got {thresholds[0][0]}")
    return Rule(collective, shape.sizes, dtype, kind, thresholds, points)


# Making


def fit(samples: Iterable[tuple[Cost, float]]) -> Link:
    """The alpha, beta and gamma that come nearest to the measured seconds, each of which counts alike; none below 0."""
    rows = np.array([[value / spent for value in cost] for cost, spent in samples])
    found, free_columns = np.zeros(3), [0, 1, 2]
    while free_columns:
        part = np.linalg.lstsq(rows[:, free_columns], np.ones(len(rows)), rcond=None)[0]
        if part.min() >= 0:
            found[free_columns] = part
            break
        del free_columns[int(part.argmin())]  # it comes out as 0
    return Link(*map(float, found))


FOR_COMPARISON = {name for name, entry in UNSCHEDULED.items() if entry.writer is Writer.NATIVE}
"""What a table measures beside the candidates, and `auto` never takes."""


def sizes_of(measured: Measured) -> list[tuple[int, str]]:
    """From how many bytes on which algorithm: it stays the same until another one is clearly faster.

    What happens to win at one size by a little does not count: times are noisy. A change comes half-way between two
    sizes.
    """
    times: dict[int, dict[str, float]] = {}
    for name, points in measured.items():
        for nbytes, seconds in points if name not in FOR_COMPARISON else ():
            times.setdefault(nbytes, {})[name] = seconds
    sizes, before = [(0, "")], 0
    for nbytes, seconds_by_name in sorted(times.items()):
        fastest = min(seconds_by_name, key=seconds_by_name.__getitem__)
        if seconds_by_name.get(sizes[-1][1], math.inf) > MIN_SPEEDUP * seconds_by_name[fastest]:
            sizes.append((math.isqrt(before * nbytes), fastest))
        before = nbytes
    return sizes[1:]


def ipc_pays(by_messages: Measured, by_ipc: Measured) -> bool:
    """Return whether IPC is clearly faster in the geometric mean over the sizes, and no slower at the largest.

    Each path counts with its fastest algorithm at each size that both have measured.
    """
    before, after = _best_times(by_messages), _best_times(by_ipc)
    gains = [before[nbytes] / after[nbytes] for nbytes in sorted(before.keys() & after.keys())]
    return bool(gains) and geometric_mean(gains) > MIN_SPEEDUP and gains[-1] >= 1


def _best_times(measured: Measured) -> dict[int, float]:
    points = (point for name, row in measured.items() if name not in FOR_COMPARISON for point in row)
    return dict(sorted(points, reverse=True))  # of each size, the least time comes last


def merged(old: Table | None, new: Table) -> Table:
    """The new links, rules, verdicts and topology, and those of the old table that they do not replace."""
    if old is None:
        return new
    replaced = {rule.key for rule in new.rules}
    rules = [rule for rule in old.rules if rule.key not in replaced]
    fitted, ipc = {**old.fitted, **new.fitted}, {**old.ipc, **new.ipc}
    return Table(fitted, [*rules, *new.rules], new.made, new.source, ipc, new.topology or old.topology)


def save(table: Table, file: Path) -> None:
    """Write a table such that nobody ever reads half of it."""
    file.parent.mkdir(parents=True, exist_ok=True)
    temporary = file.with_name(f".{file.name}.{os.getpid()}")
    try:
        temporary.write_text(table.text(), encoding="utf-8")
        os.replace(temporary, file)
    finally:
        with suppress(FileNotFoundError):
            temporary.unlink()


def with_topology(table: Table | None, network: Topology | None) -> Table | None:
    """Return the table with another topology, if one is given. Without a table the links are the built-in ones."""
    return table if network is None else replace(table or Table(), topology=network)
