"""The all-reduce that begins every collective call of a ShardedOptimizer, and the checksums that it carries."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

import hpcdl
from hpcdl.errors import MismatchError, format_by_rank, in_step
from hpcdl.torch.checksums import checksum

if TYPE_CHECKING:
    from mpi4py import MPI

HAS_GRADIENT, LACKS_GRADIENT, IS_WRITTEN, NEEDS_BLOCK = 1, 2, 4, 8
"""The flags of a parameter."""
READING_GRAD = "a use of .grad"

_SAME_CALLS_ADVICE = (
    "All ranks must make the same calls. To use .grad on some ranks only, call optimizer.synchronize() on all of them "
    "first; all must look up the same parameters in optimizer.state; state_dict() must be called on all ranks too, or "
    "use hpcdl.torch.save_checkpoint"
)


class Combined(NamedTuple):
    """The flags and checksums of all ranks, combined."""

    flags: list[int]
    """The bitwise or of each flag word."""
    are_equal: list[bool]
    """Whether all had the same value, for each checksum."""


def combine(
    comm: MPI.Comm | None, wire: MPI.Intracomm, call: str, flags: Sequence[int], checksums: Sequence[int]
) -> Combined:
    """Combine all ranks' flags and checksums (a collective call). Raise MismatchError if their `call` differs."""
    words = np.array([crc32(call.encode()), *checksums], np.uint32)
    # A bit is equal on all ranks unless it is set in the union of the words and in that of their complements.
    union = hpcdl.allreduce(np.concatenate([words, ~words, np.array(flags, np.uint32)]), comm, op="bor")
    differing_bits = union[: len(words)] & union[len(words) : 2 * len(words)]
    is_same_call, *are_equal = (differing_bits == 0).tolist()
    if not is_same_call:
        calls = wire.allgather(call)
        problem = (
            f"the ranks are in different calls of a ShardedOptimizer:\n{format_by_rank(calls)}\n{_SAME_CALLS_ADVICE}"
        )
        raise in_step(MismatchError(problem, calls))
    return Combined(union[2 * len(words) :].tolist(), are_equal)


def numeric_options(groups: Sequence[dict[str, Any]]) -> dict[str, str]:
    """Return the groups' numeric options as text, by name. Reading one on a GPU would block, so it is skipped."""
    options = {}
    for index, group in enumerate(groups):
        for key, value in group.items():
            if _is_number(value) or (isinstance(value, tuple) and all(map(_is_number, value))):
                options[f"{key} of group {index}"] = repr(value.tolist() if isinstance(value, Tensor) else value)
    return options


def options_mismatch(wire: MPI.Intracomm, options: dict[str, str]) -> MismatchError:
    """Return the error for options that differ between the ranks (a collective call)."""
    all_options = wire.allgather(options)
    first = all_options[0]
    rank, other = next((rank, of_rank) for rank, of_rank in enumerate(all_options) if of_rank != first)
    name = next(name for name in first | other if first.get(name) != other.get(name))
    return in_step(
        MismatchError(
            f"{name} is {first.get(name)} on rank 0 and {other.get(name)} on rank {rank}: step the scheduler on all "
            "ranks, with the same metric. An optimiser that keeps statistics of all parameters in its groups needs "
            "independent=False"
        )
    )


def checksum_of_options(options: dict[str, str]) -> int:
    """Return a checksum that does not depend on the options' order."""
    return crc32(repr(sorted(options.items())).encode())


def checksum_of_buffers(buffers: Iterable[Tensor]) -> int:
    """Return a checksum of flat buffers that takes one pass at the speed of memory, also on a GPU."""
    return crc32(repr([int(buffer.view(torch.int64).sum()) for buffer in buffers]).encode())


def checksum_of_state(value: Any) -> int:
    """Return a checksum of the tensors, numbers and strings in a state."""
    if isinstance(value, dict):
        return crc32("".join(sorted(f"{key}{checksum_of_state(item)}" for key, item in value.items())).encode())
    if isinstance(value, Tensor):
        value = value.shape, int(checksum(value))
    elif isinstance(value, list | tuple):
        value = [*map(checksum_of_state, value)]
    elif not isinstance(value, int | float | str):
        value = type(value).__name__
    return crc32(repr(value).encode())


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) or (isinstance(value, Tensor) and value.is_cpu and value.numel() == 1)
