"""The other entries of a loss dict, such as an auxiliary loss, for the log."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from hpcdl.torch.download import Download

SUM, WEIGHT = "sum of ", "weight of "
MAX_TERMS = 10**5
"""The bound on collected terms, as a strategy with its own step never takes them."""


class Terms:
    """Collects the numbers that come with the losses of a step's micro-batches, weighted as the loss is."""

    def __init__(self) -> None:
        self._terms: deque[tuple[str, Any, float]] = deque(maxlen=MAX_TERMS)
        self._is_read = False
        """Whether anything takes them. Until then they are not downloaded, which would hold pinned memory."""

    def note(self, returned: Any, weight: float) -> None:
        """Keep the numbers beside `loss` in what a loss function returned. Tensors are not read yet."""
        if isinstance(returned, Mapping) and weight:
            for name, value in returned.items():
                if name != "loss" and isinstance(value, Tensor) and not value.ndim and not value.is_complex():
                    self._terms.append((name, Download(value.detach()) if self._is_read else value.detach(), weight))
                elif name != "loss" and isinstance(value, int | float):
                    self._terms.append((name, value, weight))

    def take(self) -> dict[str, float]:
        """Return the weighted sums and the weights since the last call, for `StepResult.sums`."""
        sums: dict[str, float] = {}
        for name, value, weight in self._terms:
            number = float(value.result() if isinstance(value, Download) else value)
            sums[f"{SUM}{name}"] = sums.get(f"{SUM}{name}", 0.0) + number * weight
            sums[f"{WEIGHT}{name}"] = sums.get(f"{WEIGHT}{name}", 0.0) + weight
        self._terms.clear()
        self._is_read = True
        return sums


def mean_terms(sums: Mapping[str, float]) -> dict[str, float]:
    """Return the mean of each term in such sums, as `loss_NAME`."""
    names = [key.removeprefix(WEIGHT) for key, weight in sums.items() if key.startswith(WEIGHT) and weight]
    return {f"loss_{name}": sums[SUM + name] / sums[WEIGHT + name] for name in names}
