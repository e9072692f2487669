"""Parameters of one type and device in a flat buffer, and the exchanges between the owners of its shards.

The ranks that share a copy of the parameters divide it into lanes, one each, and sum their gradients in shared memory.
The ranks that have the same lane in different copies form a rail, and divide the lane by messages. On one node a rail
is a single rank; with private copies there is one lane, whose rail is all ranks.
"""

from __future__ import annotations

import mmap
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import TYPE_CHECKING, NamedTuple

import torch
from torch import Tensor

import hpcdl
from hpcdl.torch.calls import Calls, call, run
from hpcdl.torch.embeddings import padding
from hpcdl.torch.private import shares_storage, storage_users, version
from hpcdl.torch.sharded.drop_in.heap import LARGE_BYTES
from hpcdl.torch.sharded.layout import Layout, flattened, overlap, shifted
from hpcdl.torch.sharded.means import DTYPES, Mean, Means, Parts
from hpcdl.torch.sharded.memory import PAGE, NodeMemory
from hpcdl.torch.sharded.rail import Rail

if TYPE_CHECKING:
    from mpi4py import MPI

TILE = 1 << 19
"""On a CPU so many elements are summed and then updated while they are in the cache. Shorter tiles cost more calls."""
CACHE_BYTES = 32 << 20
"""About a processor's last-level cache. Gradients of more than this have left it by the end of backward."""


class Aside(NamedTuple):
    """The communicators of the exchanges that overlap computation."""

    rail: MPI.Intracomm
    node: MPI.Intracomm | None
    """The ranks that share a copy, if there are several."""


class Ranks(NamedTuple):
    """Who exchanges with whom."""

    comm: MPI.Comm | None
    lane: int
    lanes: int
    rail: Rail
    node: Rail | None = None
    """All ranks, if they are on one node and still sum their gradients by messages."""
    aside: Aside | None = None


@dataclass(eq=False)
class Entry:
    """One of the optimiser's parameters. It gets a place in a block when it is first trainable."""

    parameter: Tensor
    name: str
    block: Block | None = None
    span: slice = field(default_factory=lambda: slice(0, 0))
    shape: torch.Size = field(default_factory=torch.Size)
    strides: tuple[int, ...] = ()
    address: int = 0
    version: int = 0
    storage: int = 0
    """The address of the storage that the block has given it."""
    is_held: bool = False
    """Whether it lies in a tensor that the program has assigned to `.data` and still holds, so that it stays there."""

    def shaped(self, flat: Tensor) -> Tensor:
        """Return a view of a vector of the parameter's length with the parameter's shape and strides."""
        return flat.as_strided(self.shape, self.strides)

    def has_moved(self) -> bool:
        """Return whether the parameter was given other memory, as by an assignment to `.data`."""
        return self.parameter.data_ptr() != self.address or self.parameter.stride() != self.strides


