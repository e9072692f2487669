"""`hpcdl.sgd.Stream` of release 8368694."""

from __future__ import annotations

from hpcdl.data import Share, shares


class Stream:
    """One rank's share of every batch, indexed by step: the epochs of `hpcdl.data.shares`, one after another."""

    def __init__(self, n: int, *, seed: int, batch: int, rank: int, size: int) -> None:
        self.n, self.seed, self.batch, self.rank, self.size = n, seed, batch, rank, size
        self.steps = -(-n // batch)
        """Steps per epoch."""
        self._epoch, self._shares = -1, list[Share]()

    def __getitem__(self, step: int) -> Share:
        epoch, number = divmod(step, self.steps)
        if epoch != self._epoch:
            self._epoch = epoch
            self._shares = list(shares(self.n, epoch, seed=self.seed, batch=self.batch, rank=self.rank, size=self.size))
        return self._shares[number]
