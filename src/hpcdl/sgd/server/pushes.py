"""A worker's compressed pushes. Its residual follows what the servers have used, not what it has sent."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from hpcdl.compress.updates import UpdateCompression
from hpcdl.sgd.server.flat import Flat


class Pushes:
    """Encodes a worker's gradients, one message for each server's shard."""

    def __init__(self, compression: UpdateCompression, flat: Flat, shards: Sequence[slice], rank: int) -> None:
        self.compression, self._flat, self._spans, self._rank = compression, flat, shards, rank
        self._state_before_push: dict[str, Any] | None = None
        """The compression's state before the last push, until the first server replies."""
        self._unanswered: list[tuple[Tensor, list[Tensor]]] = []
        """For each push since the last reply, its mask of used parameters and its messages."""

    def encode(self, gradient: Tensor, gradient_mask: Tensor) -> tuple[list[Tensor], dict[str, Any]]:
        """Return each server's message of the parameters in the mask, and the header's compression statistics."""
        compression, seconds = self.compression, self.compression.seconds
        self._state_before_push = compression.state_dict()
        shards = [self._flat.views_by_name(gradient[span], span, gradient_mask) for span in self._spans]
        messages = [compression.encode(shard, sender=self._rank) for shard in shards]
        self._unanswered.append((gradient_mask, messages))
        sent_bytes = sum(map(len, messages))
        dense_bytes = gradient.nbytes
        compression.sent_bytes += sent_bytes
        compression.dense_bytes += dense_bytes
        return messages, {
            "sent_bytes": sent_bytes,
            "dense_bytes": dense_bytes,
            "compressing_s": compression.seconds - seconds,
        }

    def answered(self, *, discarded: bool) -> None:
        """Record the first server's reply. If it discarded the last push, undo that push's change of the residual."""
        if discarded and self._state_before_push is not None:
            self.compression.restore(self._state_before_push)
        self._state_before_push, self._unanswered = None, []

    def state_dict(self, unapplied: int) -> dict[str, Any]:
        """Return the compression's state for a checkpoint whose model lacks the last `unapplied` pushes.

        The last push is undone, and the earlier unapplied ones are added back to the residuals.
        """
        if not unapplied or self._state_before_push is None:
            return self.compression.state_dict()
        residuals = dict(self._state_before_push["residuals"])
        for gradient_mask, messages in self._unanswered[-unapplied:-1]:
            for span, message in zip(self._spans, messages, strict=True):
                decoded = self._flat.views_by_name(torch.zeros_like(self._flat.values[span]), span, gradient_mask)
                self.compression.add(message, decoded)
                residuals |= {
                    name: values + residuals.get(name, values.new_zeros(())) for name, values in decoded.items()
                }
        return self._state_before_push | {"residuals": residuals}
