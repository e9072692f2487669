"""The one small all-reduce per step in which the ranks tell each other all that they must know alike."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple
from zlib import crc32

import torch
from torch import Tensor

import hpcdl
from hpcdl.arrays.torch import lent
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.memory import zeros
from hpcdl.torch.objects import as_bytes

if TYPE_CHECKING:
    from mpi4py import MPI

SAMPLE = 1024
"""So many numbers of one parameter are compared in each step."""

FRESH = 128
"""A parameter's usage is 0 without a gradient, else 1 + its sparse dimensions, + FRESH if the gradient is new."""

FLAGS = 11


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
    usage: list[int]
    sparse: list[tuple[Tensor, int]]
    """The parameters whose gradient was sparse on any rank, with the number of sparse dimensions."""


class Agreement:
    """The exchange for some parameters; made on all ranks."""

    def __init__(self, named: Sequence[tuple[str, Tensor]], comm: MPI.Intracomm) -> None:
        self._named, self._comm, self._count = named, comm, 0
        self._said = zeros(FLAGS + len(named), torch.int64, comm)
        self._numbers = self._said.numpy()

    def exchange(
        self,
        *,
        raised: bool | None,
        changed: bool,
        overflowed: bool,
        started: bool,
        late: bool,
        compares: bool,
        buffers: int,
        usage: list[int],
    ) -> Verdict:
        """Return the verdict (a collective call). `raised` is None on a rank that had no backward pass.

        MismatchError: backward raised on some ranks only, or the ranks' parameters differ.
        """
        name, sample = "", 0
        if compares and self._named:
            name, parameter = self._named[self._count % len(self._named)]
            piece = parameter.detach().as_strided((min(SAMPLE, parameter.numel()),), (1,))
            sample = crc32(lent(as_bytes(piece).cpu()).data)
        self._count += 1
        flags = raised is True, raised is False, changed, not changed, overflowed, started, late
        self._numbers[:] = [*flags, sample, -sample, buffers, -buffers, *usage]
        hpcdl.allreduce(self._said, self._comm, op="max")
        said = self._numbers.tolist()
        some_raised, some_did_not, some_changed, some_kept, overflowed, started, late = said[: len(flags)]
        largest, smallest, most, least = said[len(flags) : FLAGS]
        if some_raised and some_did_not:
            raise in_step(
                MismatchError(
                    "a backward pass raised on some ranks only, and they continued: let that error end the job"
                )
            )
        if name and not some_changed and largest != -smallest:
            raise in_step(
                MismatchError(
                    f"the ranks do not have the same parameters any more, as {name} shows, so they would train "
                    "different models. Were parameters, or the optimiser's state or options, changed on some of them "
                    "only, as by loading a checkpoint? Call broadcast_parameters and broadcast_optimizer_state then. "
                    "If processors only round differently, pass compare_parameters=False"
                )
            )
        usage = said[FLAGS:]
        sparse = [(self._named[number][1], code % FRESH - 1) for number, code in enumerate(usage) if code % FRESH > 1]
        return Verdict(
            some_raised, some_changed and some_kept, overflowed, started, late, most == -least, usage, sparse
        )
