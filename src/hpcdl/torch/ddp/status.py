"""The status exchange: one small all-reduce per step, which gives all ranks the same view of the backward pass."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from operator import attrgetter, neg
from typing import TYPE_CHECKING, NamedTuple
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

import hpcdl
from hpcdl.arrays.torch import lent
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.download import Download
from hpcdl.torch.memory import zeros
from hpcdl.torch.objects import as_bytes
from hpcdl.torch.private import version

if TYPE_CHECKING:
    from mpi4py import MPI

SAMPLE_ELEMENTS = 1024
"""The number of elements of one parameter that the ranks compare in each step."""

ABSENT = -(1 << 62)
"""The value of a field in which a rank abstains. It affects neither the maximum nor the minimum."""

DENSE = 1
NEW_GRADIENT = 128
"""`Status.usage` has a code for each parameter: 0 without a gradient, else DENSE plus the number of sparse
dimensions, plus NEW_GRADIENT if the gradient has arrived since the last reduction. That exceeds every other code,
so the maximum shows whether any rank has a new gradient."""


def sparse_dims(usage: list[int]) -> dict[int, int]:
    """Return the number of sparse dimensions of each sparse gradient, by the parameter's index.

    `usage` has a code for each parameter: 0 without a gradient, else DENSE plus the number of sparse dimensions, plus
    NEW_GRADIENT if the gradient is new.
    """
    return {index: code % NEW_GRADIENT - DENSE for index, code in enumerate(usage) if code % NEW_GRADIENT > DENSE}


@dataclass(slots=True)
class Status:
    """One rank's contribution to the exchange. All ranks learn the maximum and the minimum of each int field."""

    raised: int = False
    completed: int = False
    """How the backward pass has ended; neither if the rank had none."""
    started: int = False
    """Whether a bucket is in flight."""
    changed: int = False
    """Whether a parameter needs a new bucket."""
    forward: int = False
    """Whether a training pass is about to begin, and needs the root's buffers."""
    evaluated: int = False
    """If so, whether the wrapper has run without gradients since its last such pass."""
    gradients: int = 0
    """A checksum of an optimiser's gradients, if it is about to step on them without a reduction."""
    idle_steps: int = 0
    """The number of optimiser steps since the last reduction that have had none of their own."""
    missed: int = False
    """Whether one of them came after a forward pass that asked for a reduction."""
    overflowed: int = False
    late: int = False
    """Whether a gradient came after its bucket had started."""
    sparse: int = False
    """Whether a gradient in a bucket was sparse."""
    dense_table: int = False
    """Whether a gradient outside the buckets is dense."""
    table_rows: int = 0
    """The most rows in a sparse one, counting repeats."""
    buffers: int = 0
    """A checksum of the buffers' names, shapes and types; 0 if there are none."""
    sample: int = ABSENT
    """A checksum of a piece of one parameter."""
    updated_by: int = -1
    kept_by: int = -1
    """This rank, in the first field if it has changed that parameter since the last exchange, else in the second."""
    discards: int = ABSENT
    """How often the rank has discarded unreduced gradients."""
    usage: list[int] = field(default_factory=list)
    changed_name: str | None = None

    @property
    def reduces(self) -> bool:
        """Whether this rank is about to reduce its gradients: the exchange is not only a report."""
        return not (self.raised or self.changed or self.forward or self.gradients)


@dataclass(slots=True)
class GlobalStatus(Status):
    """The maximum of all ranks' `Status`, so a flag is set if any rank has set it. `lowest` has the minimum."""

    lowest: Status = field(kw_only=True)


FIELD_NAMES = [each.name for each in fields(Status) if isinstance(each.default, int)]
FLAGS = 2 * len(FIELD_NAMES)
"""The length of the message before the usage codes: each field, and its negation."""
_fields_of = attrgetter(*FIELD_NAMES)


class _EarlySample(NamedTuple):
    """A copy of the elements that are compared next, made before the exchange."""

    values: Download
    version: int | None
    """The parameter's version, if the copy is void once that changes."""