class Block:
    """The flat parameters (`values`) and this rank's flat `gradients`; `shard` is the slice that this rank updates."""

    def __init__(
        self,
        entries: Sequence[Entry],
        layout: Layout,
        ranks: Ranks,
        memory: NodeMemory | None,
        *,
        gradients: bool,
    ) -> None:
        self.entries = entries
        self.bounds = layout.bounds
        self.ranks = ranks
        self.memory = memory
        self.dtype = entries[0].parameter.dtype
        self.device = entries[0].parameter.device
        self.wide = torch.promote_types(self.dtype, torch.float32)
        length = layout.bounds[-1]
        width = ranks.rail.comm.size
        self._lanes = [slice(*pair) for pair in pairwise(layout.bounds[::width])]
        shards = [slice(*pair) for pair in pairwise(layout.bounds)]
        self._rail = shards[ranks.lane * width : (ranks.lane + 1) * width]
        self.lane = self._lanes[ranks.lane]
        self.shard = self._rail[ranks.rail.comm.rank]

        self._seen: mmap.mmap | None = None
        if memory:
            starts = range(0, len(memory.shared), memory.stride)
            buffers = [torch.frombuffer(memory.shared, dtype=self.dtype, count=length, offset=at) for at in starts]
            self._seen = memory.private
        else:
            if self.device.type == "cpu":
                self._seen = mmap.mmap(-1, length * self.dtype.itemsize, flags=mmap.MAP_PRIVATE)
                buffers = [torch.frombuffer(self._seen, dtype=self.dtype)]
            else:
                buffers = [torch.zeros(length, dtype=self.dtype, device=self.device)]
            if gradients:
                buffers.append(torch.zeros_like(buffers[0]))
        self.values, *self._terms = buffers
        self._scratch = self.values.new_empty(min(TILE, length) if memory and gradients else 0, dtype=self.wide)
        self._share = torch.tensor(1 / ranks.lanes, dtype=self.wide, device="cpu")  # a number is wrapped in each call
        self._means = None
        if memory and gradients and self.dtype in DTYPES:
            self._means = Means(memory, self.dtype, self._scratch, ranks.lane, ranks.lanes)

        self.mean = self.values.new_empty(self.shard.stop - self.shard.start if ranks.aside and gradients else 0)
        """Where `reduce_aside` puts this rank's shard of the mean gradient."""
        self.prefers_stream = False
        """Whether `auto` means `stream` in `reduce_aside`."""
        self._own_users = 0

        self.kept: set[Entry] = set()
        """The parameters whose gradients stay where autograd has put them, since only this rank reads them."""
        self.large = {each for each in entries if each.parameter.is_cpu and each.parameter.nbytes >= LARGE_BYTES}
        """The parameters whose gradients leave a large hole in the heap when they are copied."""

        for entry, start in zip(entries, layout.starts, strict=True):
            entry.block = self
            entry.span = slice(start, start + entry.shape.numel())
            self.store(entry)

    @property
    def gradients(self) -> Tensor:
        return self._terms[self.ranks.lane]

    @property
    def sums_in_memory(self) -> bool:
        """Whether all ranks read each other's gradients."""
        return bool(self._means) and self.ranks.rail.comm.size == 1 and not self.ranks.node

    @property
    def can_reduce_rows(self) -> bool:
        """Whether `reduce_rows` gives the bits of `reduce_aside`: `stream` adds each element in the same order."""
        return self.prefers_stream and self.ranks.rail.algorithm in ("auto", "stream") and not self.ranks.rail.dtype

    @property
    def shards_of_copy(self) -> list[slice]:
        """The shards that the ranks which share this copy update."""
        rail = self.ranks.rail.comm
        return [slice(*pair) for pair in pairwise(self.bounds)][rail.rank :: rail.size]

    def places(self, rows: Tensor) -> Tensor:
        """Return where the elements of these rows lie, in a block that holds one contiguous matrix."""
        width = self.entries[0].shape[1]
        return (rows[:, None] * width + torch.arange(width)).view(-1)

    # ---- parameters ----------------------------------------------------------------------------------------------

    def store(self, entry: Entry) -> None:
        """Take over this lane's part of a parameter's value, and have the parameter show the flat buffer."""
        parameter = entry.parameter
        has_moved = entry.has_moved()
        if self.memory or has_moved:
            part = overlap(entry.span, self.lane)
            if part.stop > part.start:
                self.values[part] = flattened(parameter.detach(), entry.strides)[shifted(part, entry.span.start)]
        if has_moved and not entry.is_held:
            self.point(entry, self._seen)
        entry.version = version(parameter)

    def point(self, entry: Entry, mapping: mmap.mmap | None) -> None:
        """Have a parameter show its place in a mapping, or without one in `values`."""
        if mapping is None:
            flat = self.values[entry.span]
        else:  # a storage of its own: torch.save and safetensors go by storages
            offset = entry.span.start * self.dtype.itemsize
            flat = torch.frombuffer(mapping, dtype=self.dtype, count=entry.shape.numel(), offset=offset)
        entry.parameter.data = entry.shaped(flat)
        entry.address = entry.parameter.data_ptr()
        entry.storage = entry.parameter.untyped_storage().data_ptr()

    def count_own_users(self) -> None:
        """Note that only the parameters and the optimiser have views of `values`."""
        self._own_users = storage_users(self.values)

    def has_aliases(self) -> bool:
        """Return whether the program has another tensor with a parameter's memory, as `state_dict()` returns."""
        if any(each.is_held for each in self.entries):
            return True
        if self._seen is None:
            return storage_users(self.values) > self._own_users
        return any(shares_storage(each.parameter) for each in self.entries)

    def written(self) -> list[Entry]:
        """Return the parameters that this rank may have changed since they were stored."""
        if not self.memory:
            return [each for each in self.entries if each.has_moved() or version(each.parameter) != each.version]
        pages = self.memory.written_pages()
        per_page = PAGE // self.dtype.itemsize

        def has_written_page(span: slice) -> bool:
            first_page = span.start // per_page
            end_page = -(-span.stop // per_page)
            return bool(pages.searchsorted(first_page) < pages.searchsorted(end_page))

        return [each for each in self.entries if each.has_moved() or (len(pages) and has_written_page(each.span))]

    def discard_writes(self) -> None:
        """Show the node's copy again, once all written parameters are stored."""
        if self.memory:
            self.memory.discard_writes()

    def publish(self) -> None:
        """Send the updated shard to the other copies (a collective call)."""
        run(self.ranks.rail.allgather(self.values, self._rail))

    def publish_aside(self) -> Calls[None]:
        """Return the calls of `publish`, after which all lanes of this copy are complete."""
        assert self.ranks.aside
        rail, node = self.ranks.aside
        yield from self.ranks.rail._replace(comm=rail).allgather(self.values, self._rail, is_last=not node)
        if node:
            yield call("barrier", node, is_last=True)

    # ---- gradients -----------------------------------------------------------------------------------------------

    def tiles(self, span: slice) -> Iterator[slice]:
        """Cut a slice into the parts that are worked on at a time."""
        step = TILE if self.device.type == "cpu" else max(1, span.stop - span.start)
        return (slice(start, min(start + step, span.stop)) for start in range(span.start, span.stop, step))

    def reserve_gradients(self) -> None:
        """Get the memory for this rank's gradients. OSError if /dev/shm is full."""
        if self.memory and self._terms:
            start = self.memory.stride * (1 + self.ranks.lane)
            self.memory.reserve(start, start + self.memory.stride)

    def keep_own_gradients(self) -> None:
        """Spare the copy of the gradients that lie wholly in this rank's shard. Only `means` can use them then."""
        self.kept = {each for each in self.entries if overlap(each.span, self.shard) == each.span}
        if self.memory and self.kept:
            self.memory.release(*self._kept_bytes(self.memory))

    def keep_no_gradients(self) -> None:
        """Make room for all gradients in `gradients` again."""
        if self.memory and self.kept:
            self.memory.reserve(*self._kept_bytes(self.memory))
        self.kept = set()

    def copy_gradient(self, entry: Entry, gradient: Tensor, view: Tensor) -> None:
        """Copy a parameter's dense `.grad` to the view of its place in `gradients`."""
        if self._means and entry in self.large and self.values.nbytes > CACHE_BYTES:
            self._means.stream(entry)
        else:
            view.copy_(gradient)

    def _kept_bytes(self, memory: NodeMemory) -> tuple[int, int]:
        origin = memory.stride * (1 + self.ranks.lane)
        size = self.dtype.itemsize
        start, stop = min(each.span.start for each in self.kept), max(each.span.stop for each in self.kept)
        return origin + start * size, origin + stop * size

    def means(self, tiles: Sequence[tuple[slice, Parts]]) -> list[Mean]:
        """Prepare the node's mean gradient in these parts of tiles, or return the `mean` of all ranks there."""
        if self.ranks.aside:
            totals = ([self.mean[shifted(span, self.shard.start)] for _, span in parts] for _, parts in tiles)
            return [Mean(each, lambda: None) for each in totals]
        assert self._means
        return self._means.of(tiles, self.kept)

    def _average(self, terms: list[Tensor], total: Tensor) -> Tensor:
        if len(terms) > 1 and total.dtype == self.dtype:
            torch.add(terms.pop(0), terms.pop(0), out=total)
        else:
            total.copy_(terms.pop(0))
        for term in terms:
            total += term
        return total.mul_(self._share)

    def reduce(self) -> None:
        """Put the mean over all ranks into this rank's shard of `gradients` (a collective call)."""
        if self.ranks.node:
            run(self.ranks.node.reduce_scatter(self.gradients, self._lanes))
            return
        if self.ranks.lanes > 1:
            self._average_lane(self.gradients[self.lane])
        run(self.ranks.rail.reduce_scatter(self.gradients, self._rail))

    def reduce_aside(self) -> Calls[None]:
        """Return the calls that put the mean over all ranks into `mean`, and only read the gradients."""
        assert self.ranks.aside
        rail, node = self.ranks.aside
        lane = self.gradients[self.lane]
        if node:
            yield call("barrier", node)
            lane = torch.empty_like(lane)
            self._average_lane(lane)
        own = self.ranks.rail._replace(comm=rail)
        if self.can_reduce_rows:
            own = own._replace(algorithm="stream")
        yield from own.reduce_scatter_to(self.mean, lane, self._rail, keep=not node)

    def reduce_rows(self, rows: Tensor) -> Calls[None]:
        """Return the calls that renew `mean` in these rows, which are sorted and the same on all ranks."""
        assert self.ranks.aside
        places = self.places(rows)
        places = places[within(places, self.lane)]
        if not len(places):
            return
        total = self.gradients[places]
        if self.ranks.aside.node:
            total = self._average(self._terms_at(places), torch.empty_like(total, dtype=self.wide)).to(self.dtype)
        total = torch.cat([total, total.new_zeros(padding(len(total)))])
        yield call("allreduce", total, self.ranks.aside.rail, op="mean", algorithm="stream")
        own = within(places, self.shard)
        self.mean[places[own] - self.shard.start] = total[own]

    def _terms_at(self, where: slice | Tensor) -> list[Tensor]:
        """Return a part of the gradients of the node's ranks, this rank's first."""
        terms = [each[where] for each in self._terms]
        terms.insert(0, terms.pop(self.ranks.lane))
        return terms

    def _average_lane(self, out: Tensor) -> None:
        """Put the mean of the node's gradients in this rank's lane into `out`."""
        for tile in self.tiles(self.lane):
            terms = self._terms_at(tile)
            total = out[shifted(tile, self.lane.start)]
            if self.wide == self.dtype:
                self._average(terms, total)
            else:
                total.copy_(self._average(terms, self._scratch[: len(total)]))

    def gather_gradients(self) -> None:
        """After `reduce`, give every rank all shards (a collective call)."""
        run(self.ranks.rail.allgather(self.gradients, self._rail))
        if self.ranks.lanes > 1:
            hpcdl.barrier(self.ranks.comm)
            for lane, theirs in zip(self._lanes, self._terms, strict=True):
                if theirs is not self.gradients:
                    self.gradients[lane] = theirs[lane]
            hpcdl.barrier(self.ranks.comm)

    def unreduce(self, span: slice) -> None:
        """After `reduce`, turn a part of `gradients` into this rank's term of a mean that has the same value."""
        own = overlap(span, self.shard)
        self.gradients[span.start : min(own.start, span.stop)].zero_()
        self.gradients[own.stop : span.stop].zero_()
        self.gradients[own].mul_(self.ranks.lanes * self.ranks.rail.comm.size)


def within(places: Tensor, span: slice) -> slice:
    """Return which of the sorted places lie in a span."""
    return slice(*torch.searchsorted(places, torch.tensor([span.start, span.stop])).tolist())
