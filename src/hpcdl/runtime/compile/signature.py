"""The signature of a call: all that its plan depends on, and nothing of a particular array."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from itertools import accumulate
from math import prod
from typing import Any, NamedTuple
from zlib import crc32

from hpcdl.arrays.opaque import Opaque
from hpcdl.arrays.vector import check_op
from hpcdl.collectives import Span, catalogue
from hpcdl.collectives.algorithm_spec import Writer
from hpcdl.collectives.catalogue import UNSCHEDULED
from hpcdl.collectives.schedule import block, blocks

AUTO = catalogue.AUTO
ROOTED = ("reduce", "broadcast", "gather", "scatter", "gatherv", "scatterv")
ELEMENTWISE = frozenset(("allreduce", "reduce", "broadcast", "scan", "exscan"))
"""The collectives in which an element of the result depends only on the same element of the inputs."""
IN_GROUPS = ("nccl", "ipc")
"""The kinds of plan whose messages start and end in groups; see groups.py."""


class Counts(NamedTuple):
    """The elements that a rank sends to each rank and receives from each, in an all-to-all of unequal lengths."""

    sent: tuple[int, ...]
    received: tuple[int, ...]
    longest: int
    """The longest piece between any two ranks."""
    listed: bool = False
    """Whether each piece is a separate buffer, not a part of x or out."""


class Preferred(str):
    """The name of an algorithm that hpcdl, not the caller, has chosen. On a GPU it takes the route of `auto`."""

    __slots__ = ()


@lru_cache(maxsize=64)
def writer_named(algorithm: Any) -> Writer | None:
    """Return the writer of a built-in algorithm without a schedule, such as "native" or "nccl"; else None."""
    entry = UNSCHEDULED.get(algorithm) if isinstance(algorithm, str) else None
    return entry.writer if entry else None


def preferred(name: str, requested: Any) -> str:
    """Return `name` for an internal collective, as `Preferred` if the user has requested auto or nccl.

    NCCL may then carry its GPU messages, which by default it does not for a name that the user gave.
    """
    return Preferred(name) if requested == AUTO or writer_named(requested) is Writer.NCCL else name


class Signature(NamedTuple):
    """What a plan is compiled for."""

    collective: str
    dtype: Any
    """A name, or an `Opaque`. Plans are made for the signature `in_bytes`, which always has a name."""
    shape: tuple[int, ...]
    out: tuple[int, ...] | None
    """The shape of out; None if this rank has only one array."""
    op: str | None
    algorithm: Any
    """A name, a user's function, or `Relayed`."""
    root: int
    counts: Any
    """Each rank's rows in allgatherv, `Counts` in alltoallv, and elsewhere each rank's elements if they are not even.
    In an exchange of lengths, the name of the call that it prepares."""
    kind: str
    """Where the arrays lie: "private", "shared" (at the same place of node-shared memory), "device", or "mixed".

    A rank first assumes that all ranks have its kind. If the check finds otherwise, all switch to "device" if any has
    that, and else to "mixed". Both use messages only. The kinds IN_GROUPS are plans for device arrays on those routes.
    """

    @property
    def common_shape(self) -> tuple[int, ...]:
        """The shape of the collective's whole vector, which the ranks compare; their arrays' shapes may differ."""
        if self.collective == "alltoallv":
            return ()
        if self.collective == "allgatherv":
            return sum(self.counts), *self.shape[1:]
        if self.collective in ("gatherv", "scatterv"):
            return (sum(self.counts),)
        if self.collective == "scatter":  # each rank chooses the shape of its piece
            return (prod(self.shape if self.out is None else self.out),)
        return self.out if self.out is not None and self.collective == "allgather" else self.shape

    @property
    def edges(self) -> tuple[int, ...] | None:
        """The index at which each rank's share of the vector begins, then the end; None for even shares.

        The counts of an allgatherv are in rows, and the others in elements.
        """
        if type(self.counts) is not tuple:
            return None
        row = prod(self.shape[1:]) if self.collective == "allgatherv" else 1
        return tuple([count * row for count in accumulate(self.counts, initial=0)])

    def share(self, n: int, rank: int, size: int) -> Span:
        """Return the span of a rank's share of the vector of n elements: by the counts, or else an even split."""
        edges = self.edges
        return share(n, rank, size) if edges is None else Span(*edges[rank : rank + 2])

    def shares(self, n: int, size: int) -> list[Span]:
        """Return the spans of all ranks' shares of the vector of n elements: by the counts, or an even split."""
        return blocks(n, size, self.edges)

    def in_bytes(self, size: int) -> Signature:
        """Return the same call on bytes if its type is `Opaque` (only copied, such as records), and else this one.

        The shapes get a last dimension of the item size, and the counts are scaled. `size` is the number of ranks.
        """
        if not isinstance(self.dtype, Opaque):
            return self
        itemsize = self.dtype.itemsize
        counts = self.counts

        def scaled(lengths: Sequence[int]) -> tuple[int, ...]:
            return tuple(length * itemsize for length in lengths)

        if self.collective == "allgather":  # a rank's share is of whole elements
            counts = scaled([span.size for span in self.shares(prod(self.common_shape), size)])
        elif self.collective == "alltoallv":
            counts = Counts(scaled(counts.sent), scaled(counts.received), counts.longest * itemsize)
        elif self.collective in ("gatherv", "scatterv"):
            counts = scaled(counts)
        shape, out = (None if dims is None else (*(dims or (1,)), itemsize) for dims in (self.shape, self.out))
        return self._replace(dtype="uint8", shape=shape or (), out=out, counts=counts)

    def as_allgather(self) -> Signature:
        """Return an allgatherv as the all-gather of a flat vector with uneven blocks."""
        row = prod(self.shape[1:])
        counts = tuple(count * row for count in self.counts)
        return self._replace(collective="allgather", shape=(prod(self.shape),), out=(sum(counts),), counts=counts)

    def describe(self, algorithm: str, *, with_shape: bool = True) -> str:
        """Return the call as the ranks compare it, such as "allreduce sum of float32 1000 by auto".

        Without `with_shape` it gives only the number of elements. A long list of counts is cut, and followed by its
        CRC, so that different lists still compare as different.
        """
        # A collective of unequal lengths may begin with an internal all-to-all of the lengths. That has no counts, so
        # the field holds the name of the user's call instead, which is what the ranks should compare and report.
        if isinstance(self.counts, str):
            return self.counts
        collective = self.collective
        lengths = self.common_shape if with_shape else (prod(self.common_shape),)
        shape = str(lengths[0]) if len(lengths) == 1 else "x".join(map(str, lengths)) or "()"
        if collective == "alltoallv":
            shape = f"in pieces of up to {self.counts.longest}"
        elif self.counts is not None:
            counts = "+".join(map(str, self.counts))
            unit = "rows" if collective == "allgatherv" else "elements"
            if len(counts) >= 99:
                counts = f"{counts[:80]}... #{crc32(counts.encode()):08x}"
            shape += f" ({counts} {unit})"
        root = f", root {self.root:d}" if collective in ROOTED else ""
        return f"{collective} {self.op + ' ' if self.op else ''}of {self.dtype} {shape} by {algorithm}{root}"

    def check(self, rank: int, size: int) -> None:
        """Raise ValueError or TypeError if the root, op, counts and shapes of this rank's call are inconsistent."""
        check_root(self.root, size)
        check_op(self.op, str(self.dtype))
        collective = self.collective
        x_size = prod(self.shape)
        if collective == "reduce_scatter" and self.counts is not None and sum(self.counts) != x_size:
            raise ValueError(f"counts must add up to the {x_size} elements of x, got {list(self.counts)}")
        if collective in ("gatherv", "scatterv"):
            result_size = x_size if self.out is None else prod(self.out)
            expected = sum(self.counts) if (collective, rank) == ("gatherv", self.root) else self.counts[rank]
            if result_size != expected:
                raise ValueError(f"out must have the {expected} elements that this rank receives, got {result_size}")
            return
        if self.out is None:
            return
        out_size = prod(self.out)
        x, out = ("x", x_size), ("out", out_size)
        (part_name, part), (total_name, total) = (x, out) if collective in ("allgather", "gather") else (out, x)
        if collective in ("allgather", "reduce_scatter"):
            if part != (length := self.share(total, rank, size).size):
                raise ValueError(f"{part_name} has {part} elements; this rank's share of {total_name} has {length}")
        elif collective in ("gather", "scatter"):
            if total != size * part:
                raise ValueError(
                    f"{total_name} must have {size} ranks times the {part} elements of {part_name}, got {total}"
                )
        elif collective not in ("allgatherv", "alltoallv") and out_size != x_size:
            raise ValueError(f"out has the shape {tuple(self.out)}, x {tuple(self.shape)}: their sizes must be equal")
        if collective == "alltoall":
            rows_per_rank(self.shape, size)


def check_root(root: int, size: int) -> int:
    """Return the root, or raise ValueError if it is not one of the `size` ranks."""
    if not 0 <= root < size:
        raise ValueError(f"root {root} is not a rank of the communicator, which has {size}")
    return root


def rows_per_rank(shape: tuple[int, ...], size: int) -> int:
    """Return how many rows each of `size` ranks gets. Raise ValueError if they cannot be split evenly."""
    if not shape or shape[0] % size:
        raise ValueError(
            f"the first dimension of x must be a multiple of the {size} ranks, got the shape {tuple(shape)}; "
            "x.reshape(-1) is split by elements, and scatterv and alltoallv take unequal pieces"
        )
    return shape[0] // size


def share(n: int, rank: int, size: int) -> Span:
    """Return the range of a rank's part when n elements are split evenly; the first ranks get the remainder."""
    return block(Span(0, n), size, rank)
