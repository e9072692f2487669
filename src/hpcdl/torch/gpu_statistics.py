"""The statistics of a global batch on GPUs: torch's fused kernels, and collectives for which the host does not wait."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import torch
from torch import Tensor

import hpcdl
from hpcdl.arrays.handoff import stream_ordered

if TYPE_CHECKING:
    from mpi4py import MPI

CHANNELS_LAST = torch.channels_last, torch.channels_last_3d


class GpuStatistics:
    """The mean and the deviation of each channel over all ranks' inputs. They never leave the GPUs."""

    def __init__(
        self,
        x: Tensor,
        dtype: torch.dtype,
        counts: Sequence[int],
        running: Sequence[Tensor],
        momentum: float,
        eps: float,
        comm: MPI.Comm,
    ) -> None:
        """Gather the statistics in `dtype`, and update the running mean and variance, if any (a collective call).

        `counts` are the values of one channel on each rank.
        """
        self.count = sum(counts)
        self.eps = eps
        self._comm = comm
        self._has_values = counts[comm.rank] > 0
        channels = x.shape[1]
        if self._has_values:
            local_count = x.new_full((1,), counts[comm.rank], dtype=dtype)
            row = torch.cat([*torch.batch_norm_stats(_dense(x.detach()), eps), local_count])
        else:
            row = x.new_zeros(2 * channels + 1, dtype=dtype)
        table = row.new_empty(comm.size, len(row))
        with stream_ordered():
            hpcdl.allgather(row, comm, out=table)
        if not self.count:
            self.mean, self._inverse_deviation = row[:channels], torch.ones_like(row[:channels])
            return
        if not all(counts):  # the kernel would divide by their zeros
            table = torch.stack([table[rank] for rank, count in enumerate(counts) if count])
        means, inverse_deviations = table[:, :channels], table[:, channels:-1]
        self._counts = table[:, -1]
        # The kernel counts in the type of the running statistics, and in 32 bits unless its first argument is longer.
        wide = [each.to(dtype) for each in running]
        running_mean, running_var = wide or (None, None)
        as_long_as_all = row[:1].expand(self.count)
        self.mean, self._inverse_deviation = torch.batch_norm_gather_stats_with_counts(
            as_long_as_all, means, inverse_deviations, running_mean, running_var, momentum, eps, self._counts
        )
        for narrow, updated in zip(running, wide, strict=True):
            if narrow is not updated:
                narrow.copy_(updated)

    @property
    def variance(self) -> Tensor:
        """The biased variance, for which the kernels have no use."""
        return (self._inverse_deviation**-2 - self.eps).clamp_(min=0)

    def normalised(self, x: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        """Return the layer's output, which autograd cannot follow."""
        if not x.numel():
            return torch.empty_like(x)
        return torch.batch_norm_elemt(_dense(x), weight, bias, self.mean, self._inverse_deviation, self.eps)

    def gradients(self, dy: Tensor, x: Tensor, weight: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return the gradients of the input, and this rank's terms of those of weight and bias (a collective call)."""
        if not self._has_values:
            self._summed(weight.new_zeros(2 * len(weight)))
            return torch.zeros_like(x), torch.zeros_like(weight), torch.zeros_like(weight)
        operands = _dense(dy), _dense(x), self.mean, self._inverse_deviation, weight.contiguous()
        *local_sums, dweight, dbias = torch.batch_norm_backward_reduce(*operands, True, True, True)
        sum_dy, sum_dy_centred = self._summed(torch.cat(local_sums)).chunk(2)
        return torch.batch_norm_backward_elemt(*operands, sum_dy, sum_dy_centred, self._counts.int()), dweight, dbias

    def _summed(self, sums: Tensor) -> Tensor:
        with stream_ordered():
            hpcdl.allreduce(sums, self._comm)
        return sums


def _dense(tensor: Tensor) -> Tensor:
    """Return the tensor in one of the layouts for which the kernels are made."""
    has_channels_last = any(tensor.is_contiguous(memory_format=each) for each in CHANNELS_LAST)
    return tensor if has_channels_last else tensor.contiguous()
