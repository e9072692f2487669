"""Tuning tables: JSON files with the measured costs of links and the fastest algorithm for each size.

`hpcdl tune` writes them. Their structure resembles that of Open MPI's rule files:

    {"format": "hpcdl-tuning-1",
     "made": {"date": "2026-01-31", "host": "h1", "mpi": "MPICH 5.0.2", ...},
     "links": {"inside": {"alpha": 4.5e-6, "beta": 2e-10, "gamma": 1.2e-10}, "between": ..., "memory": ...},
     "rules": [{"collective": "allreduce", "nodes": [2, 2], "dtype": "float32", "kind": "private",
                "sizes": [{"from_bytes": 0, "algorithm": "doubling"}, {"from_bytes": 65536, "algorithm": "ring"}],
                "measured": {"ring": [[8, 4.1e-05], [131072, 0.0021]], ...}}, ...]}

Format 2 adds the results of testing CUDA IPC. A table without them is written as format 1, which all releases read.

     "cuda_ipc": [{"nodes": [2, 2], "verdict": "faster", "gpu": "NVIDIA A100-SXM4-40GB"}, ...]

Format 3 adds the network topology, and is written only for a table that has one.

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
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import pairwise
from pathlib import Path
from statistics import geometric_mean
from typing import Any, NamedTuple

import numpy as np

from hpcdl import settings
from hpcdl.arrays.host import TYPES
from hpcdl.collectives import COLLECTIVES, Cost, Link, Topology, topology
from hpcdl.collectives.algorithm_spec import Writer
from hpcdl.collectives.catalogue import UNSCHEDULED
from hpcdl.tuning.model import BUILT_IN, KINDS, Links, Shape, serves
from hpcdl.utils.logs import warn
from hpcdl.utils.textfiles import read_text

FORMAT, WITH_IPC, WITH_TOPOLOGY = "hpcdl-tuning-1", "hpcdl-tuning-2", "hpcdl-tuning-3"

VERDICTS = {
    "faster": "is faster than messages, so GPU arrays use it",
    "slower": "is not clearly faster than messages, so it stays off",
    "broken": "failed its check or gave a wrong result, so it stays off",
}

MAX_RANKS = 1 << 20
"""The most ranks that a file may name. Validating the algorithms for more would exhaust the memory."""

MIN_SPEEDUP = 1.1
"""The speed-up that an algorithm or transport must exceed to replace another. Less may be measurement noise."""

Measured = Mapping[str, Sequence[tuple[int, float]]]
"""The measurements of each algorithm: (bytes, seconds) pairs in ascending order of size."""


class Rule(NamedTuple):
    """The tuning result for one collective, distribution of ranks over nodes, dtype and kind of array.

    It applies from a quarter of the smallest measured size to four times the largest.
    """

    collective: str
    nodes: tuple[int, ...]
    dtype: str
    kind: str
    sizes: Sequence[tuple[int, str]]
    """(bytes, algorithm) pairs in ascending order: each algorithm is used from that size up to the next."""
    measured: Measured

    @property
    def key(self) -> tuple[object, ...]:
        """The case that this rule applies to: (collective, nodes, dtype, kind).

        `nodes` has the number of ranks on each node. `kind` is the arrays' memory: a rank's own, shared, or a GPU's.
        """
        return self[:4]

    def algorithm(self, nbytes: int) -> str | None:
        """Return the algorithm for an array of `nbytes`, or None if that is over 4x outside the measured sizes."""
        measured = [nbytes for points in self.measured.values() for nbytes, _ in points]
        if measured and not min(measured) // 4 <= nbytes <= max(measured) * 4:
            return None
        return self.sizes[bisect_right([start for start, _ in self.sizes], nbytes) - 1][1]

    def time(self, name: str, nbytes: int) -> float | None:
        """Return the seconds of algorithm `name` for `nbytes` by linear interpolation, or None outside its sizes."""
        points = self.measured.get(name, ())
        if not points or not points[0][0] <= nbytes <= points[-1][0]:
            return None
        sizes, seconds = zip(*points, strict=True)
        return float(np.interp(nbytes, sizes, seconds))


class Ipc(NamedTuple):
    """The result of testing CUDA IPC on one distribution of ranks over nodes."""

    verdict: str
    """A key of VERDICTS."""
    gpu: str

    def __str__(self) -> str:
        return f"CUDA IPC on {self.gpu} {VERDICTS[self.verdict]}"


@dataclass(frozen=True, eq=False)  # compared and hashed by identity, which makes it a cheap cache key
class Table:
    """A tuning table: fitted link costs and algorithm rules. `str()` names its file and where it was measured."""

    fitted: Mapping[str, Link] = field(default_factory=dict)
    rules: Sequence[Rule] = ()
    made: Mapping[str, str] = field(default_factory=dict)
    """The date, host and MPI library of the measurement."""
    source: str = "?"
    ipc: Mapping[tuple[int, ...], Ipc] = field(default_factory=dict)
    """The CUDA IPC results, keyed by the number of ranks on each node."""
    topology: Topology | None = None

    @property
    def links(self) -> Links:
        """The link costs for the performance model: the fitted ones, and built-in defaults for the rest."""
        return Links(**{**BUILT_IN._asdict(), **self.fitted, "topology": self.topology})

    def __str__(self) -> str:
        return f"The tuning table {self.source} ({self.made['date']}, {self.made['mpi']} on {self.made['host']})"

    def rule(self, collective: str, nodes: tuple[int, ...], dtype: str, kind: str) -> Rule | None:
        """Return the rule for this case, falling back to the rule for float32, or None if there is neither.

        A rule names the fastest algorithm for each size. `nodes` has the number of ranks on each node, and `kind` is
        the arrays' memory: "private" to each rank, "shared" within the node, or "device".
        """
        rules = {rule.key: rule for rule in self.rules}
        return rules.get((collective, nodes, dtype, kind)) or rules.get((collective, nodes, "float32", kind))

    def of_size(self, size: int) -> Table:
        """Return a copy with only the rules and CUDA IPC results for `size` ranks in total."""
        rules = [rule for rule in self.rules if sum(rule.nodes) == size]
        ipc = {nodes: found for nodes, found in self.ipc.items() if sum(nodes) == size}
        return replace(self, rules=rules, ipc=ipc)

    def text(self) -> str:
        """Return the table as JSON, in the oldest format version that can represent it."""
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
        # For readability, put each innermost list or object on one line.
        innermost = re.compile(r"(?<=[\[{])\n[^\[\]{}]*\n\s*(?=[\]}])")
        return innermost.sub(lambda match: re.sub(r"\n\s*", " ", match[0]).strip(), text) + "\n"


# Reading


def path() -> Path | None:
    """Return the path of the tuning table to use, or None if there is none.

    HPCDL_TUNING names it, or disables tuning if it is "" or "0". Without that variable, use the file that `hpcdl tune`
    has written for this MPI library.
    """
    if settings.TUNING is not None:
        return None if settings.TUNING in ("", "0") else Path(settings.TUNING)
    # If there are no tables at all, avoid querying the MPI library for its name.
    folder = _folder()
    if not (os.path.isdir(folder) and any(Path(folder).glob("tuning-*.json"))):
        return None
    default = default_path()
    return default if os.path.isfile(default) else None


def default_path() -> Path:
    """Return the table's path in the user's cache folder. Each MPI library has a separate file, as timings differ."""
    library, _, _ = mpi().rpartition(" ")
    return Path(_folder(), f"tuning-{library.lower().replace(' ', '-')}.json")


def _folder() -> str:
    """Return hpcdl's cache folder. This avoids pathlib, which would take a fifth of a communicator's set-up time."""
    cache = os.environ.get("XDG_CACHE_HOME", "")
    return os.path.join(cache if os.path.isabs(cache) else os.path.expanduser("~/.cache"), "hpcdl")


def mpi() -> str:
    """Return the MPI library's name and version, such as "MPICH 5.0.2"."""
    from mpi4py import MPI

    name, version = MPI.get_vendor()
    return f"{name} {'.'.join(map(str, version))}"


