"""The base class of the layouts in which each rank updates one shard of the parameters."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from hpcdl.compress import Method
from hpcdl.torch.ddp.hooks import spans_nodes
from hpcdl.train.data import GlobalBatch, MicroBatch
from hpcdl.train.layouts.base import Layout
from hpcdl.train.strategies.base import Strategy


class ShardedLayout(Layout):
    """After `scatter_by` it reduce-scatters the gradients itself. Otherwise it gets them already reduced."""

    scatters = False

    def __init__(self, strategy: Strategy, mode: Any) -> None:
        """`mode` is a `SyncConfig` or a `SameResultConfig`."""
        super().__init__(strategy)
        self.mode, self.overlap = mode, getattr(mode, "overlap", "off")

    @property
    def wants_overlap(self) -> bool:
        """Whether the exchanges are to overlap computation. By default they do between nodes."""
        return spans_nodes(self.comm) if self.overlap == "auto" else self.overlap in ("on", True)

    def scatter_by(self, algorithm: Any, wire_dtype: str | None, method: Method | None) -> None:
        """Before `setup`: reduce-scatter the gradients with these settings. Raise ConfigError if that is impossible."""
        self.scatters, self._algorithm, self._wire_dtype, self._method = True, algorithm, wire_dtype, method

    def set_algorithm(self, algorithm: str, wire_dtype: str | None) -> None:
        """Have later steps use this reduce-scatter and all-gather (a collective call)."""
        raise NotImplementedError

    def passes(self, batch: GlobalBatch) -> Sequence[MicroBatch]:
        """Return the micro-batches that this rank runs forward and backward."""
        return batch.micro_batches

    def accumulating(self) -> AbstractContextManager[object]:
        """Return the context of all passes but the last."""
        return nullcontext()
