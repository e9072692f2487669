"""Tells a training set which epoch begins, as the first line of a plain loop does."""

from __future__ import annotations

from typing import Any

from torch.utils.data import ChainDataset, ConcatDataset, StackDataset, Subset

from hpcdl.train.data.randomness import preserving_generators, reseed, seed_of
from hpcdl.train.data.samples import Samples


class EpochSetter:
    """Calls `set_epoch` once for each epoch of a run. A persistent worker's copy does so for its own dataset."""

    def __init__(self, samples: Samples, seed: int) -> None:
        self._samples, self._seed = samples, seed
        self.epoch = -1
        """The last epoch that has begun."""

    @property
    def datasets(self) -> list[Any]:
        """The objects whose `set_epoch` is called."""
        return _with_set_epoch(self._samples.source, unwraps=self._samples.follows_changes)

    def advance_to(self, epoch: int) -> None:
        """Begin each epoch up to this one, also those that a resume skips: `set_epoch` may build on its last call."""
        while self.epoch < epoch:
            self.epoch += 1
            if datasets := self.datasets:
                with preserving_generators():
                    reseed(seed_of(self._seed, "set_epoch", self.epoch))  # the same on all ranks
                    for dataset in datasets:
                        dataset.set_epoch(self.epoch)
            self._samples.forget_generators()

    def begin(self, epoch: int) -> None:
        """As `advance_to`, and also return to an earlier epoch."""
        if epoch < self.epoch:
            self.epoch = epoch - 1
        self.advance_to(epoch)


def _with_set_epoch(dataset: Any, *, unwraps: bool) -> list[Any]:
    """Return the dataset if it has `set_epoch`, or else those inside torch's wrappers that have it, each once."""
    if hasattr(dataset, "set_epoch"):
        return [dataset]
    wrapped = _wrapped_by(dataset) if unwraps else []
    found = [inner for member in wrapped for inner in _with_set_epoch(member, unwraps=True)]
    return [*{id(inner): inner for inner in found}.values()]


def _wrapped_by(dataset: Any) -> list[Any]:
    if isinstance(dataset, Subset):
        return [dataset.dataset]
    if isinstance(dataset, ConcatDataset | ChainDataset | StackDataset):
        members: Any = dataset.datasets
        return [*(members.values() if isinstance(members, dict) else members)]
    return []