def current_table() -> Table | None:
    """Return the tuning table that this process should use, or None if there is no usable one.

    The result is cached by the file's modification time and size, so an unchanged file is read only once, and an
    invalid one causes only one warning.
    """
    file = path()
    try:
        status = os.stat(file) if file else None
    except OSError:
        status = None
    return _usable(file, status and (status.st_mtime_ns, status.st_size)) if file else None


@lru_cache(maxsize=16)
def _usable(file: Path, stamp: object) -> Table | None:
    """Read a tuning table, or warn and return None if that fails.

    `stamp` is only part of the cache key: it changes with the file, which is then read again.
    """
    try:
        return read(file)
    except (OSError, ValueError) as error:
        warn(f"{error}: the built-in costs are used instead")
        return None


def read(file: Path) -> Table:
    """Read a tuning table. Raise OSError if the file is unreadable and ValueError if it is invalid, naming the file."""
    try:
        if not stat.S_ISREG(os.stat(file).st_mode):
            raise ValueError("it is not a regular file")
        return parse(read_text(file), str(file))
    except OSError as error:
        raise OSError(f"the tuning table {file} cannot be read ({error.strerror})") from error
    except (ValueError, RecursionError) as error:
        raise ValueError(f"{file} is not a valid tuning table ({error})") from error


