"""Batch normalisation by the statistics of all ranks' inputs: torch's kernels, and one collective in each direction."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from zlib import crc32

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import batch_norm
from torch.overrides import handle_torch_function, has_torch_function_unary

import hpcdl
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.functional import all_reduce
from hpcdl.torch.gpu_statistics import GpuStatistics
from hpcdl.utils.uncompiled import never_traced

if TYPE_CHECKING:
    from mpi4py import MPI


class Participant(NamedTuple):
    """A layer on one rank."""

    comm: MPI.Comm
    path: str
    """The layer's name in its model, by which ranks notice that they are in different layers."""
    counts: bool
    """False if this rank's input is a placeholder, which must affect no other rank."""


@never_traced
def global_batch_norm(
    x: Tensor,
    running_mean: Tensor | None,
    running_var: Tensor | None,
    weight: Tensor | None,
    bias: Tensor | None,
    momentum: float,
    eps: float,
    participant: Participant,
) -> Tensor:
    """Return what `F.batch_norm` returns in training for this rank's part of the global batch (a collective call)."""
    if has_torch_function_unary(x):  # an enclosing layer's mode then sees one function, and no local statistic
        arguments = x, running_mean, running_var, weight, bias, momentum, eps, participant
        output: Tensor = handle_torch_function(global_batch_norm, (x,), *arguments)
        return output
    dtype = torch.promote_types(x.dtype, torch.float32)
    counts, moments, needs_gradient = _gather(x, dtype, participant)
    if sum(counts) == 1:
        raise ValueError(
            "training needs more than 1 value per channel, but the inputs of all ranks together hold 1: this "
            f"rank's is of shape {tuple(x.shape)}"
        )
    momentum = float(momentum)  # torch also takes tensors
    eps = float(eps)
    # Through .data, as torch's kernel leaves the versions alone: a graph of evaluation mode may have saved them.
    running = [] if running_mean is None or running_var is None else [running_mean.data, running_var.data]
    statistics: _Statistics
    if x.is_cuda:
        statistics = GpuStatistics(x, dtype, counts, running, momentum, eps, participant.comm)
    else:
        statistics = _HostStatistics(moments, dtype, counts, running, momentum, eps, participant)
    weight = torch.ones_like(statistics.mean) if weight is None else _as_type(weight, dtype)
    bias = None if bias is None else _as_type(bias, dtype)
    if not needs_gradient:  # autograd finds those of the weight and the bias without the other ranks
        return batch_norm(x, statistics.mean, statistics.variance, weight, bias, eps=eps)
    if not x.requires_grad:  # another rank waits for this one's backward pass
        x = x.detach().requires_grad_()
    result: Tensor = _Normalise.apply(x, weight, bias, statistics, participant)
    return result


def is_collective_node(node: object) -> bool:
    """Return whether a node of autograd's graph receives gradients from the other ranks' losses."""
    return hasattr(node, "participant")


def _gather(x: Tensor, dtype: torch.dtype, participant: Participant) -> tuple[list[int], Any, bool]:
    """Return each rank's number of values in a channel, its moments, and whether any rank's x needs a gradient.

    The moments are a row of means and variances, and empty on a GPU: the hosts exchange only what they know at once.
    """
    channels = x.shape[1]
    local_count = x.numel() // max(1, channels) if participant.counts else 0
    local = np.zeros(3 if x.is_cuda else 3 + 2 * channels)
    local[:3] = _tag(participant), x.requires_grad and torch.is_grad_enabled(), local_count
    if local_count and not x.is_cuda:
        local[3:] = torch.cat(torch.batch_norm_update_stats(_as_type(x.detach(), dtype), None, None, 0.0)).numpy()
    table = np.empty((participant.comm.size, len(local)))
    hpcdl.allgather(local, participant.comm, out=table)
    tags, need_gradients, counts = table[:, :3].T.tolist()
    _require_same_layer(participant, sum(tags))
    return [*map(int, counts)], table[:, 3:], any(need_gradients)


