"""What `auto` takes, and why: what a tuning table has measured as the fastest, else what costs least by the model.

`auto` never takes MPI's own all-reduce: MPI promises equal bits on all ranks, but not from run to run, and its
non-blocking form could not be posted before all ranks have agreed.

The module is not called choose, since importing it would then hide the function `hpcdl.choose`.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

from hpcdl.arrays.host import TYPES
from hpcdl.collectives import COLLECTIVES
from hpcdl.collectives.algorithm_spec import Auto, Pattern, Writer
from hpcdl.collectives.catalogue import PAIRWISE, SCANS, entry_of
from hpcdl.collectives.timing.topology import SWITCH, Dragonfly, FatTree, Torus
from hpcdl.tuning.least_traffic import least_traffic_choice, needs_two_levels
from hpcdl.tuning.model import (
    BUILT_IN,
    CLOSE,
    FEW_GPU_NODES,
    HOST,
    KINDS,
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
    if rides(collective, nbytes, shape, dtype, kind) and not _ruled(collective, rounded, shape, dtype, kind, table):
        is_tuned = table and table.rule(collective, shape.sizes, dtype, kind)
        if shape.over_tcp and not is_tuned and is_sent_in_halves(collective, shape.sizes, nbytes):
            return "ring"
        return "radix"  # every other algorithm needs the same messages for its check, and then its own
    name = least_traffic_choice(collective, nbytes, shape, kind, shares or shape.sizes)
    if name and not _ruled(collective, rounded, shape, dtype, kind, table):
        return name
    return _choice(collective, rounded, shape, dtype, kind, table)


def _ruled(collective: str, nbytes: int, shape: Shape, dtype: str, kind: str, table: Table | None) -> str | None:
    """Return what a rule of the table says, if that can be followed. One for radix holds where calls are short."""
    tuned = table and table.rule(collective, shape.sizes, dtype, kind)
    name = tuned.algorithm(nbytes) if tuned else None
    if not name or not serves(name, collective, shape, kind):
        return None
    return None if entry_of(name, collective).writer is Writer.RADIX else name


def _gpu_choice(collective: str, shape: Shape, kind: str) -> str | None:
    """Return the algorithm for 3 or more GPUs of one node. They have links to each other, of which a ring uses one.

    `stream` sends the messages of `direct`, but adds in rank order, so that no sum depends on the array's length.
    """
    if kind != "device" or len(shape.sizes) > 1 or shape.size <= 2 or collective not in COLLECTIVES:
        return None
    return "direct" if collective in ("allgather", "broadcast") else "stream"


@lru_cache(maxsize=4096)
def _choice(collective: str, nbytes: int, shape: Shape, dtype: str, kind: str, table: Table | None) -> str:
    """Choose an algorithm: by the tuning table's rule, else by a fixed rule, else by the cost model."""
    if table is None and serves("shared", collective, shape, kind):
        return "shared"  # measured to be the fastest at every size
    if collective in PAIRWISE:
        return "shared" if serves("shared", collective, shape, kind) else "direct"
    if name := _ruled(collective, nbytes, shape, dtype, kind, table):
        return name
    if name := streamed_choice(collective, nbytes, shape, kind) or _gpu_choice(collective, shape, kind):
        return name
    links = table.links if table else BUILT_IN
    allowed = (Auto.BY_COST, Auto.ON_RACKS) if topology_of(shape, links) is not None else (Auto.BY_COST,)
    entries = [entry_of(name, collective) for name in candidates(collective, shape, kind)]
    entries = [entry for entry in entries if entry.flat.auto in allowed]
    if needs_two_levels(collective, nbytes, shape):
        entries = [entry for entry in entries if entry.between]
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

    if not _long_ring(name := quickest(able), shape):
        return name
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


