"""Epochs in the modes with servers, where one ends when a training set's worth of samples has counted."""

from __future__ import annotations

from collections.abc import Callable
from itertools import pairwise, takewhile

from hpcdl.torch.optim.growth import BatchGrowth
from hpcdl.train.data import Batches

ENDLESS = 2**128
"""More epochs than any option can ask for."""


class Epochs:
    """The samples and batches of each epoch, which change only at the milestones of a growing batch."""

    def __init__(self, batches: Batches, growth: BatchGrowth) -> None:
        self.batches, self.growth = batches, growth
        sampler = batches.samples.sampler
        self.has_own_batches = bool(sampler and sampler.yields_batches)
        """Whether a batch sampler decides their sizes."""
        self._spans = [*pairwise([0, *growth.milestones, ENDLESS])]
        """The first epoch of each batch size, and that of the next."""
        self.length = 0 if batches.steps_per_epoch is None else len(batches.samples)
        """The samples of the first epoch; 0 until a worker has reached the end of a stream."""
        self.length = self.samples_in(0)

    def samples_in(self, epoch: int) -> int:
        """Return the samples of an epoch, or 0 while they are unknown."""
        has_only_full_batches = self.batches.loading.drop_last and not self.has_own_batches
        steps = self.batches.steps_in(epoch) if has_only_full_batches else None
        return self.length if steps is None else steps * self.growth.batch(epoch)

    def after_samples(self, samples: int) -> tuple[int, int]:
        """Return how many epochs this many samples complete, and the remaining samples."""
        return self._split_into_epochs(samples, self.samples_in) if self.length else (0, samples)

    def after_batches(self, count: int) -> tuple[int, int]:
        """Return how many epochs this many global batches complete, and the remaining batches."""
        return self._split_into_epochs(count, lambda epoch: self.batches.steps_in(epoch) or 0)

    def _split_into_epochs(self, count: int, count_in: Callable[[int], int]) -> tuple[int, int]:
        """Divide a count into complete epochs and a remainder. `count_in` gives the count of an epoch."""
        for first, stop in self._spans:
            per_epoch = count_in(first)
            epochs, remainder = divmod(count, per_epoch)
            if first + epochs < stop:
                break
            count -= per_epoch * (stop - first)
        return first + epochs, remainder

    def shares(self, epochs: float, workers: int, *, without_empty: bool) -> float:
        """Return the number of shares in these epochs, where a share is one worker's part of one global batch."""
        total = 0.0
        for epoch, stop in takewhile(lambda span: span[0] < epochs, self._spans):
            steps = self.batches.steps_in(epoch) or 0
            shares = steps * workers
            last_batch = self.samples_in(epoch) - (steps - 1) * self.growth.batch(epoch)
            if without_empty and last_batch > 0:  # the last batch may have no sample for some
                shares -= max(0, workers - max(1, last_batch // self.batches.min_samples))
            total += shares * (min(stop, epochs) - epoch)
        return total
