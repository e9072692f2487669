"""Gradients that arrive after their bucket has started: a reentrant checkpoint has run more often than ever before."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import numpy as np
import torch
from torch import Tensor

import hpcdl
from hpcdl.torch.ddp.buckets import Slot

if TYPE_CHECKING:
    from mpi4py import MPI


def add_late(slots: Sequence[Slot], late: set[int], comm: MPI.Intracomm, reduce: Callable[[Tensor], object]) -> None:
    """Reduce the gradients that any rank has kept out of the buckets, and add them there (a collective call)."""
    anywhere = np.zeros(len(slots), np.uint8)
    anywhere[[*late]] = 1
    for number in hpcdl.allreduce(anywhere, comm, op="max").nonzero()[0]:
        slot = slots[number]
        gradient = slot.parameter.grad if number in late else None
        rest = torch.zeros_like(slot.view) if gradient is None else gradient.to_dense()
        reduce(rest)
        slot.view.add_(rest)
        slot.show()
