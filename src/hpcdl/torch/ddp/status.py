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
from hpcdl.arrays.device import Event, device_of
from hpcdl.arrays.torch import lent
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.memory import zeros
from hpcdl.torch.objects import as_bytes
from hpcdl.torch.private import version

if TYPE_CHECKING:
    from mpi4py import MPI

SAMPLE_ELEMENTS = 1024
"""The number of elements of one parameter that the ranks compare in each step."""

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
    overflowed: int = False
    late: int = False
    """Whether a gradient came after its bucket had started."""
    sparse: int = False
    """Whether a gradient was sparse."""
    buffers: int = 0
    """A checksum of the buffers' names, shapes and types; 0 if there are none."""
    sample: int = 0
    """A checksum of a piece of one parameter."""
    updated_by: int = -1
    kept_by: int = -1
    """This rank, in the first field if it has changed that parameter since the last exchange, else in the second."""
    most_discards: int = 0
    fewest_discards: int = 1 << 30
    """Both hold how often the rank has discarded unreduced gradients. The defaults affect neither extreme."""
    usage: list[int] = field(default_factory=list)
    changed_name: str | None = None

    @property
    def reduces(self) -> bool:
        """Whether this rank is about to reduce its gradients: backward has not raised, and no layer has changed."""
        return not (self.raised or self.changed)


@dataclass(slots=True)
class GlobalStatus(Status):
    """The maximum of all ranks' `Status`, so a flag is set if any rank has set it. `lowest` has the minimum."""

    lowest: Status = field(kw_only=True)


FIELD_NAMES = [each.name for each in fields(Status) if isinstance(each.default, int)]
FLAGS = 2 * len(FIELD_NAMES)
"""The length of the message before the usage codes: each field, and its negation."""
_fields_of = attrgetter(*FIELD_NAMES)


class _EarlySample(NamedTuple):
    """A copy of the elements that are compared next, made on their GPU when backward began."""

    values: Tensor
    copied: Event
    version: int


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

    def sample_early(self) -> None:
        """Set aside the next sample if it lies on this thread's GPU. Call it as a backward pass that reduces begins.

        Reading the parameter itself at the end of that pass would make the host wait for all the pass's kernels.
        """
        if self._named_parameters:
            _, parameter = self._named_parameters[self._count % len(self._named_parameters)]
            # Autograd's thread for one GPU does not have the program's stream of another.
            if parameter.is_cuda and parameter.device.index == torch.cuda.current_device():
                device = device_of(parameter)
                values = _first_bytes(parameter).clone()
                self._early_sample = _EarlySample(values, device.record(device.current_stream()), version(parameter))

    def exchange(self, status: Status, *, compare_parameters: bool) -> GlobalStatus:
        """Tell all ranks how each one's backward pass went: return the maximum and minimum of `status` (collective).

        Raises MismatchError if backward raised on some ranks only, or if a sample of one parameter differs.
        """
        sampled_name = self._sample(status) if compare_parameters and self._named_parameters else ""
        self._early_sample = None
        self._count += 1
        # The maximum of the negated fields gives their minimum in the same all-reduce.
        scalars = _fields_of(status)
        self._values[:] = [*scalars, *map(neg, scalars), *status.usage]
        hpcdl.allreduce(self._message, self._comm, op="max")
        maxima = self._values.tolist()
        lowest = Status(*map(neg, maxima[len(scalars) : FLAGS]))
        global_status = GlobalStatus(*maxima[: len(scalars)], lowest=lowest)
        global_status.usage = maxima[FLAGS:]
        # `in_step` marks an error that all ranks raise, so the communicator stays usable.
        if global_status.raised and global_status.completed:
            problem = "a backward pass raised on some ranks only, and they continued: let that error end the job"
            raise in_step(MismatchError(problem))
        # A rank sends no checksum if its backward raised, or if it has a layer that needs a new bucket (`changed`).
        has_samples = sampled_name and status.reduces and not global_status.changed
        if has_samples and global_status.sample != lowest.sample and (global_status.raised or self._still_differs()):
            # The error names a rank that has modified the parameter since the last exchange, and one that has not.
            raise in_step(MismatchError(_diverged(sampled_name, global_status.updated_by, global_status.kept_by)))
        return global_status

    def _still_differs(self) -> bool:
        """Compare the last sampled parameter as it is now (collective): a write through `.data` has no version."""
        _, parameter = self._named_parameters[(self._count - 1) % len(self._named_parameters)]
        checksum = crc32(lent(_first_bytes(parameter).cpu()).data)
        return bool(hpcdl.allreduce(np.array([checksum, -checksum], np.int64), self._comm, op="max").sum())

    def _sample(self, status: Status) -> str:
        """Put a checksum of one parameter's first elements into the status, and return that parameter's name.

        The ranks compare it to detect diverged models; the parameters take turns. For the error message, this rank
        enters its number in `updated_by` if it has modified the parameter since the last exchange, and else in
        `kept_by`.
        """
        name, parameter = self._named_parameters[self._count % len(self._named_parameters)]
        if status.reduces:  # nothing is compared if this exchange only reports a failed backward or a changed layer
            values = self._download(self._early_sample, parameter) if self._early_sample else _first_bytes(parameter)
            status.sample = crc32(lent(values.cpu()).data)
            if self._version == version(parameter):
                status.kept_by = self._comm.rank
            elif self._version is not None:
                status.updated_by = self._comm.rank
        _, next_parameter = self._named_parameters[(self._count + 1) % len(self._named_parameters)]
        self._version = version(next_parameter)
        return name

    def _download(self, early: _EarlySample, parameter: Tensor) -> Tensor:
        """Return the parameter's sample in host memory: the early one, unless the parameter has changed since."""
        if early.version != version(parameter):
            return _first_bytes(parameter).cpu()
        device = device_of(early.values)
        with device.using_stream(stream := device.stream("samples")):
            early.copied.wait(stream)
            return early.values.cpu()


def _first_bytes(parameter: Tensor) -> Tensor:
    """Return the bytes of the elements that the ranks compare."""
    return as_bytes(parameter.detach().as_strided(size=[min(SAMPLE_ELEMENTS, parameter.numel())], stride=[1]))


def _diverged(name: str, updated_by: int, kept_by: int) -> str:
    """Return the message for a parameter that differs.

    Rank `updated_by` has changed it since the last exchange, and rank `kept_by` has not; -1 if there is no such rank.
    """
    problem = (
        f"the ranks do not have the same parameters any more, as {name} shows, so they would train different models"
    )
    passes = (
        "All ranks must run the same number of backward passes between two optimiser steps: put extra passes under "
        "no_sync(), use join() if ranks have different numbers of batches, and skip a step on all ranks or on none"
    )
    if min(updated_by, kept_by) >= 0:
        return (
            f"{problem}: rank {updated_by} has updated it since the last backward pass, and rank {kept_by} has not. "
            f"{passes}. After you set parameters on some ranks only, call broadcast_parameters"
        )
    return (
        f"{problem}. {passes}. If parameters, or the optimiser's state or options, were changed or loaded on some "
        "ranks only, call broadcast_parameters and broadcast_optimizer_state. An optimiser in backward uses "
        "unreduced gradients: update after backward. If processors only round differently, "
        "or if each rank perturbs its weights between two passes and restores them, as in sharpness-aware training, "
        "pass compare_parameters=False"
    )
