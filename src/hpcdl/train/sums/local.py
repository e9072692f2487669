"""Steps without a reduction: of a rank that averages later, of a federated client, or of a server's worker."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

from hpcdl.torch.random_states import seed_all
from hpcdl.train.data import MicroBatch
from hpcdl.train.ranks.placement import sum_losses
from hpcdl.train.strategies.base import Strategy
from hpcdl.train.sums.base import Sums, Totals


class Share(NamedTuple):
    """The part of a batch on which one rank or client steps."""

    micro_batches: Iterable[MicroBatch]
    samples: int
    expected: float
    """The samples of the mean share, by which losses are weighted: the mean of the ranks' steps is then the batch's."""
    ends_epoch: bool = False


class LocalSums(Sums[Share]):
    """Accumulates a share's micro-batches. With `seeded`, random numbers follow from their seeds, not from the rank."""

    pooled: Callable[[list[float]], list[float]] | None = None
    """Sums the counts of samples and valid targets over the ranks that are averaged after this step."""

    def __init__(self, strategy: Strategy, *, seeded: bool = False) -> None:
        super().__init__(strategy)
        self._seeded = seeded

    def accumulate(self, batch: Share) -> Totals:
        """Accumulate the gradients, and return the totals with the factor that corrects them to a mean over targets."""
        loss, losses, targets = self.strategy.loss, [], 0.0
        for micro in batch.micro_batches:
            if self._seeded:
                seed_all(micro.seed)
            value, count = self.strategy.backward(micro, batch.expected)  # type: ignore[arg-type]
            losses.append(value)
            targets += count
        total = sum_losses(self.strategy.learner.on_host(losses)) * batch.expected * loss.targets_per_sample
        counts = [batch.samples, targets]
        if self.pooled and not loss.counts_samples:
            with self.waiting():
                counts = self.pooled(counts)
        return Totals(loss.correction(*counts), total, total, targets, batch.samples)  # type: ignore[arg-type]
