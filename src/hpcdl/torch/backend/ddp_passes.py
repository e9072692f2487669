"""Whether torch's DistributedDataParallel is sure to wait for its buckets when the running backward pass ends.

It waits only in the pass that has given it its last gradients, and does not say which that is. But it reduces each of
its buckets once between two waits. So if two passes in a row have the same buckets, those are all that it has.
"""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from hpcdl.torch.private import pass_number


class DdpPasses:
    """The buckets that a group has reduced in the last two backward passes that had any."""

    def __init__(self) -> None:
        self._number = -1
        self._previous: list[object] = []
        self._latest: list[object] = []

    def add(self, outputs: Sequence[object]) -> None:
        """Record that the running pass reduces a bucket, which is the only output of its all-reduce."""
        if (number := pass_number()) != self._number:
            self._number, self._previous, self._latest = number, self._latest, []
        token = object()  # it keeps no memory alive, and unlike an address it never stands for a later bucket
        for bucket in outputs:
            if isinstance(bucket, Tensor) and not bucket.is_sparse:
                token = vars(bucket.untyped_storage()).setdefault("hpcdl_token", token)
        self._latest.append(token)

    def will_wait(self) -> bool:
        """Return whether the running pass has reduced all buckets of its models. False if that is unknown."""
        return self._number == pass_number() and self._latest == self._previous