class StatusExchange:
    """Exchanges the ranks' `Status` for a list of parameters. Create it on all ranks."""

    def __init__(self, named_parameters: Sequence[tuple[str, Tensor]], comm: MPI.Intracomm) -> None:
        self._named_parameters = named_parameters
        self._comm = comm
        self._count = 0
        self._message = zeros(FLAGS + len(named_parameters), torch.int64, comm)
        self._values = self._message.numpy()
        self._version: int | None = None
        """The version counter of the parameter that is compared next, as it was at the last exchange."""
        self._early_sample: _EarlySample | None = None

    def sample_early(self, *, is_kept: bool) -> None:
        """Set aside the next sample, unless that is done. The ranks pass if they agree in it, or else at the exchange.

        On a GPU, reading the parameter itself at the end of a pass would make the host wait for all the pass's kernels.
        A sample that `is_kept` outlasts writes, so each rank may perturb its weights between two passes, as SAM does.
        """
        if self._early_sample or not self._named_parameters:
            return
        turn, index = divmod(self._count, len(self._named_parameters))
        _, parameter = self._named_parameters[index]
        # Autograd's thread for one GPU does not have the program's stream of another.
        if parameter.is_cpu or (parameter.is_cuda and parameter.device.index == torch.cuda.current_device()):
            values = Download(_sample_of(parameter, turn))
            self._early_sample = _EarlySample(values, None if is_kept else version(parameter))

    def wait_for_sample(self) -> None:
        """Wait for the kernels before an early sample. That time is no wait for other ranks."""
        if self._early_sample:
            self._early_sample.values.result()

    def exchange(self, status: Status, *, compare_parameters: bool) -> GlobalStatus:
        """Tell all ranks how each one's backward pass went: return the maximum and minimum of `status` (collective).

        Raises MismatchError if backward raised on some ranks only, or if a sample of one parameter differs between the
        ranks that `compare_parameters`. The parameters take turns, and each turn has other elements.
        """
        turn, index = divmod(self._count, len(self._named_parameters) or 1)
        if compare_parameters and self._named_parameters and status.reduces:
            self._sample(status, index, turn)
        # The maximum of the negated fields gives their minimum in the same all-reduce.
        scalars = _fields_of(status)
        negated = [ABSENT if each == ABSENT else -each for each in scalars]
        self._values[:] = [*scalars, *negated, *status.usage]
        hpcdl.allreduce(self._message, self._comm, op="max")
        maxima = self._values.tolist()
        lowest = Status(*map(neg, maxima[len(scalars) : FLAGS]))
        global_status = GlobalStatus(*maxima[: len(scalars)], lowest=lowest)
        global_status.usage = maxima[FLAGS:]
        if global_status.reduces:
            self._count += 1
            self._early_sample = None
        # `in_step` marks an error that all ranks raise, so the communicator stays usable.
        if global_status.raised and global_status.completed:
            problem = "a backward pass raised on some ranks only, and they continued: let that error end the job"
            raise in_step(MismatchError(problem))
        if global_status.sample > lowest.sample and global_status.reduces and not has_missed_reduction(global_status):
            name, parameter = self._named_parameters[index]
            if self._still_differs(_sample_of(parameter, turn), abstains=status.sample == ABSENT):
                raise in_step(MismatchError(_diverged(name, global_status.updated_by, global_status.kept_by)))
        return global_status

    def _still_differs(self, sample: Tensor, *, abstains: bool) -> bool:
        """Compare a sample as it is now (collective): the program may have made the ranks equal since."""
        checksum = crc32(lent(sample.cpu()).data)
        message = [ABSENT, ABSENT] if abstains else [checksum, -checksum]
        return bool(hpcdl.allreduce(np.array(message, np.int64), self._comm, op="max").sum())

    def _sample(self, status: Status, index: int, turn: int) -> None:
        """Put a checksum of a sample of this parameter into the status, and whether this rank has updated it."""
        _, parameter = self._named_parameters[index]
        early = self._early_sample
        is_valid = early is not None and early.version in (None, version(parameter))
        values = early.values.result() if early and is_valid else _sample_of(parameter, turn).cpu()
        status.sample = crc32(lent(values).data)
        if self._version == version(parameter):
            status.kept_by = self._comm.rank
        elif self._version is not None:
            status.updated_by = self._comm.rank
        _, next_parameter = self._named_parameters[(index + 1) % len(self._named_parameters)]
        self._version = version(next_parameter)


def _sample_of(parameter: Tensor, turn: int) -> Tensor:
    """Return the bytes that the ranks compare: elements at equal distances, which shift by one in each turn."""
    values = parameter.detach()
    if not values.is_contiguous():  # in the order of memory, a dense tensor needs no copy
        values = values.permute(sorted(range(values.ndim), key=values.stride, reverse=True))
    values = values.reshape(-1)
    distance = -(-len(values) // SAMPLE_ELEMENTS)
    return as_bytes(values[turn % distance :: distance] if distance > 1 else values)


def _diverged(name: str, updated_by: int, kept_by: int) -> str:
    """Return the message for a parameter that differs.

    Rank `updated_by` has changed it since the last exchange, and rank `kept_by` has not; -1 if there is no such rank.
    """
    problem = f"the ranks do not have the same parameters any more, as {name} shows"
    if min(updated_by, kept_by) >= 0:
        return (
            f"{problem}: rank {updated_by} has updated it, and rank {kept_by} has not. Run the same number of backward "
            "passes between two steps on all ranks, with extra ones under no_sync(), and skip a step on all or on "
            "none. After you set parameters on some ranks only, call broadcast_parameters"
        )
    return (
        f"{problem}. Call broadcast_parameters and broadcast_optimizer_state after a change on some ranks only, and "
        "give all the same learning rate. Update only by reduced gradients: after backward, or after synchronize(). "
        "If the ranks may differ, as when processors round differently, pass compare_parameters=False"
    )


def has_missed_reduction(global_status: GlobalStatus) -> bool:
    """Return whether some rank has gone on to a step, or to its next pass, without the others' reduction."""
    if global_status.forward and global_status.completed:
        return True
    return bool(global_status.missed) and global_status.idle_steps != global_status.lowest.idle_steps
