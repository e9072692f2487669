"""What `auto` takes, and why: what a tuning table has measured as the fastest, else what costs least by the model.

`auto` never takes MPI's own all-reduce: MPI promises equal bits on all ranks, but not from run to run, and its
non-blocking form could not be posted before all ranks have agreed.

The module is not called choose, since importing it would then hide the function `hpcdl.choose`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import NamedTuple

from hpcdl.arrays.host import TYPES
from hpcdl.collectives import COLLECTIVES
from hpcdl.collectives.algorithm_spec import Auto, Pattern, Writer
from hpcdl.collectives.algorithms.owner_lanes import MOST_NODES
from hpcdl.collectives.catalogue import PAIRWISE, SCANS, entry_of
from hpcdl.collectives.timing.topology import SWITCH, Dragonfly, FatTree, Torus
from hpcdl.tuning.least_traffic import IN_TWO_LEVELS, is_ruled_out, least_traffic_choice
from hpcdl.tuning.model import (
    BUILT_IN,
    CLOSE,
    FEW_GPU_NODES,
    HOST,
    KINDS,
    RACK_CANDIDATE_NODES,
    Links,
    Shape,
    candidates,
    predict,
    predict_by_nccl,
    rides,
    serves,
    topology_of,
)
from hpcdl.tuning.short import is_sent_in_halves
from hpcdl.tuning.streaming import streamed_choice
from hpcdl.tuning.table import FOR_COMPARISON, Rule, Table
from hpcdl.tuning.units import columns, show_bytes, show_seconds, whole_number

LONGEST_RING = 512
"""Unless a table says so, `auto` takes no ring of more ranks or nodes: compiling one takes 60 us for each."""
CROWD, CROWDED_BYTES = 1536, 160
"""Among more ranks, with less than this for each, a `reduce` would take longest to collect a piece from every rank."""

LIKELY = (SWITCH, FatTree(), Dragonfly(), Torus())
"""The networks that `auto` prepares for if the topology is unknown."""
PREMIUM = 1.1
"""For that it accepts up to this factor over the least time on one switch."""

_PLACES = {
    "private": "in ordinary host memory",
    "shared": "in shared memory",
    "device": "on GPUs",
    "mixed": "in memory that differs between ranks",
}


def checked_bytes(nbytes: int, collective: str, dtype: str, kind: str) -> int:
    """Return nbytes as an int. Raise ValueError unless the arguments of `hpcdl.choose` describe a call."""
    for name, value, known in (
        ("collective", collective, (*COLLECTIVES, *SCANS, *PAIRWISE)),
        ("dtype", dtype, TYPES),
        ("kind", kind, (*KINDS, "mixed")),
    ):
        if value not in known:
            raise ValueError(f"{name} must be one of {', '.join(known)}, got {value!r}")
    return whole_number("nbytes", nbytes)


def choose_for(
    collective: str,
    nbytes: int,
    shape: Shape,
    dtype: str = "float32",
    kind: str = "private",
    table: Table | None = None,
    shares: Sequence[int] | None = None,
) -> str:
    """Return the algorithm that `auto` takes. `nbytes` is cut to its 4 leading bits, so that the choice is cached.

    `shares` has the elements that each node's ranks own, if the call has counts.
    """
    rounded = nbytes >> (few := max(0, nbytes.bit_length() - 4)) << few
    if name := _ruled(collective, rounded, shape, dtype, kind, table):
        return name
    if rides(collective, nbytes, shape, dtype, kind):
        is_tuned = table and table.rule(collective, shape.sizes, dtype, kind)
        if shape.over_tcp and not is_tuned and is_sent_in_halves(collective, shape.sizes, nbytes):
            return "ring"
        return "radix"  # every other algorithm needs the same messages for its check, and then its own
    name = least_traffic_choice(collective, nbytes, shape, kind, shares or shape.sizes)
    return name or _choice(collective, rounded, shape, kind, table)


def _ruled(collective: str, nbytes: int, shape: Shape, dtype: str, kind: str, table: Table | None) -> str | None:
    """Return what a rule of the table says, if that can be followed. One for radix holds where calls are short."""
    tuned = table and table.rule(collective, shape.sizes, dtype, kind)
    name = tuned.algorithm(nbytes) if tuned else None
    is_usable = name and serves(name, collective, shape, kind) and entry_of(name, collective).writer is not Writer.RADIX
    return name if is_usable else None


def _gpu_choice(collective: str, shape: Shape, kind: str) -> str | None:
    """Return the algorithm for 3 or more GPUs of one node. They have links to each other, of which a ring uses one.

    `stream` sends the messages of `direct`, but adds in rank order, so that no sum depends on the array's length.
    """
    if kind != "device" or len(shape.sizes) > 1 or shape.size <= 2 or collective not in COLLECTIVES:
        return None
    return "direct" if collective in ("allgather", "broadcast") else "stream"


@lru_cache(maxsize=4096)
def _choice(collective: str, nbytes: int, shape: Shape, kind: str, table: Table | None) -> str:
    """Choose an algorithm by a fixed rule, else by the cost model."""
    if table is None and serves("shared", collective, shape, kind):
        return "shared"  # measured to be the fastest at every size
    if collective in PAIRWISE:
        return "shared" if serves("shared", collective, shape, kind) else "direct"
    if name := streamed_choice(collective, nbytes, shape, kind) or _gpu_choice(collective, shape, kind):
        return name
    links = table.links if table else BUILT_IN
    allowed = (Auto.BY_COST, Auto.ON_RACKS) if topology_of(shape, links) is not None else (Auto.BY_COST,)
    entries = [entry_of(name, collective) for name in candidates(collective, shape, kind)]
    entries = [entry for entry in entries if entry.flat.auto in allowed]
    entries = [entry for entry in entries if not is_ruled_out(entry, collective, nbytes, shape, kind)]
    if collective == "broadcast":  # where a tree sends no more bytes, it takes half the rounds
        entries.sort(key=lambda entry: entry.flat.pattern is not Pattern.TREE)
    able = [entry.name for entry in entries]

    def quickest(names: list[str]) -> str:
        times = {name: predict(name, collective, nbytes, shape, kind, links) for name in names}
        if _counts_launches(shape, kind):
            by_nccl = {name: predict_by_nccl(name, collective, nbytes, shape) for name in _affordable(times)}
            times = {name: times[name] for name in _affordable(by_nccl)}
        if _is_guessing(shape, links):
            times = _regrets(_affordable(times), collective, nbytes, shape, kind, links)
        return next(name for name, time in times.items() if time <= CLOSE * min(times.values()))

    is_wide = kind in HOST and RACK_CANDIDATE_NODES < len(shape.sizes) <= min(MOST_NODES, shape.size - 1)
    is_tree = entry_of(name := quickest(able), collective).pattern is Pattern.TREE
    if collective == "reduce" and is_wide and (is_tree or shape.size > max(CROWD, nbytes // CROWDED_BYTES)):
        return "by_master:bisection"  # a deep tree passes on the whole vector at each level; this, twice in all
    if not _long_ring(name, shape):
        return IN_TWO_LEVELS.get(name, name) if is_wide else name
    # A ring wins by far only where one node is much smaller than the others. Then by_master comes close to it.
    able += [f"by_master:{entry.flat.name}" for entry in entries if entry.all_lanes]
    return quickest([name for name in able if not _long_ring(name, shape)])


def _affordable(times: dict[str, float]) -> list[str]:
    """Return the algorithms whose time is within PREMIUM of the least."""
    return [name for name, time in times.items() if time <= PREMIUM * min(times.values())]


def _counts_launches(shape: Shape, kind: str) -> bool:
    """Return whether the choice must also be fast by NCCL. It cannot depend on the route, which would change bits."""
    return kind == "device" and len(shape.sizes) > FEW_GPU_NODES


def _is_guessing(shape: Shape, links: Links) -> bool:
    """Return whether the nodes may span several racks of a network that nobody has described."""
    return links.topology is None and topology_of(shape, links) is not None


def _regrets(names: list[str], collective: str, nbytes: int, shape: Shape, kind: str, links: Links) -> dict[str, float]:
    """Return each algorithm's largest ratio to the fastest of them, over the likely networks."""
    worst = dict.fromkeys(names, 1.0)
    for topology in LIKELY if len(names) > 1 else ():
        cabled = links._replace(topology=topology)
        times = {name: predict(name, collective, nbytes, shape, kind, cabled) for name in names}
        if least := min(times.values()):
            worst = {name: max(worst[name], times[name] / least) for name in names}
    return worst