class _HostStatistics:
    """As `GpuStatistics`, for which torch has no kernels on the CPU.

    NumPy does the arithmetic of the channels: for a small layer each of torch's calls takes longer than the work.
    """

    def __init__(
        self,
        rank_moments: Any,
        dtype: torch.dtype,
        counts: Sequence[int],
        running: Sequence[Tensor],
        momentum: float,
        eps: float,
        participant: Participant,
    ) -> None:
        """Combine the ranks' own means and variances, as sums of squares cancel at large means."""
        self.count = count = sum(counts)
        self.eps = eps
        self._participant = participant
        channels = rank_moments.shape[1] // 2
        shares = np.array(counts)[:, None] / max(count, 1)
        means, variances = rank_moments[:, :channels], rank_moments[:, channels:]
        moments = np.empty((2, channels))
        with np.errstate(all="ignore"):  # a diverged run is reported by its loss
            np.add.reduce(shares * means, out=moments[0])
            np.add.reduce(shares * (variances + np.square(means - moments[0])), out=moments[1])
            increments = moments * [[momentum], [momentum * count / (count - 1)]]
            vectors = np.concatenate([moments, 1 / np.sqrt(moments[1:] + eps), increments])
        self.mean, self.variance, self._inverse_deviation, *updates = torch.from_numpy(vectors).type(dtype).unbind()
        for old, update in zip(running if count else (), updates, strict=False):
            torch.add(update, old, alpha=1 - momentum, out=old)

    def normalised(self, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        return batch_norm(x, self.mean, self.variance, weight, bias, eps=self.eps)

    def gradients(self, dy: Tensor, x: Tensor, weight: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        participant, mean, inverse_deviation = self._participant, self.mean, self._inverse_deviation
        dy = _as_type(dy, weight.dtype)
        x = _as_type(x, weight.dtype)
        has_values = participant.counts and x.numel() > 0
        if has_values:  # as if the statistics were constants
            dx, dweight, dbias = torch.ops.aten.native_batch_norm_backward.default(
                dy, x, weight, mean, self.variance, mean, inverse_deviation, False, self.eps, [True] * 3
            )
        else:
            dx = torch.zeros_like(x)
            dweight = torch.zeros_like(mean)
            dbias = torch.zeros_like(mean)
        sums = _sum_in_same_layer(participant, torch.cat([dweight, dbias]).numpy())
        if has_values:  # the gradient through the statistics is itself an affine function of the normalised input
            means = torch.from_numpy(sums.reshape(2, -1) / self.count).type(mean.dtype)
            dx.sub_(self.normalised(x, *means.mul_(weight * inverse_deviation).unbind()))
        return dx, dweight, dbias


type _Statistics = _HostStatistics | GpuStatistics


class _Normalise(torch.autograd.Function):
    """Normalises by given statistics, and in backward accounts for their dependence on all ranks' inputs."""

    @staticmethod
    def forward(
        ctx: Any, x: Tensor, weight: Tensor, bias: Tensor | None, statistics: _Statistics, participant: Participant
    ) -> Tensor:
        ctx.save_for_backward(x, weight)
        ctx.statistics, ctx.participant = statistics, participant
        return statistics.normalised(x, weight, bias)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        x, weight = ctx.saved_tensors
        if torch.is_grad_enabled():
            dx, dweight, dbias = _differentiable_gradients(gradients[0], x, weight, ctx.statistics, ctx.participant)
        else:
            if x.is_cuda:  # on the host the check rides on the sums
                _sum_in_same_layer(ctx.participant, ())
            dx, dweight, dbias = ctx.statistics.gradients(gradients[0], x, weight)
        return _as_type(dx, x.dtype), dweight, dbias if ctx.needs_input_grad[2] else None, None, None


def _differentiable_gradients(
    dy: Tensor, x: Tensor, weight: Tensor, statistics: _Statistics, participant: Participant
) -> tuple[Tensor, Tensor, Tensor]:
    """As `statistics.gradients`, by operations that autograd can follow, for a second derivative."""
    # The input's gradient is a difference of two terms, which may cancel beyond the digits of a 16-bit type.
    dy = _as_type(dy, weight.dtype)
    x = _as_type(x, weight.dtype)
    dimensions = [0, *range(2, x.dim())]

    def local_sum(values: Tensor) -> Tensor:
        return values.sum(dimensions) * participant.counts

    def global_mean(values: Tensor) -> Tensor:
        sums = local_sum(values)
        total = all_reduce(sums if sums.requires_grad else sums.requires_grad_(), participant.comm)
        return by_channel(total / max(statistics.count, 1))

    def by_channel(values: Tensor) -> Tensor:
        return values.view(-1, *[1] * (x.dim() - 2))

    centred = x - global_mean(x)
    inverse_deviation = (global_mean(centred.square()) + statistics.eps).rsqrt()
    normalised = centred * inverse_deviation
    dx = (dy - global_mean(dy) - normalised * global_mean(dy * normalised)) * inverse_deviation * by_channel(weight)
    return dx, local_sum(dy * normalised), local_sum(dy)


def _tag(participant: Participant) -> int:
    return crc32(participant.path.encode())


def _sum_in_same_layer(participant: Participant, values: Any) -> Any:
    """Return the sums of these numbers over the ranks, which must all be in this layer."""
    sums = np.empty(1 + len(values))
    sums[0] = _tag(participant)
    sums[1:] = values
    hpcdl.allreduce(sums, participant.comm)
    _require_same_layer(participant, sums[0])
    return sums[1:]


def _require_same_layer(participant: Participant, sum_of_tags: float) -> None:
    if sum_of_tags != _tag(participant) * participant.comm.size:
        raise in_step(
            MismatchError(
                f"this rank is in the batch norm {participant.path!r}, and another rank in another one: all ranks must "
                "go through the same synchronised layers, forward and backward"
            )
        )


def _as_type(tensor: Tensor, dtype: torch.dtype) -> Tensor:
    """Return `tensor.to(dtype)`. A small layer would notice that call even where it does nothing."""
    return tensor if tensor.dtype is dtype else tensor.to(dtype)
