"""The optimiser's parameters: they start as rank 0's, move into blocks, and stay equal on all ranks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from itertools import pairwise
from typing import TYPE_CHECKING, Any, cast
from zlib import crc32

import torch
from torch import Tensor, nn

import hpcdl
from hpcdl.arrays.torch import is_dtensor
from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.errors import MismatchError, in_step
from hpcdl.logs import warn
from hpcdl.torch.objects import as_bytes, broadcast_parameters
from hpcdl.torch.private import storage_users, version
from hpcdl.torch.sharded import layout, memory
from hpcdl.torch.sharded.agreement import checksum_of_buffers
from hpcdl.torch.sharded.block import Block, Entry, Ranks
from hpcdl.torch.sharded.drop_in import heap
from hpcdl.torch.sharded.overlap import Overlap
from hpcdl.torch.sharded.rail import Rail

if TYPE_CHECKING:
    from mpi4py import MPI

UNEQUAL = (
    "make the same change on all ranks, or call hpcdl.torch.broadcast_parameters(model) after it. An Embedding with "
    "max_norm changes only the rows that its rank looks up: renormalise the whole weight after each step instead"
)


class Parameters:
    """The `entries` of all parameters that the optimiser has had, and the `blocks` of the trainable ones."""

    def __init__(
        self,
        model: nn.Module | None,
        comm: MPI.Comm | None,
        algorithm: str | Callable[..., Any],
        *,
        elementwise: bool,
        share: bool,
        gradients: bool,
        wire_dtype: torch.dtype | None = None,
        overlap: Overlap | None = None,
    ) -> None:
        from hpcdl.comm.channel import channel  # starts MPI

        self.entries: dict[Tensor, Entry] = {}
        self.blocks: list[Block] = []
        self.held: list[Entry] = []
        self.channel = channel(comm)
        self.comm = comm
        self.overlap = overlap
        self._model = model
        self._algorithm = algorithm
        self._elementwise = elementwise
        self._gradients = gradients
        self.wire_dtype = wire_dtype
        nodes = self.channel.nodes
        is_regular = len({len(node) for node in nodes}) == 1 and len(nodes[0]) > 1
        self._shares = share and is_regular and not self.channel.no_memory

    def discover(self, groups: Sequence[dict[str, Any]]) -> list[Entry]:
        """Return entries for the groups' parameters that have none, for `add`."""
        places = [
            (f"parameter {place} of group {number}", parameter)
            for number, group in enumerate(groups)
            for place, parameter in enumerate(group["params"])
            if parameter not in self.entries
        ]
        named = self._model.named_parameters() if places and self._model is not None else ()
        names = {each: name for name, each in named}
        return list({each: Entry(each, names.get(each, place)) for place, each in places}.values())

    def add(self, new: Sequence[Entry]) -> None:
        """Give these parameters rank 0's values (a collective call)."""
        with raise_on_all_ranks(self.channel.wire):
            _check(new, list(self.entries.values()))
        broadcast_parameters([(each.name, each.parameter) for each in new], self.comm)
        self.entries |= {each.parameter: each for each in new}

    def place(self, entries: Sequence[Entry]) -> list[Block]:
        """Move parameters into new blocks, which are returned (a collective call)."""
        kinds: dict[object, list[Entry]] = {}
        strides = self.channel.wire.bcast([layout.dense_strides(each.parameter) for each in entries])
        for entry, own in zip(entries, strides, strict=True):
            entry.shape = entry.parameter.shape
            entry.strides = own
            kinds.setdefault((entry.parameter.dtype, entry.parameter.device), []).append(entry)
        blocks = [block for own in kinds.values() for block in self._blocks(own)]
        self.blocks += blocks
        heap.release_freed_memory()
        hpcdl.barrier(self.comm)  # each rank has filled its lane
        return blocks

    def _blocks(self, entries: Sequence[Entry]) -> Iterator[Block]:
        """Yield the blocks of parameters of one type and device."""
        sends = not (self._shares and entries[0].parameter.is_cpu and len(self.channel.nodes) == 1)
        overlap = self.overlap if sends else None
        size = self.channel.size
        cuts: list[layout.Layout] = []
        for bucket in overlap.buckets(entries, elementwise=self._elementwise) if overlap else [entries]:
            sizes = [each.shape.numel() for each in bucket]
            cuts.append(layout.cut(sizes, size) if self._elementwise else layout.dealt(sizes, size, cuts))
            yield self._block(bucket, cuts[-1], overlaps=bool(overlap))

    def _block(self, entries: Sequence[Entry], cut: layout.Layout, *, overlaps: bool) -> Block:
        own = self.channel
        first = entries[0].parameter
        if self._shares and first.device.type == "cpu":
            try:
                return self._shared_block(entries, cut, self._ranks(self._algorithm, first, True, overlaps))
            except OSError as error:
                self._shares = False
                if not own.rank:
                    warn(f"each rank keeps its own copy of the parameters, as /dev/shm cannot hold one: {error}")
                for entry in entries:
                    entry.address = 0  # it may lie in the shared copy already
        return Block(
            entries, cut, self._ranks(self._algorithm, first, False, overlaps), None, gradients=self._gradients
        )

    def _shared_block(self, entries: Sequence[Entry], cut: layout.Layout, ranks: Ranks) -> Block:
        own = self.channel
        first = entries[0].parameter
        shared = memory.allocate(own.wire, own.node, cut.bounds[-1] * first.itemsize, gradients=self._gradients)
        block = Block(entries, cut, ranks, shared, gradients=self._gradients)
        # The gradients take the place of the ranks' own copies of the parameters, once those are gone.
        heap.release_freed_memory()
        hpcdl.barrier(self.comm)
        with raise_on_all_ranks(own.wire, OSError):
            block.reserve_gradients()
        return block

    def _ranks(self, algorithm: str | Callable[..., Any], like: Tensor, shares: bool, overlaps: bool) -> Ranks:
        """Return who exchanges with whom (a collective call). A bad algorithm is refused here, and not in a step."""
        own = self.channel
        node = None
        if shares:
            lane = own.node.index(own.rank)
            lanes = len(own.node)
            rail = own.other("rails", lambda: cast("MPI.Intracomm", own.wire.Split(lane, own.nodes.index(own.node))))
            if len(own.nodes) == 1 and algorithm not in ("auto", "shared"):
                node = Rail(own.other("one rail"), algorithm)
        else:
            lane = 0
            lanes = 1
            rail = own.other("one rail")
        if algorithm != "auto":
            senders = node.comm if node else rail
            hpcdl.reduce_scatter(like.new_zeros(senders.size), senders, algorithm=algorithm)
        aside = self.overlap.aside(rail, shares=shares) if self.overlap and overlaps else None
        dtype = self.wire_dtype if len(own.nodes) > 1 else None
        return Ranks(self.comm, lane, lanes, Rail(rail, algorithm, dtype), node, aside)

    def set_algorithm(self, algorithm: str | Callable[..., Any]) -> None:
        """Exchange by another algorithm (a collective call). If it is refused, nothing has changed."""
        ranks = [self._ranks(algorithm, each.values, bool(each.memory), bool(each.ranks.aside)) for each in self.blocks]
        for block, own in zip(self.blocks, ranks, strict=True):
            block.ranks = own
        self._algorithm = algorithm

    def set_wire_dtype(self, dtype: torch.dtype | None) -> None:
        """Send gradients between nodes in another dtype (a collective call)."""
        self.wire_dtype = dtype
        self.set_algorithm(self._algorithm)

    def converted(self) -> str | None:
        """Return what is wrong if a parameter no longer fits its place."""
        for block in self.blocks:
            for entry in block.entries:
                now = entry.parameter
                if (now.dtype, now.shape, now.device) != (block.dtype, entry.shape, block.device):
                    return (
                        f"{entry.name} was {block.dtype} {tuple(entry.shape)} on {block.device} and has become "
                        f"{now.dtype} {tuple(now.shape)} on {now.device}: convert or move the model before making the "
                        "ShardedOptimizer"
                    )
                if self._gradients and (gradient := now.grad) is not None and gradient.dtype != block.dtype:
                    return (
                        f"{entry.name} is {block.dtype} and has a {gradient.dtype} gradient, but gradients are kept in "
                        "their parameter's dtype: leave grad_dtype unset"
                    )
        return None

    def inspect(self) -> tuple[set[Entry], int]:
        """Return the parameters that this rank may have written to, and a checksum of the private ones.

        There a write through `.data` leaves no other trace.
        """
        written = {entry for block in self.blocks for entry in block.written()}
        return written, checksum_of_buffers(block.values for block in self.blocks if not block.memory)

    def publish(self, blocks: Sequence[Block]) -> None:
        """Send the updated shards of these blocks to the other copies (a collective call), or start to."""
        for block in blocks:
            if not block.ranks.aside:
                block.publish()
        if self.overlap:
            self.overlap.publish(blocks)

    def end_update(self) -> None:
        """Once all ranks have updated their shards: complete the parameters that cannot wait for their first use."""
        if self.overlap:
            self.overlap.end_step()
        for entry in self.held:
            assert entry.block
            entry.parameter.data.copy_(entry.shaped(entry.block.values[entry.span]))

    def find_held(self) -> str | None:
        """Find the parameters that lie in a tensor which the program holds. Return what is wrong if two overlap."""
        placed = [each for each in self.entries.values() if each.block]
        moved = {each: each.parameter.untyped_storage().data_ptr() for each in placed if each.has_moved()}
        parameters = Counter(moved.values())
        for entry in placed:
            storage = moved.get(entry, entry.storage)
            entry.is_held = storage != entry.storage and storage_users(entry.parameter) > parameters[storage]
        self.held = [each for each in placed if each.is_held]
        return _in_same_memory([*self.entries.values()]) if moved else None

    def mark_updated(self, used: Iterable[Entry]) -> None:
        """Tell autograd that these have changed, as an update in place does."""
        torch.autograd.graph.increment_version([entry.parameter for entry in used])
        for entry in self.entries.values():
            entry.version = version(entry.parameter)

    @contextmanager
    def writable(self) -> Iterator[None]:
        """Inside, the model shows the shared mapping (a collective call), except where writes are not stored yet."""
        shared = [(block, block.memory) for block in self.blocks if block.memory and not block.written()]
        for block, mappings in shared:
            for entry in block.entries:
                block.point(entry, mappings.shared)
        try:
            yield
        finally:
            for block, mappings in shared:
                for entry in block.entries:
                    if not entry.has_moved():
                        block.point(entry, mappings.private)
        hpcdl.barrier(self.comm)

    def accept_writes(self, written: Sequence[Entry]) -> None:
        """Store what the program has written to these parameters (a collective call). MismatchError if ranks differ."""
        mine = [crc32(as_bytes(each.parameter).cpu().numpy().data) for each in written]
        everybody = self.channel.wire.allgather(mine)
        for entry, checksums in zip(written, zip(*everybody, strict=True), strict=True):
            if rank := next((rank for rank, each in enumerate(checksums) if each != checksums[0]), 0):
                problem = f"{entry.name} was written to, and differs between rank 0 and rank {rank}"
                raise in_step(MismatchError(f"{problem}: {UNEQUAL}"))
        for entry in written:
            assert entry.block
            entry.block.store(entry)
        for block in self.blocks:
            block.discard_writes()
        hpcdl.barrier(self.comm)


def _check(new: Sequence[Entry], known: Sequence[Entry]) -> None:
    """Refuse parameters that cannot move into a flat buffer."""
    for entry in new:
        if is_dtensor(entry.parameter):
            raise TypeError(f"{entry.name} is a DTensor, which is sharded already: use the optimiser unwrapped")
    if problem := _in_same_memory([*known, *new]):
        raise ValueError(problem)


def _in_same_memory(entries: Sequence[Entry]) -> str | None:
    spans = [
        (str(each.device), each.data_ptr(), each.data_ptr() + each.nbytes, entry.name)
        for entry in entries
        if type(each := entry.parameter) in (Tensor, nn.Parameter) and each.layout == torch.strided
        if each.data_ptr() and each.numel() and layout.dense_strides(each) == each.stride()
    ]
    for (device, _, stop, name), (next_device, start, _, next_name) in pairwise(sorted(spans)):
        if device == next_device and start < stop:
            return (
                f"{name} and {next_name} are two parameters in the same memory: tie them by assigning the Parameter "
                "itself (a.weight = b.weight), not its .data"
            )
    return None
