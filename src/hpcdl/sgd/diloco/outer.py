"""The outer optimiser: the parameters that all ranks share, in host memory, and their Nesterov step."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

import hpcdl
from hpcdl.arrays.device import HOST
from hpcdl.compress.wire import Wire
from hpcdl.torch.packing import batches, pack, unpack

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.compress.updates import UpdateCompression


def outer_dtype(dtype: torch.dtype) -> torch.dtype:
    """Return the type in which the outer optimiser keeps a tensor: at least float32."""
    return torch.promote_types(dtype, torch.float32)


def host_copy(tensor: Tensor) -> Tensor:
    """Return a contiguous copy in host memory, in at least float32."""
    return tensor.detach().to(HOST.name, outer_dtype(tensor.dtype), copy=True, memory_format=torch.contiguous_format)


class OuterOptimizer:
    """The outer values of a model's tensors, and their update from the ranks' local values.

    `values` and `velocities` have the same bits on all ranks. The residuals of `compression` differ between ranks.
    """

    def __init__(self, comm: MPI.Intracomm, lr: float, momentum: float, compression: UpdateCompression | None) -> None:
        self.comm, self.lr, self.momentum, self.compression = comm, lr, momentum, compression
        self.values: dict[str, Tensor] = {}
        self.velocities: dict[str, Tensor] = {}
        self._wires: dict[object, Wire] = {}

    def step(self, local_tensors: Mapping[str, Tensor], dtypes: Mapping[str, torch.dtype], algorithm: Any) -> None:
        """Take a Nesterov step along the mean of the ranks' pseudo-gradients, outer minus local (a collective call).

        `dtypes` are the parameters' dtypes in the model.
        """
        # A 16-bit parameter started from the rounded outer value, and that rounding must not count as an update.
        deltas = {
            name: self.values[name].to(dtypes[name]).to(tensor.dtype) - tensor for name, tensor in local_tensors.items()
        }
        if self.compression is None:
            self._allreduce_mean(deltas.values(), algorithm)
        elif deltas:
            if algorithm not in self._wires:
                self._wires[algorithm] = Wire(self.comm, algorithm)
            self.compression.mean(deltas, self._wires[algorithm])
        for name, delta in deltas.items():
            if self.momentum:
                if name not in self.velocities:
                    self.velocities[name] = torch.zeros_like(delta)
                delta.add_(self.velocities[name].mul_(self.momentum).add_(delta), alpha=self.momentum)
            self.values[name].sub_(delta, alpha=self.lr)

    def average(self, local_tensors: Mapping[str, Tensor], algorithm: Any) -> Collection[str]:
        """Set each outer value to the ranks' uncompressed mean, and return the names that were set (a collective call).

        A tensor that equals its outer value on all ranks, such as a constant mask, is skipped.
        """
        if not local_tensors:
            return ()
        copies = {name: tensor.clone() for name, tensor in local_tensors.items()}
        for name, tensor in copies.items():
            if (residual := self.residual(name)) is not None:
                tensor.sub_(residual)
            self.reset(name)
        differs = [name not in self.values or not tensor.equal(self.values[name]) for name, tensor in copies.items()]
        changed = hpcdl.allreduce(torch.tensor(differs, device=HOST.name), self.comm, algorithm=algorithm).tolist()
        means = {name: tensor for (name, tensor), is_changed in zip(copies.items(), changed, strict=True) if is_changed}
        self._allreduce_mean(means.values(), algorithm)
        self.values.update(means)
        return means.keys()

    def _allreduce_mean(self, tensors: Iterable[Tensor], algorithm: Any) -> None:
        """Replace the tensors by their mean over the ranks, with one all-reduce per batch of them."""
        for batch in batches(tensors):
            unpack(hpcdl.allreduce(pack(batch), self.comm, op="mean", algorithm=algorithm), batch)

    def residual(self, name: str) -> Tensor | None:
        """Return the part of this rank's pseudo-gradients that compression has held back, if there is any."""
        return self.compression.residuals.get(name) if self.compression else None

    def take_back_residuals(self, local_tensors: Mapping[str, Tensor]) -> None:
        """Remove the residuals and add them to the local tensors, which then equal what the other ranks received."""
        for name, tensor in local_tensors.items():
            if self.compression and (residual := self.compression.residuals.pop(name, None)) is not None:
                tensor.add_(residual, alpha=self.compression.decay)

    def reset(self, name: str) -> None:
        """Forget a tensor's velocity and residual."""
        self.velocities.pop(name, None)
        if self.compression:
            self.compression.residuals.pop(name, None)
