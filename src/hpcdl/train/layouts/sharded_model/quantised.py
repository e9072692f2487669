"""--shard model with --compress qsgd: the reduce-scatter of `fully_shard`, in a few bits an element."""

from __future__ import annotations

from contextlib import closing
from typing import Any
from zlib import crc32

import torch
import torch.distributed as dist
from torch import Tensor

from hpcdl.compress.codecs import Levels, Noise
from hpcdl.compress.quantise import QSGD
from hpcdl.compress.wire import Wire
from hpcdl.train.layouts.sharded_model.narrow import CustomCollective


class QuantisedReduceScatter(CustomCollective):
    """For `set_custom_reduce_scatter`. A rank sends each shard to its owner, which adds them up in the order of ranks.

    The rounding is unbiased, so nothing is kept from one call to the next. A rank's own shard is not rounded.
    """

    def __init__(self, wire: Wire, method: QSGD) -> None:
        self._wire, self._method = wire, method
        self.begin_step(0)

    def begin_step(self, step: int) -> None:
        """Take random numbers that follow from the step, so that a resumed run has the same."""
        self._noise = Noise(crc32(f"{self._method.seed} {step}".encode()))

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False
    ) -> None:
        """Put an estimate of this rank's shard of the sum or mean into the output (a collective call)."""
        assert op in (dist.ReduceOp.SUM, dist.ReduceOp.AVG) and not async_op
        wire = self._wire
        bucket = self._method.sum.codec.block
        length = len(output_tensor)
        self._noise.begin(wire.rank, input_tensor.device)
        codec = Levels(self._method.bits, bucket, self._noise)
        padding = -length % bucket
        shards = input_tensor.view(wire.size, length)
        bucket_sizes = torch.full((1, (length + padding) // bucket), float(bucket), device=shards.device)
        bucket_sizes[0, -1] -= padding
        padded = (torch.nn.functional.pad(shard[None].float(), (0, padding)) for shard in shards)
        total = torch.zeros(length, dtype=torch.promote_types(shards.dtype, torch.float32), device=shards.device)
        with closing(wire):  # its buffers for all blocks would add up to a part of the whole gradient
            payloads = wire.swap("gradients", torch.cat([codec.encode(shard, bucket_sizes) for shard in padded]))
            for rank, payload in enumerate(payloads):
                if rank == wire.rank:
                    total += shards[rank]
                else:
                    total += codec.decode(payload[None], length + padding)[0, :length]
        output_tensor.copy_(total.div_(wire.size) if op == dist.ReduceOp.AVG else total)
