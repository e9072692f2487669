"""Batch normalisation over the batches of all ranks."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm
from torch.nn.parameter import is_lazy

from hpcdl.comm.communicators import own_communicator
from hpcdl.torch.functional import refuse, sum_on_host

if TYPE_CHECKING:
    from mpi4py import MPI


_left_out: set[nn.Module] = set()


@contextmanager
def without_own_samples(model: nn.Module) -> Iterator[None]:
    """Inside, the model's SyncBatchNorm layers take their statistics from the other ranks' inputs alone."""
    layers = {each for each in model.modules() if isinstance(each, SyncBatchNorm)}
    _left_out.update(layers)
    try:
        yield
    finally:
        _left_out.difference_update(layers)


class SyncBatchNorm(_BatchNorm):
    """Batch normalisation with the mean and variance of the global batch.

    The input is of shape (N, C, ...), with C the same on all ranks and the rest the rank's own: N may differ, and be 0.
    It is of a floating-point type; 16-bit types are computed in float32. Training costs two all-reduces of C elements
    in forward and two in backward, so all ranks must do both; on a GPU each makes the host wait once. Eval mode does
    not communicate. The running statistics are the same on all ranks, with the variance of the global batch made
    unbiased, as in torch's BatchNorm. The gradients of weight and bias are local, and are reduced like any other
    gradient.

    In training all ranks get the same ValueError where all their inputs together hold one value per channel, or where a
    rank's input is of another shape, and the same TypeError where it is of another type.

    Ioffe & Szegedy, 2015. The mean is found first: a sum of squares, which the same all-reduce could add up, cancels
    where the mean is large.
    """

    def __init__(
        self,
        num_features: int,
        eps: float = 1e-5,
        momentum: float | None = 0.1,
        affine: bool = True,
        track_running_stats: bool = True,
        comm: MPI.Comm | None = None,
        device: torch.device | str | None = None,
        dtype: torch.dtype | None = None,
    ) -> None:
        super().__init__(num_features, eps, momentum, affine, track_running_stats, device=device, dtype=dtype)
        self.comm = comm

    def forward(self, input: Tensor) -> Tensor:
        """Normalise; in training a collective call."""
        if not self.training:
            return super().forward(input)
        # Where the gradients travel too: so that a rank that comes there without having come here is noticed.
        comm = own_communicator(self.comm)
        if (error := self._refusal(input)) is not None:
            refuse(error, comm)
        x = input.to(torch.promote_types(input.dtype, torch.float32))
        shape, others = [1, -1] + [1] * (x.dim() - 2), [0, *range(2, x.dim())]

        def summed(values: Tensor, local: Tensor | None = None) -> tuple[Tensor, Tensor]:
            # Also where this rank needs no gradient of x: another one may, and waits.
            return sum_on_host(values if values.requires_grad else values.requires_grad_(), comm, local)

        own = slice(0 if self in _left_out else None)
        mine = x.new_full((1,), x[own].numel() / max(1, self.num_features), dtype=torch.float64)
        tracked = self.num_batches_tracked
        batches = tracked.view(1) if self.momentum is None and tracked is not None else None
        both, on_host = summed(torch.cat([x[own].sum(others, dtype=torch.float64), mine]), batches)
        count, *earlier_batches = on_host[self.num_features :].tolist()
        n = int(count)
        if n == 1:
            raise ValueError(
                "training needs more than 1 value per channel, but the inputs of all ranks together hold 1: this "
                f"rank's is of shape {tuple(input.shape)}"
            )
        mean = both[:-1] / max(n, 1)
        centred = x - mean.to(x.dtype).view(shape)
        variance = summed(centred[own].square().sum(others, dtype=torch.float64))[0] / max(n, 1)
        self._track(n, mean, variance, *earlier_batches)
        output = centred * (variance + self.eps).rsqrt().to(x.dtype).view(shape)
        if self.affine:
            output = output * self.weight.view(shape) + self.bias.view(shape)
        return output.to(input.dtype)

    def _check_input_dim(self, input: Tensor) -> None:
        if (error := self._refusal(input)) is not None:
            raise error

    def _refusal(self, input: Tensor) -> ValueError | TypeError | None:
        """What is wrong with an input, if anything is."""
        if input.dim() < 2 or input.shape[1] != self.num_features:
            return ValueError(f"the input must be of shape (N, {self.num_features}, ...), got {tuple(input.shape)}")
        if not input.is_floating_point():
            return TypeError(f"the input must be of a floating-point type, got {input.dtype}")
        return None

    @torch.no_grad()
    def _track(self, n: int, mean: Tensor, variance: Tensor, earlier_batches: float | None = None) -> None:
        """Take the batch into the running statistics; one of nothing changes none, as in torch."""
        if not self.track_running_stats:
            return
        if self.num_batches_tracked is not None:
            self.num_batches_tracked.add_(1)
        if n == 0 or self.running_mean is None or self.running_var is None:
            return
        if self.momentum is not None:
            share = self.momentum
        else:  # the mean over all batches
            share = 1 / (earlier_batches + 1) if earlier_batches is not None else 0.0
        unbiased = variance * (n / (n - 1))
        self.running_mean.mul_(1 - share).add_(mean.to(self.running_mean.dtype), alpha=share)
        self.running_var.mul_(1 - share).add_(unbiased.to(self.running_var.dtype), alpha=share)

    def __deepcopy__(self, memo: dict[int, Any]) -> SyncBatchNorm:
        # A communicator is not copied: the copy talks over the same one.
        memo[id(self.comm)] = self.comm
        new = memo[id(self)] = self.__class__.__new__(self.__class__)
        new.__dict__.update(copy.deepcopy(self.__dict__, memo))
        return new


def convert_sync_batchnorm(module: nn.Module, comm: MPI.Comm | None = None) -> nn.Module:
    """Replace every BatchNorm in the module by a SyncBatchNorm, and return the module (a new one for a BatchNorm).

    Parameters, buffers, their names, hooks and the training flag are kept, and shared with what was replaced; modules
    of other kinds are left alone. An optimiser created earlier keeps working. A lazy BatchNorm must have seen its first
    batch, else it is a ValueError. Not a collective call.
    """
    found = list(module.named_modules(remove_duplicate=False))  # one that is used twice has two names
    if lazy := [path for path, one in found if isinstance(one, _BatchNorm) and any(map(is_lazy, one.parameters()))]:
        raise ValueError(f"{lazy[0]!r} does not know its number of features yet: run one batch through it first")
    converted: dict[nn.Module, nn.Module] = {
        one: _converted(one, comm) for _, one in found if isinstance(one, _BatchNorm)
    }
    for path, one in found:
        if path and one in converted:
            parent, _, name = path.rpartition(".")
            module.get_submodule(parent).add_module(name, converted[one])
    return converted.get(module, module)


def _converted(module: nn.Module, comm: MPI.Comm | None) -> SyncBatchNorm:
    new = SyncBatchNorm.__new__(SyncBatchNorm)
    new.__dict__.update({name: copy.copy(kept) if type(kept) is dict else kept for name, kept in vars(module).items()})
    new.comm = comm
    return new
