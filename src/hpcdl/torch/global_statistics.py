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
from hpcdl.arrays.device import device_of
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.functional import all_reduce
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


class _Statistics(NamedTuple):
    """What the ranks have found together."""

    count: int  # type: ignore[assignment]
    """The values of one channel."""
    mean: Tensor
    variance: Tensor
    inverse_deviation: Tensor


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
    count, moments, needs_gradient = _gather_moments(x, dtype, participant)
    if count == 1:
        raise ValueError(
            "training needs more than 1 value per channel, but the inputs of all ranks together hold 1: this "
            f"rank's is of shape {tuple(x.shape)}"
        )
    momentum = float(momentum)  # torch also takes tensors
    eps = float(eps)
    # NumPy does the arithmetic of the channels: for a small layer each of torch's calls takes longer than the work.
    with np.errstate(all="ignore"):
        updates = moments * [[momentum], [momentum * count / (count - 1)]]
        vectors = np.concatenate([moments, 1 / np.sqrt(moments[1:] + eps), updates])
    mean, variance, inverse_deviation, mean_update, variance_update = _uploaded(vectors, x, dtype).unbind()
    if count and running_mean is not None and running_var is not None:
        # Through .data, as torch's kernel leaves the versions alone: a graph of evaluation mode may have saved them.
        for running, update in (running_mean.data, mean_update), (running_var.data, variance_update):
            torch.add(update, running, alpha=1 - momentum, out=running)
    weight = torch.ones_like(mean) if weight is None else _as_type(weight, dtype)
    bias = None if bias is None else _as_type(bias, dtype)
    if not needs_gradient:
        return batch_norm(x, mean, variance, weight, bias, eps=eps)
    if not x.requires_grad:  # another rank waits for this one's backward pass
        x = x.detach().requires_grad_()
    statistics = _Statistics(count, mean, variance, inverse_deviation)
    result: Tensor = _Normalise.apply(x, weight, bias, statistics, eps, participant)
    return result


def is_collective_node(node: object) -> bool:
    """Return whether a node of autograd's graph receives gradients from the other ranks' losses."""
    return hasattr(node, "participant")


def _gather_moments(x: Tensor, dtype: torch.dtype, participant: Participant) -> tuple[int, Any, bool]:
    """Return the values of one channel, the means and variances as two rows, and whether any rank's x needs a gradient.

    The ranks combine their own means and variances, as sums of squares cancel at large means.
    """
    channels = x.shape[1]
    local_count = x.numel() // max(1, channels) if participant.counts else 0
    local = np.zeros(3 + 2 * channels)
    local[:3] = _tag(participant), x.requires_grad and torch.is_grad_enabled(), local_count
    if local_count:
        local[3:] = _downloaded(torch.batch_norm_update_stats(_as_type(x.detach(), dtype), None, None, 0.0))
    table = np.empty((participant.comm.size, len(local)))
    hpcdl.allgather(local, participant.comm, out=table)
    tags, need_gradients, counts = table[:, :3].T.tolist()
    _require_same_layer(participant, sum(tags))
    count = int(sum(counts))
    shares = table[:, 2:3] / max(count, 1)
    means, variances = table[:, 3 : 3 + channels], table[:, 3 + channels :]
    moments = np.empty((2, channels))
    with np.errstate(all="ignore"):  # a diverged run is reported by its loss
        np.add.reduce(shares * means, out=moments[0])
        np.add.reduce(shares * (variances + np.square(means - moments[0])), out=moments[1])
    return count, moments, any(need_gradients)


class _Normalise(torch.autograd.Function):
    """Normalises by given statistics, and in backward accounts for their dependence on all ranks' inputs."""

    @staticmethod
    def forward(
        ctx: Any,
        x: Tensor,
        weight: Tensor,
        bias: Tensor | None,
        statistics: _Statistics,
        eps: float,
        participant: Participant,
    ) -> Tensor:
        ctx.save_for_backward(x, weight)
        ctx.statistics, ctx.eps, ctx.participant = statistics, eps, participant
        return batch_norm(x, statistics.mean, statistics.variance, weight, bias, eps=eps)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[Tensor | None, ...]:
        x, weight = ctx.saved_tensors
        gradients_of = _differentiable_gradients if torch.is_grad_enabled() else _fused_gradients
        # The input's gradient is a difference of two terms, which may cancel beyond the digits of a 16-bit type.
        dy = _as_type(gradients[0], weight.dtype)
        wide_x = _as_type(x, weight.dtype)
        dx, dweight, dbias = gradients_of(dy, wide_x, weight, ctx.statistics, ctx.eps, ctx.participant)
        return _as_type(dx, x.dtype), dweight, dbias if ctx.needs_input_grad[2] else None, None, None, None


def _fused_gradients(
    dy: Tensor, x: Tensor, weight: Tensor, statistics: _Statistics, eps: float, participant: Participant
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the gradients of the input, the weight and the bias. The last two are this rank's terms."""
    count, mean, variance, inverse_deviation = statistics
    has_values = participant.counts and x.numel() > 0
    if has_values:  # as if the statistics were constants
        dx, dweight, dbias = torch.ops.aten.native_batch_norm_backward.default(
            dy, x, weight, mean, variance, mean, inverse_deviation, False, eps, [True] * 3
        )
    else:
        dx = torch.zeros_like(x)
        dweight = torch.zeros_like(mean)
        dbias = torch.zeros_like(mean)
    sums = np.empty(1 + 2 * mean.numel())
    sums[0] = _tag(participant)
    sums[1:] = _downloaded([dweight, dbias])
    hpcdl.allreduce(sums, participant.comm)
    _require_same_layer(participant, sums[0])
    if has_values:  # the gradient through the statistics is itself an affine function of the normalised input
        means = _uploaded(sums[1:].reshape(2, -1) / count, x, mean.dtype)
        slope, offset = means.mul_(weight * inverse_deviation).unbind()
        dx.sub_(batch_norm(x, mean, variance, slope, offset, eps=eps))
    return dx, dweight, dbias


def _differentiable_gradients(
    dy: Tensor, x: Tensor, weight: Tensor, statistics: _Statistics, eps: float, participant: Participant
) -> tuple[Tensor, Tensor, Tensor]:
    """As `_fused_gradients`, by operations that autograd can follow, for a second derivative."""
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
    inverse_deviation = (global_mean(centred.square()) + eps).rsqrt()
    normalised = centred * inverse_deviation
    dx = (dy - global_mean(dy) - normalised * global_mean(dy * normalised)) * inverse_deviation * by_channel(weight)
    return dx, local_sum(dy * normalised), local_sum(dy)


def _tag(participant: Participant) -> int:
    return crc32(participant.path.encode())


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


def _downloaded(vectors: Sequence[Tensor]) -> Any:
    """Return the vectors as one NumPy array, with one wait for a GPU."""
    return torch.cat([*vectors]).numpy(force=True)


def _uploaded(values: Any, beside: Tensor, dtype: torch.dtype) -> Tensor:
    """Return a NumPy array as a tensor on another tensor's device, without a wait for a GPU."""
    tensor = torch.from_numpy(values).type(dtype)
    if beside.is_cpu:
        return tensor
    device = device_of(beside)
    with device.using_stream(device.current_stream()):  # pinning opens the current device
        return tensor.pin_memory().to(beside.device, non_blocking=True)