def _long_ring(name: str, shape: Shape) -> bool:
    entry = entry_of(name)
    return entry.flat.pattern is Pattern.RING and (len(shape.sizes) if entry.between else shape.size) > LONGEST_RING


class Candidate(NamedTuple):
    """An algorithm's name, with its predicted and its measured time in seconds; None if unknown."""

    name: str
    predicted: float | None
    measured: float | None


class Explanation(NamedTuple):
    """The algorithm that `auto` chooses, the reason, and the candidates' times."""

    question: str
    chosen: str
    why: str
    rows: list[Candidate]

    def __str__(self) -> str:
        cells = [("  algorithm", "predicted", "measured")]
        for name, *times in self.rows:
            mark = "*" if name == self.chosen else " "
            predicted, measured = ("-" if time is None else show_seconds(time) for time in times)
            cells.append((f"{mark} {name}", predicted, measured))
        return "\n".join([f"{self.question}: {self.chosen}", f"{self.why}.", "", *columns(cells)])


def explained(
    collective: str,
    nbytes: int,
    shape: Shape,
    dtype: str = "float32",
    kind: str = "private",
    table: Table | None = None,
) -> Explanation:
    """Return the choice of `choose_for` with its reason, each candidate's time, and MPI's own if it was measured."""
    chosen = choose_for(collective, nbytes, shape, dtype, kind, table)
    links = table.links if table else BUILT_IN
    tuned = table.rule(collective, shape.sizes, dtype, kind) if table else None
    names = (*candidates(collective, shape, kind), chosen)
    times = {name: predict(name, collective, nbytes, shape, kind, links) for name in names}
    rows = [Candidate(name, time, tuned.time(name, nbytes) if tuned else None) for name, time in times.items()]
    rows.sort(key=lambda row: (row.measured is None, row.measured or row.predicted))
    if tuned:
        rows += [Candidate(name, None, tuned.time(name, nbytes)) for name in tuned.measured if name in FOR_COMPARISON]
    question = f"{collective} of {show_bytes(nbytes)} of {dtype} {_PLACES[kind]}, {shape}"
    why = _reason(chosen, nbytes, table, tuned, _rule_behind(chosen, collective, nbytes, shape, kind, links))
    if _counts_launches(shape, kind) and not (tuned and tuned.algorithm(nbytes) == chosen):
        why = f"{why}. Those that would be slow by NCCL, which launches a group for each round, are left out"
    if links.topology and len(shape.sizes) > 1:
        why = f"{why}. The topology is {links.topology}"
    if kind == "device" and table and shape.sizes in table.ipc:
        why = f"{why}. {table.ipc[shape.sizes]}"
    return Explanation(question, chosen, why, rows)