def changes(shape: Shape, kind: str, table: Table | None) -> list[tuple[int, str]]:
    """Return the sizes from 64 B to 1 GiB at which `auto` changes its all-reduce, each with the new algorithm."""
    sizes = [first << more for more in range(3, 28) for first in range(8, 16)][: 24 * 8 + 1]
    taken = [(nbytes, choose_for("allreduce", nbytes, shape, kind=kind, table=table)) for nbytes in sizes]
    return taken[:1] + [now for before, now in pairwise(taken) if now[1] != before[1]]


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
        def format_cell(seconds: float | None) -> str:
            return "-" if seconds is None else show_seconds(seconds)

        cells = [("  algorithm", "predicted", "measured")]
        for row in self.rows:
            mark = "*" if row.name == self.chosen else " "
            cells.append((f"{mark} {row.name}", format_cell(row.predicted), format_cell(row.measured)))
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
    rows = []
    for name in dict.fromkeys((*candidates(collective, shape, kind), chosen)):
        time = predict(name, collective, nbytes, shape, kind, links)
        rows.append(Candidate(name, time, tuned.time(name, nbytes) if tuned else None))
    rows.sort(key=lambda row: (row.measured is None, row.measured or row.predicted))
    if tuned:
        rows += [Candidate(name, None, tuned.time(name, nbytes)) for name in tuned.measured if name in FOR_COMPARISON]
    question = f"{collective} of {show_bytes(nbytes)} of {dtype} {_PLACES[kind]}, {shape}"
    flat = entry_of(chosen, collective).flat
    streamed = flat.writer is Writer.STREAM or flat.pattern is Pattern.CHAIN
    is_ring = entry_of(chosen, collective).pattern is Pattern.RING
    why = _reason(
        chosen,
        nbytes,
        table,
        tuned,
        is_guessing=_is_guessing(shape, links),
        streamed=streamed,
        sends_least=chosen == least_traffic_choice(collective, nbytes, shape, kind, shape.sizes),
        on_gpus=chosen == _gpu_choice(collective, shape, kind),
        in_halves=is_ring and kind in HOST and is_sent_in_halves(collective, shape.sizes, nbytes),
    )
    if _counts_launches(shape, kind) and not (tuned and tuned.algorithm(nbytes) == chosen):
        why = f"{why}. Those that would be slow by NCCL, which launches a group for each round, are left out"
    if links.topology and len(shape.sizes) > 1:
        why = f"{why}. The topology is {links.topology}"
    if kind == "device" and table and shape.sizes in table.ipc:
        why = f"{why}. {table.ipc[shape.sizes]}"
    return Explanation(question, chosen, why, rows)


def _reason(
    algorithm: str,
    nbytes: int,
    table: Table | None,
    tuned: Rule | None,
    *,
    is_guessing: bool,
    streamed: bool,
    sends_least: bool,
    on_gpus: bool,
    in_halves: bool,
) -> str:
    is_short = entry_of(algorithm).writer is Writer.RADIX
    explanation = (
        "it is short, so its data is sent in the messages by which the ranks compare their calls" if is_short else ""
    )
    if in_halves:
        explanation = "over TCP, MPI sends half of it at once, but would wait for the receiver before sending all of it"
    if sends_least:
        explanation = "it is long, and this sends the least that is possible between the nodes"
    if streamed:
        explanation = "it is long and there are few nodes, so it travels in a pipeline, which the predictions leave out"
    explanation = "it uses the links between all GPUs of the node at once" if on_gpus else explanation
    if is_guessing and not explanation:
        explanation = (
            f"the topology is unknown, so the times are for one switch. Of the algorithms within {PREMIUM - 1:.0%} of "
            "the fastest there, it loses least on a fat tree, a dragonfly or a torus"
        )
    if table is None:
        return f"There is no tuning table; {explanation or 'by the built-in costs it takes the least time'}"
    if not table.made:
        return explanation[:1].upper() + explanation[1:] or "On these links it takes the least time"
    ruled = tuned.algorithm(nbytes) if tuned else None
    if tuned is None or ruled is None:
        return f"{table} has no rule for this; {explanation or 'by the costs of its links it takes the least time'}"
    if ruled != algorithm:
        explanation = explanation or "by the costs of its links this takes the least time"
        return f"{table} says {ruled}, which cannot be used here; {explanation}"
    return f"{table} says so for {tuned.dtype}"