def parse(text: str, source: str = "?") -> Table:
    """Parse a tuning table from JSON. `source` names its origin in messages.

    Validate everything and raise ValueError now, so that a bad entry cannot fail later in the middle of a collective.
    """
    data = json.loads(text)
    format_name = data.get("format") if isinstance(data, dict) else None
    if format_name not in (FORMAT, WITH_IPC, WITH_TOPOLOGY):
        if isinstance(format_name, str) and re.fullmatch(r"hpcdl-tuning-([4-9]|[1-9][0-9]{1,8})", format_name):
            raise ValueError(
                f"its format {format_name} is newer than {WITH_TOPOLOGY}, the last that this hpcdl reads: upgrade hpcdl"
            )
        raise ValueError(f'it lacks "format": "{FORMAT}"')
    try:
        # "made": where and when it was measured. "links": the alpha-beta-gamma costs inside a node, between nodes
        # and in shared memory. "rules": the fastest algorithms. Format 2 adds "cuda_ipc", and format 3 "topology".
        made = data["made"] | {key: str(data["made"][key]) for key in ("date", "host", "mpi")}
        fitted = {name: Link(*(float(link[key]) for key in Link._fields)) for name, link in data["links"].items()}
        rules = [_parse_rule(**entry) for entry in data["rules"]]
        has_verdicts = format_name == WITH_IPC or (format_name == WITH_TOPOLOGY and "cuda_ipc" in data)
        ipc = dict(_parse_ipc(**entry) for entry in data["cuda_ipc"]) if has_verdicts else {}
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
    """Validate an entry of a table's "cuda_ipc" list. Return the ranks per node, and the test result for them."""
    _check_nodes(f"CUDA IPC on nodes of {nodes}", nodes)
    if verdict not in VERDICTS:
        raise ValueError(f"the verdict on CUDA IPC must be one of {', '.join(VERDICTS)}, got {verdict!r}")
    return tuple(nodes), Ipc(verdict, str(gpu))


def _check_nodes(label: str, nodes: Any) -> None:
    """Raise ValueError unless `nodes` lists positive rank counts that total at most MAX_RANKS.

    `label` names the table's entry in the message.
    """
    has_valid_counts = nodes and all(type(ranks) is int and ranks > 0 for ranks in nodes)
    if not (has_valid_counts and sum(nodes) <= MAX_RANKS):
        raise ValueError(f"{label}: nodes must be numbers of ranks such as [2, 2]")


def _parse_rule(collective: str, nodes: Any, dtype: str, kind: str, sizes: Any, measured: Any) -> Rule:
    """Validate an entry of a table's "rules" list, whose JSON fields are the arguments, and return it as a `Rule`.

    Raise ValueError for an unknown or unsupported name, an invalid time, or sizes that are not ascending.
    """
    label = f"{collective} of {dtype} in {kind} arrays on nodes of {nodes}"
    _check_nodes(label, nodes)
    if collective not in COLLECTIVES or dtype not in TYPES or kind not in KINDS:
        raise ValueError(f"{label}: unknown collective, type or kind of array")
    # `memory=True` assumes that a node's ranks share memory, so that the algorithms that need it are accepted.
    shape = Shape(tuple(nodes), memory=True)
    thresholds = [(each["from_bytes"], each["algorithm"]) for each in sizes]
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


