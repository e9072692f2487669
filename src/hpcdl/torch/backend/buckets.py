"""DDP's buckets of gradients, moved to where the ranks of a node add them up in place.

DDP lets only backends in C++ allocate its buckets. But a storage can be given other memory under the tensors that show
it, as `Tensor.share_memory_()` does. docs/decisions/0012 says what is moved, and what that may cost.
"""

from __future__ import annotations

import json
import mmap
import os
import resource
import shutil
from collections.abc import Callable, Generator, Sequence
from functools import partial
from typing import Any

from mpi4py import MPI
from torch import Tensor

from hpcdl.comm.channel import Channel
from hpcdl.comm.memory import (
    ANNOUNCEMENT_BYTES,
    announce_file,
    exchange,
    first_problem,
    lent,
    map_file,
    open_announced,
    unsupported,
)
from hpcdl.diagnostics.record import copied
from hpcdl.runtime.plan import Steps
from hpcdl.torch.private import moved

MOVED_BYTES = 1 << 20
"""Shorter buckets stay: a file of each rank's would not pay."""

ROOMY_BYTES = 1 << 30
"""A smaller /dev/shm, such as a container's 64 MiB, is left to the data loaders."""

MOST_MAPPINGS = 16_384
"""A bucket maps a file of each rank of the node; Linux allows a process 65,530 mappings by default."""


def mover(channel: Channel, bucket: Tensor) -> Callable[[], Steps] | None:
    """What takes the bucket to node-shared memory, if all ranks can; None if it is there, or is to stay where it is."""
    storage: Any = bucket.untyped_storage()
    nbytes = storage.nbytes()
    if hasattr(storage, "hpcdl_memory") or nbytes < MOVED_BYTES:
        return None
    if nbytes != bucket.numel() * bucket.element_size() or not bucket.is_cpu:
        return None
    if channel.no_memory or channel.size == 1:
        return None
    # What numpy() has given of a gradient would show memory that is freed. torch marks such storages.
    if not storage.resizable():
        return None

    storage.hpcdl_memory = None  # it is tried once

    def move() -> Steps:
        memory = yield from bring(channel.wire, channel.node, nbytes, partial(moved, storage))
        if not isinstance(memory, str):
            channel.lend(memory)
            storage.hpcdl_memory = memory  # so it lives as long as the storage

    return move


class Files:
    """The memory of one node, as a file of each of its ranks, which is that rank's part."""

    def __init__(self, ranks: tuple[int, ...], part: int, address: int, token: int, files: Sequence[mmap.mmap]) -> None:
        self.ranks, self.part, self.address, self.token = ranks, part, address, token
        self.members: tuple[str, ...] = ()
        self.places = dict.fromkeys(ranks, 0)
        self._files = files

    def __len__(self) -> int:
        return self.part  # all that is known by address is this rank's own

    def file(self, rank: int) -> mmap.mmap:
        """In what a rank's part lies."""
        return self._files[self.ranks.index(rank)]


def bring(
    wire: MPI.Intracomm, ranks: tuple[int, ...], nbytes: int, move: Callable[[], tuple[int, int]]
) -> Generator[MPI.Request, None, Files | str]:
    """Share memory to which each rank of the node contributes `nbytes` (a collective call).

    `move` puts this rank's part into a file in /dev/shm, for which room has been checked, and returns the
    file's descriptor and the part's new address. All ranks get the memory, or all get the reason why one
    of them could not.
    """
    reserved = -1
    problem = unsupported()
    if sum(len(memory.ranks) for memory in copied(lent) if isinstance(memory, Files)) + len(ranks) > MOST_MAPPINGS:
        problem = f"rank {wire.rank}: buckets may take {MOST_MAPPINGS:,} mappings"
    try:
        if not problem and 0 < shutil.disk_usage("/dev/shm").total < ROOMY_BYTES:  # 0 is no limit
            problem = f"rank {wire.rank}: /dev/shm is smaller than {ROOMY_BYTES:,} bytes"
        if not problem:
            reserved = os.open("/dev/shm", os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)
            os.posix_fallocate(reserved, 0, 2 * nbytes)  # as much again is left to others
    except OSError as error:
        problem = f"rank {wire.rank}: {2 * nbytes:,} bytes in /dev/shm: {error}"
    # torch keeps a descriptor for each moved bucket. A new one has the lowest number that is free.
    if 0 < resource.getrlimit(resource.RLIMIT_NOFILE)[0] <= 2 * reserved:
        problem = f"rank {wire.rank}: half of the file descriptors are in use"
    try:
        problem = yield from first_problem(wire, problem)
    finally:
        if reserved >= 0:
            os.close(reserved)
    if problem:
        return problem
    announced, address, files = "", 0, []
    try:
        file, address = move()
        announced = announce_file(file)
    except (OSError, RuntimeError) as error:
        problem = f"rank {wire.rank}: /dev/shm: {error}"
    rows = yield from exchange(wire, announced, ANNOUNCEMENT_BYTES)
    try:
        for rank in ranks if all(rows) else ():
            file = open_announced(rows[rank])
            try:
                files.append(map_file(file, nbytes))
            finally:
                os.close(file)
    except OSError as error:
        problem = f"rank {wire.rank}: {error}"
    problem = yield from first_problem(wire, problem)
    return problem or Files(ranks, nbytes, address, json.loads(rows[0])[3], files)