def _rule_behind(algorithm: str, collective: str, nbytes: int, shape: Shape, kind: str, links: Links) -> str:
    """Return the rule that has led to an algorithm, where no tuning table names it."""
    entry = entry_of(algorithm, collective)
    if algorithm == _gpu_choice(collective, shape, kind):
        return "it uses the links between all GPUs of the node at once"
    if entry.flat.writer is Writer.STREAM or entry.flat.pattern is Pattern.CHAIN:
        return "it is long and there are few nodes, so it travels in a pipeline, which the predictions leave out"
    if algorithm == least_traffic_choice(collective, nbytes, shape, kind, shape.sizes):
        return "it is long, and this sends the least that is possible between the nodes"
    if entry.pattern is Pattern.RING and kind in HOST and is_sent_in_halves(collective, shape.sizes, nbytes):
        return "over TCP, MPI sends half of it at once, but would wait for the receiver before sending all of it"
    if entry.writer is Writer.RADIX:
        return "it is short, so its data is sent in the messages by which the ranks compare their calls"
    if _is_guessing(shape, links):
        return (
            f"the topology is unknown, so the times are for one switch. Of the algorithms within {PREMIUM - 1:.0%} of "
            "the fastest there, it loses least on a fat tree, a dragonfly or a torus"
        )
    return "of the algorithms that the rules allow, it takes about the least time on these links"


def _reason(algorithm: str, nbytes: int, table: Table | None, tuned: Rule | None, explanation: str) -> str:
    if table is None:
        return f"There is no tuning table; {explanation}"
    if not table.made:
        return explanation[:1].upper() + explanation[1:]
    if tuned is None or (ruled := tuned.algorithm(nbytes)) is None:
        return f"{table} has no rule for this; {explanation}"
    if ruled != algorithm:
        return f"{table} says {ruled}, which cannot be used here; {explanation}"
    return f"{table} says so for {tuned.dtype}"
