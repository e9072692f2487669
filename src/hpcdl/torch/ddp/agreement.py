"""The one small all-reduce per step in which the ranks tell each other all that they must know alike."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple
from zlib import crc32

import torch
from torch import Tensor

import hpcdl
from hpcdl.arrays.torch import lent
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.memory import zeros
from hpcdl.torch.objects import as_bytes
from hpcdl.torch.private import version

if TYPE_CHECKING:
    from mpi4py import MPI

SAMPLE = 1024
"""So many numbers of one parameter are compared in each step."""

FRESH = 128
"""A parameter's usage is 0 without a gradient, else 1 + its sparse dimensions, + FRESH if the gradient is new."""

FLAGS = 16


@dataclass(slots=True)
class Report:
    """What one rank brings to the exchange. The core fills in the first three fields, and extensions the others."""

    raised: bool | None
    """Whether its backward pass raised; None if it had none."""
    started: bool = False
    has_gradient: list[bool] = field(default_factory=list)
    changed: str | None = None
    """The name of a parameter that needs a new bucket."""
    overflowed: bool = False
    late: bool = False
    buffers: int = 0
    """A checksum of the buffers' names, shapes and types."""
    tables: int = 0
    """A checksum of the tied embeddings whose buckets may start early."""
    provisional: bool = False
    """Whether one of them has."""
    sparse: dict[int, int] = field(default_factory=dict)
    """The number of sparse dimensions, by the number of a parameter with a sparse gradient."""

    @property
    def reduces(self) -> bool:
        """Whether this rank is about to reduce its gradients."""
        return not (self.raised or self.changed)


class Verdict(NamedTuple):
    """What all ranks know after the exchange."""

    raised: bool
    changed_on_some: bool
    overflowed: bool
    started: bool
    """Whether any rank has started a bucket."""
    late: bool
    """Whether any rank has a gradient that came after its bucket had started."""
    same_buffers: bool
    same_tables: bool
    provisional: bool
    """Whether any rank has started a tied embedding's bucket early."""
    usage: list[int]
    sparse: list[tuple[Tensor, int]]
    """The parameters whose gradient was sparse on any rank, with the number of sparse dimensions."""


class Agreement:
    """The exchange for some parameters; made on all ranks."""

    def __init__(self, named: Sequence[tuple[str, Tensor]], comm: MPI.Intracomm) -> None:
        self._named, self._comm, self._count = named, comm, 0
        self._said = zeros(FLAGS + len(named), torch.int64, comm)
        self._numbers = self._said.numpy()
        self._version: int | None = None
        """The version counter of the parameter that is compared next, as it was at the last exchange."""

    def exchange(self, report: Report, fresh: set[int], *, compares: bool) -> Verdict:
        """Return the verdict (a collective call). `fresh`: the parameters whose gradient is new.

        MismatchError: backward raised on some ranks only, or the ranks' parameters differ.
        """
        name, sample, is_updated = "", 0, None
        if compares and report.reduces and self._named:
            name, parameter = self._named[self._count % len(self._named)]
            piece = parameter.detach().as_strided((min(SAMPLE, parameter.numel()),), (1,))
            sample = crc32(lent(as_bytes(piece).cpu()).data)
            is_updated = None if self._version is None else version(parameter) != self._version
        self._count += 1
        if compares and self._named:
            self._version = version(self._named[self._count % len(self._named)][1])
        usage = [(1 + FRESH * (number in fresh)) * has for number, has in enumerate(report.has_gradient)]
        for number, dimensions in report.sparse.items():
            if usage[number]:
                usage[number] += dimensions
        raised, changed = report.raised, bool(report.changed)
        flags = raised is True, raised is False, changed, not changed, report.overflowed, report.started, report.late
        self._numbers[:] = [
            *flags,
            sample,
            -sample,
            report.buffers,
            -report.buffers,
            report.tables,
            -report.tables,
            report.provisional,
            self._comm.rank if is_updated else -1,
            self._comm.rank if is_updated is False else -1,
            *usage,
        ]
        hpcdl.allreduce(self._said, self._comm, op="max")
        said = self._numbers.tolist()
        some_raised, some_did_not, some_changed, some_kept, overflowed, started, late = said[: len(flags)]
        largest, smallest, most, least, highest, lowest, provisional, ahead, behind = said[len(flags) : FLAGS]
        if some_raised and some_did_not:
            raise in_step(
                MismatchError(
                    "a backward pass raised on some ranks only, and they continued: let that error end the job"
                )
            )
        if name and not some_changed and largest != -smallest:
            raise in_step(MismatchError(_diverged(name, ahead, behind)))
        usage = said[FLAGS:]
        sparse = [(self._named[number][1], code % FRESH - 1) for number, code in enumerate(usage) if code % FRESH > 1]
        return Verdict(
            some_raised,
            some_changed and some_kept,
            overflowed,
            started,
            late,
            most == -least,
            highest == -lowest,
            provisional,
            usage,
            sparse,
        )


def _diverged(name: str, ahead: int, behind: int) -> str:
    """Return the message for a parameter that differs.

    Rank `ahead` has changed it since the last exchange, and rank `behind` has not; -1 if there is no such rank.
    """
    problem = (
        f"the ranks do not have the same parameters any more, as {name} shows, so they would train different models"
    )
    passes = (
        "All ranks must run the same number of backward passes between two optimiser steps: put extra passes under "
        "no_sync(), use join() if ranks have different numbers of batches, and skip a step on all ranks or on none"
    )
    if min(ahead, behind) >= 0:
        return (
            f"{problem}: rank {ahead} has updated it since the last backward pass, and rank {behind} has not. "
            f"{passes}. After you set parameters on some ranks only, call broadcast_parameters"
        )
    return (
        f"{problem}. {passes}. If parameters, or the optimiser's state or options, were changed or loaded on some "
        "ranks only, call broadcast_parameters and broadcast_optimizer_state. If processors only round differently, "
        "pass compare_parameters=False"
    )
