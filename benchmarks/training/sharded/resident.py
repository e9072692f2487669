"""Measure the resident memory of running processes that share pages, on little-endian Linux.

Their summed Pss will not do: if one unmaps a file after it was read, its share counts again in those read later.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from mmap import PAGESIZE
from pathlib import Path

import numpy as np

SHARED_MAPPING = re.compile(r"^(\w+)-(\w+) \S+ (\w+) (\S+ \d+) +/(?:dev/shm/|dev/zero|memfd:|SYSV)", re.MULTILINE)
"""A line of /proc/PID/maps: start, end, offset in the file, and the file's device and inode."""


def status_bytes(process: int, name: str) -> int:
    """Return a size from /proc/PID/status."""
    return 1024 * int(Path(f"/proc/{process}/status").read_text().partition(f"\n{name}:")[2].split()[0])


def shared_bytes(processes: Sequence[int]) -> int:
    """Return the size of the pages of shared memory that are in any of these processes' page tables."""
    pages: dict[str, int] = {}  # a bit mask for each file: small, since the caller may be measuring itself
    for process in processes:
        with open(f"/proc/{process}/pagemap", "rb", buffering=0) as table:
            for *numbers, file in SHARED_MAPPING.findall(Path(f"/proc/{process}/maps").read_text()):
                start, end, offset = (int(each, 16) // PAGESIZE for each in numbers)
                table.seek(8 * start)
                # The top three of an entry's 64 bits mean present, swapped out, and not a private copy.
                is_shared = np.frombuffer(table.read(8 * (end - start)), np.uint8)[7::8] >> 5 == 0b101
                mask = int.from_bytes(np.packbits(is_shared, bitorder="little").tobytes(), "little")
                pages[file] = pages.get(file, 0) | mask << offset
    return PAGESIZE * sum(mask.bit_count() for mask in pages.values())


def resident_bytes(processes: Sequence[int]) -> int:
    """Return the resident memory of the ranks of a node, with shared memory and libraries counted once."""
    shared_before = shared_bytes(processes)
    private = sum(status_bytes(each, "RssAnon") for each in processes)
    # Data that moves between private and shared memory during the measurement must not count in both.
    shared = min(shared_before, shared_bytes(processes))
    return private + shared + max(status_bytes(each, "RssFile") for each in processes)  # all map the same libraries
