"""The optimiser's parameters: they start with rank 0's values, move into blocks, and stay equal on all ranks.

A block is a sharded flat buffer, and an entry is a parameter with its place in one; block.py explains lanes and rails.
A parameter is external if the program has assigned a tensor to its `.data` and still holds that tensor.
"""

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
from hpcdl.torch.objects import as_bytes, broadcast_parameters
from hpcdl.torch.private import storage_users, version
from hpcdl.torch.sharded import layout, memory
from hpcdl.torch.sharded.agreement import checksum_of_buffers
from hpcdl.torch.sharded.block import Block, Entry, Topology
from hpcdl.torch.sharded.drop_in import heap
from hpcdl.torch.sharded.graphs import refuse_captured
from hpcdl.torch.sharded.overlap import Overlap
from hpcdl.torch.sharded.rail import Rail
from hpcdl.utils.logs import warn

if TYPE_CHECKING:
    from mpi4py import MPI

SAME_WRITES_ADVICE = (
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
        has_gradients: bool,
        wire_dtype: torch.dtype | None = None,
        overlap: Overlap | None = None,
    ) -> None:
        from hpcdl.comm.channel import channel  # starts MPI

        self.entries: dict[Tensor, Entry] = {}
        self.blocks: list[Block] = []
        self.external: list[Entry] = []
        self.channel = channel(comm)
        self.comm = comm
        self.overlap = overlap
        self._model = model
        self._algorithm = algorithm
        self._elementwise = elementwise
        self._has_gradients = has_gradients
        self.wire_dtype = wire_dtype
        nodes = self.channel.nodes
        is_regular = len({len(node) for node in nodes}) == 1 and len(nodes[0]) > 1
        self._shares_copy = share and is_regular and not self.channel.no_memory

    def new_entries(self, groups: Sequence[dict[str, Any]]) -> list[Entry]:
        """Return an entry for each of the groups' parameters that has none yet."""
        labelled = [
            (f"parameter {position} of group {number}", parameter)
            for number, group in enumerate(groups)
            for position, parameter in enumerate(group["params"])
            if parameter not in self.entries
        ]
        named = self._model.named_parameters() if labelled and self._model is not None else ()
        names = {parameter: name for name, parameter in named}
        entries = {parameter: Entry(parameter, names.get(parameter, label)) for label, parameter in labelled}
        return list(entries.values())

    def add(self, new: Sequence[Entry]) -> None:
        """Register the parameters, and give them rank 0's values (a collective call)."""
        with raise_on_all_ranks(self.channel.wire):
            _check_shardable(new, list(self.entries.values()))
            refuse_captured(self._model, new)
        broadcast_parameters([(entry.name, entry.parameter) for entry in new], self.comm)
        self.entries |= {entry.parameter: entry for entry in new}

    def move_to_blocks(self, entries: Sequence[Entry]) -> list[Block]:
        """Move parameters into new blocks, which are returned (a collective call)."""
        by_dtype_and_device: dict[object, list[Entry]] = {}
        strides = self.channel.wire.bcast([layout.dense_strides(entry.parameter) for entry in entries])
        for entry, entry_strides in zip(entries, strides, strict=True):
            entry.shape = entry.parameter.shape
            entry.strides = entry_strides
            by_dtype_and_device.setdefault((entry.parameter.dtype, entry.parameter.device), []).append(entry)
        blocks = [block for same_kind in by_dtype_and_device.values() for block in self._make_blocks(same_kind)]
        self.blocks += blocks
        heap.release_freed_memory()
        hpcdl.barrier(self.comm)  # each rank has filled its lane
        return blocks

    def _make_blocks(self, entries: Sequence[Entry]) -> Iterator[Block]:
        """Yield the blocks for parameters of one dtype and device: one, or with overlap one for each bucket."""
        sends_messages = not (self._shares_copy and entries[0].parameter.is_cpu and len(self.channel.nodes) == 1)
        overlap = self.overlap if sends_messages else None
        size = self.channel.size
        layouts: list[layout.Layout] = []
        for bucket in overlap.make_buckets(entries, elementwise=self._elementwise) if overlap else [entries]:
            sizes = [entry.shape.numel() for entry in bucket]
            if self._elementwise:
                layouts.append(layout.equal_shards(sizes, size))
            else:
                layouts.append(layout.whole_tensor_shards(sizes, size, layouts))
            yield self._make_block(bucket, layouts[-1], overlaps=bool(overlap))

    def _make_block(self, entries: Sequence[Entry], block_layout: layout.Layout, *, overlaps: bool) -> Block:
        """Return a block in the node's shared memory if possible, and otherwise in private memory."""
        channel = self.channel
        first = entries[0].parameter
        if self._shares_copy and first.device.type == "cpu":
            try:
                topology = self._make_topology(self._algorithm, first, shares_copy=True, overlaps=overlaps)
                return self._make_shared_block(entries, block_layout, topology)
            except OSError as error:
                self._shares_copy = False
                if not channel.rank:
                    warn(f"each rank keeps its own copy of the parameters, as /dev/shm cannot hold one: {error}")
                for entry in entries:
                    entry.address = 0  # it may lie in the shared copy already
        topology = self._make_topology(self._algorithm, first, shares_copy=False, overlaps=overlaps)
        return Block(entries, block_layout, topology, None, has_gradients=self._has_gradients)

    def _make_shared_block(self, entries: Sequence[Entry], block_layout: layout.Layout, topology: Topology) -> Block:
        """Return a block in the node's shared memory. Raise OSError on all ranks if there is no room."""
        channel = self.channel
        first = entries[0].parameter
        node_memory = memory.allocate(
            channel.wire, channel.node, block_layout.bounds[-1] * first.itemsize, has_gradients=self._has_gradients
        )
        block = Block(entries, block_layout, topology, node_memory, has_gradients=self._has_gradients)
        # The gradients take the place of the ranks' own copies of the parameters, once those are gone.
        heap.release_freed_memory()
        hpcdl.barrier(self.comm)
        with raise_on_all_ranks(channel.wire, OSError):
            block.reserve_gradients()
        return block

    def _make_topology(
        self, algorithm: str | Callable[..., Any], like: Tensor, shares_copy: bool, overlaps: bool
    ) -> Topology:
        """Return a block's communicators (a collective call). Try the algorithm, so that a bad one fails now."""
        channel = self.channel
        node = None
        if shares_copy:
            lane = channel.node.index(channel.rank)
            lanes = len(channel.node)
            rail = channel.other(
                "rails", lambda: cast("MPI.Intracomm", channel.wire.Split(lane, channel.nodes.index(channel.node)))
            )
            if len(channel.nodes) == 1 and algorithm not in ("auto", "shared"):
                node = Rail(channel.other("one rail"), algorithm)
        else:
            lane = 0
            lanes = 1
            rail = channel.other("one rail")
        if algorithm != "auto":
            senders = node.comm if node else rail
            hpcdl.reduce_scatter(like.new_zeros(senders.size), senders, algorithm=algorithm)
        overlap_comms = self.overlap.communicators(rail, shares_copy=shares_copy) if self.overlap and overlaps else None
        dtype = self.wire_dtype if len(channel.nodes) > 1 else None
        node_ranks = max(map(len, channel.nodes)) if len(channel.nodes) > 1 and not shares_copy else 1
        return Topology(self.comm, lane, lanes, Rail(rail, algorithm, dtype, node_ranks), node, overlap_comms)

    def set_algorithm(self, algorithm: str | Callable[..., Any]) -> None:
        """Switch all blocks to another algorithm (a collective call). If it is refused, nothing has changed."""
        topologies = [
            self._make_topology(algorithm, block.values, bool(block.memory), bool(block.topology.overlap_comms))
            for block in self.blocks
        ]
        for block, topology in zip(self.blocks, topologies, strict=True):
            block.topology = topology
        self._algorithm = algorithm

    def set_wire_dtype(self, dtype: torch.dtype | None) -> None:
        """Send gradients between nodes in another dtype (a collective call)."""
        self.wire_dtype = dtype
        self.set_algorithm(self._algorithm)

    def describe_conversion(self) -> str | None:
        """Return an error message if a parameter's dtype, shape or device, or its gradient's dtype, has changed."""
        for block in self.blocks:
            for entry in block.entries:
                parameter = entry.parameter
                if (parameter.dtype, parameter.shape, parameter.device) != (block.dtype, entry.shape, block.device):
                    return (
                        f"{entry.name} was {block.dtype} {tuple(entry.shape)} on {block.device} and has become "
                        f"{parameter.dtype} {tuple(parameter.shape)} on {parameter.device}: convert or move the model "
                        "before making the ShardedOptimizer"
                    )
                if self._has_gradients and (gradient := parameter.grad) is not None and gradient.dtype != block.dtype:
                    return (
                        f"{entry.name} is {block.dtype} and has a {gradient.dtype} gradient, but gradients are kept in "
                        "their parameter's dtype: leave grad_dtype unset"
                    )
        return None

    def find_writes(self) -> tuple[set[Entry], int]:
        """Return the parameters that this rank may have written to, and a checksum of the blocks in private memory.

        In those blocks only the checksum reveals a write through `.data`.
        """
        written = {entry for block in self.blocks for entry in block.written_entries()}
        return written, checksum_of_buffers(block.values for block in self.blocks if not block.memory)

    def allgather(self, blocks: Sequence[Block]) -> None:
        """Send the blocks' updated shards to the other copies (a collective call). With overlap, only start to."""
        for block in blocks:
            if not block.topology.overlap_comms:
                block.allgather()
        if self.overlap:
            self.overlap.start_allgathers(blocks)

    def end_update(self) -> None:
        """After all ranks' updates, wait for the all-gathers, and refresh external ones."""
        if self.overlap:
            self.overlap.wait_for_allgathers()
        for entry in self.external:
            assert entry.block
            entry.parameter.data.copy_(entry.unflatten(entry.block.values[entry.span]))

    def find_external(self) -> str | None:
        """Update the list of external parameters. Return an error message if two parameters share memory."""
        placed = [entry for entry in self.entries.values() if entry.block]
        moved = {entry: entry.parameter.untyped_storage().data_ptr() for entry in placed if entry.has_moved()}
        parameters_in_storage = Counter(moved.values())
        for entry in placed:
            storage = moved.get(entry, entry.storage)
            entry.is_external = (
                storage != entry.storage and storage_users(entry.parameter) > parameters_in_storage[storage]
            )
        self.external = [entry for entry in placed if entry.is_external]
        return _describe_aliasing([*self.entries.values()]) if moved else None

    def mark_updated(self, used_entries: Iterable[Entry]) -> None:
        """Increment the used parameters' version counters, as an update in place does, and record all counters."""
        torch.autograd.graph.increment_version([entry.parameter for entry in used_entries])
        for entry in self.entries.values():
            entry.version = version(entry.parameter)

    @contextmanager
    def writable(self) -> Iterator[None]:
        """Enclose writes that go directly to the node's shared parameters (a collective call).

        A block with earlier writes that are not stored yet stays copy-on-write.
        """
        shared = [(block, block.memory) for block in self.blocks if block.memory and not block.written_entries()]
        for block, mappings in shared:
            for entry in block.entries:
                block.bind_data(entry, mappings.shared)
        try:
            yield
        finally:
            for block, mappings in shared:
                for entry in block.entries:
                    if not entry.has_moved():
                        block.bind_data(entry, mappings.private)
        hpcdl.barrier(self.comm)

    def accept_writes(self, written: Sequence[Entry]) -> None:
        """Store the program's writes to these parameters (a collective call). Raise MismatchError if ranks differ."""
        local_checksums = [crc32(as_bytes(entry.parameter).cpu().numpy().data) for entry in written]
        all_checksums = self.channel.wire.allgather(local_checksums)
        for entry, checksums in zip(written, zip(*all_checksums, strict=True), strict=True):
            if rank := next((rank for rank, checksum in enumerate(checksums) if checksum != checksums[0]), 0):
                problem = f"{entry.name} was written to, and differs between rank 0 and rank {rank}"
                raise in_step(MismatchError(f"{problem}: {SAME_WRITES_ADVICE}"))
        for entry in written:
            assert entry.block
            entry.block.store(entry)
        for block in self.blocks:
            if block.memory:
                block.memory.discard_writes()
        hpcdl.barrier(self.comm)


def _check_shardable(new: Sequence[Entry], existing: Sequence[Entry]) -> None:
    """Refuse parameters that cannot move into a flat buffer."""
    for entry in new:
        if is_dtensor(entry.parameter):
            raise TypeError(f"{entry.name} is a DTensor, which is sharded already: use the optimiser unwrapped")
    if problem := _describe_aliasing([*existing, *new]):
        raise ValueError(problem)


def _describe_aliasing(entries: Sequence[Entry]) -> str | None:
    """Return an error message if two of the parameters overlap in memory."""
    spans = []
    for entry in entries:
        parameter = entry.parameter
        if type(parameter) not in (Tensor, nn.Parameter) or parameter.layout != torch.strided:
            continue
        address = parameter.data_ptr()
        if address and parameter.numel() and layout.dense_strides(parameter) == parameter.stride():
            spans.append((str(parameter.device), address, address + parameter.nbytes, entry.name))
    for (device, _, stop, name), (next_device, start, _, next_name) in pairwise(sorted(spans)):
        if device == next_device and start < stop:
            return (
                f"{name} and {next_name} are two parameters in the same memory: tie them by assigning the Parameter "
                "itself (a.weight = b.weight), not its .data"
            )
    return None