# Building and writing


def fit(samples: Iterable[tuple[Cost, float]]) -> Link:
    """Fit a link's alpha (latency), beta (transfer) and gamma (reduction) costs to (cost, measured seconds) samples.

    Least squares on the relative error gives short and long messages equal weight. If a coefficient is negative, the
    most negative one is fixed at 0 and the others are fitted again.
    """
    rows = np.array([[value / spent for value in cost] for cost, spent in samples])
    coefficients = np.zeros(3)
    free_columns = [0, 1, 2]
    while free_columns:
        part = np.linalg.lstsq(rows[:, free_columns], np.ones(len(rows)), rcond=None)[0]
        if part.min() >= 0:
            coefficients[free_columns] = part
            break
        del free_columns[int(part.argmin())]
    return Link(*map(float, coefficients))


FOR_COMPARISON = {name for name, entry in UNSCHEDULED.items() if entry.writer is Writer.NATIVE}
"""The algorithms that are measured only as a baseline. `auto` never selects them."""


def sizes_of(measured: Measured) -> list[tuple[int, str]]:
    """Choose an algorithm for each range of sizes. Return (from_bytes, algorithm) pairs in ascending order.

    Timings are noisy, so the choice changes only where another algorithm is more than MIN_SPEEDUP times as fast. The
    threshold is the geometric mean of the two adjacent measured sizes.
    """
    times: dict[int, dict[str, float]] = {}
    for name, points in measured.items():
        if name in FOR_COMPARISON:  # the library's own collective, measured only as a baseline
            continue
        for nbytes, seconds in points:
            times.setdefault(nbytes, {})[name] = seconds
    sizes, before = [(0, "")], 0
    for nbytes, seconds_by_name in sorted(times.items()):
        fastest = min(seconds_by_name, key=seconds_by_name.__getitem__)
        if seconds_by_name.get(sizes[-1][1], math.inf) > MIN_SPEEDUP * seconds_by_name[fastest]:
            sizes.append((math.isqrt(before * nbytes), fastest))
        before = nbytes
    return sizes[1:]


def ipc_pays(by_messages: Measured, by_ipc: Measured) -> bool:
    """Return whether CUDA IPC is clearly faster than messages in the geometric mean, and no slower at the largest size.

    The fastest algorithm of each transport is compared at every size that was measured for both.
    """
    message_times = _best_times(by_messages)
    ipc_times = _best_times(by_ipc)
    gains = [message_times[nbytes] / ipc_times[nbytes] for nbytes in sorted(message_times.keys() & ipc_times.keys())]
    return bool(gains) and geometric_mean(gains) > MIN_SPEEDUP and gains[-1] >= 1


def _best_times(measured: Measured) -> dict[int, float]:
    """Return the fastest time at each size, over all algorithms that `auto` may select."""
    points = (point for name, row in measured.items() if name not in FOR_COMPARISON for point in row)
    return dict(sorted(points, reverse=True))  # the shortest time of each size comes last, so it is kept


def merged(old: Table | None, new: Table) -> Table:
    """Merge two tables. The links, rules, CUDA IPC results and topology of `new` override those of `old`."""
    if old is None:
        return new
    replaced = {rule.key for rule in new.rules}
    rules = [rule for rule in old.rules if rule.key not in replaced]
    fitted, ipc = {**old.fitted, **new.fitted}, {**old.ipc, **new.ipc}
    return Table(fitted, [*rules, *new.rules], new.made, new.source, ipc, new.topology or old.topology)


def save(table: Table, file: Path) -> None:
    """Write a table atomically, through a temporary file and a rename, so that readers never see a partial file."""
    file.parent.mkdir(parents=True, exist_ok=True)
    temporary = file.with_name(f".{file.name}.{os.getpid()}")
    try:
        temporary.write_text(table.text(), encoding="utf-8")
        os.replace(temporary, file)
    finally:
        temporary.unlink(missing_ok=True)


def with_topology(table: Table | None, network: Topology | None) -> Table | None:
    """Return `table` with its topology replaced by `network`, or unchanged if that is None.

    If there is a topology but no table, start from an empty table, which has the built-in link costs.
    """
    return table if network is None else replace(table or Table(), topology=network)
