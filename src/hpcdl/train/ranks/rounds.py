"""Tell a further round of training from the repetition of a run: only the former gets other random numbers.

Runs form a series if they train the same module, or modules of one layout while the script draws no random number, as
when it trains one copy of a model after another.
"""

from __future__ import annotations

from typing import NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import nn

from hpcdl.torch.random_states import generator_states
from hpcdl.train.data.fingerprint import fingerprint

SEED_STRIDE = 1_000_000
"""Each further round adds this to the seed, which keeps clear of the seeds that a script counts through."""
SEEDS = 2**32
COMPARED_ELEMENTS = 1024
"""How much of each parameter is read to recognise the weights."""


class Start(NamedTuple):
    """What a run starts from: the seed of its configuration, and a checksum of its weights."""

    seed: int
    weights: str | None


class Round(NamedTuple):
    """A run's place in its series.

    - `seed`: the seed with which it trains.
    - `is_continued`: whether its model comes from the script or an earlier run, and not from the seed.
    - `is_first`: whether it is the first of its series, or repeats that.
    """

    seed: int
    is_continued: bool
    is_first: bool


_series_by_model: WeakKeyDictionary[nn.Module, list[Start]] = WeakKeyDictionary()
_last_series: dict[tuple[object, ...], list[Start]] = {}
"""The series of the last run, by the states of the generators that it found and the layout of its model."""


class Rounds:
    """Finds a run's `Round`. Create it before the run seeds the generators."""

    def __init__(self, *, has_model: bool) -> None:
        self._has_model = has_model
        torch_state, *_, numpy_state, python_state = generator_states()  # a run may start the GPUs' generators
        self._key = has_model, torch_state, numpy_state, python_state

    def enter(self, seed: int, model: nn.Module) -> Round:
        """Add the run to its series, and return its place there."""
        is_continued = self._has_model or model in _series_by_model
        key = *self._key, _layout(model)
        series = _series_by_model.get(model) or _last_series.get(key, [])
        _last_series.clear()
        _series_by_model[model] = _last_series[key] = series
        start = Start(seed, _checksum(model))
        if start not in series:
            series.append(start)
        if not is_continued:
            return Round(seed, is_continued, is_first=seed == series[0].seed)
        number = [each for each in series if each.seed == seed].index(start)
        return Round((seed + number * SEED_STRIDE) % SEEDS, is_continued, is_first=start == series[0])


def is_round_of(seed: int, base_seed: int) -> bool:
    """Return whether some round of a run with `base_seed` trains with `seed`."""
    return (seed - base_seed) % SEEDS % SEED_STRIDE == 0


def _layout(model: nn.Module) -> tuple[object, ...]:
    """Return the name, type and size of each parameter, which the copies of a model share."""
    return tuple(
        (name, parameter.dtype, None if nn.parameter.is_lazy(parameter) else parameter.shape)
        for name, parameter in model.named_parameters()
    )


def _checksum(model: nn.Module) -> str | None:
    """Return a checksum of the first elements of the parameters that have values."""
    heads = []
    for parameter in model.parameters():
        if not (nn.parameter.is_lazy(parameter) or parameter.is_meta) and parameter.layout == torch.strided:
            values = parameter.detach()
            local = values.to_local() if hasattr(values, "to_local") else values
            if type(local) is torch.Tensor:
                heads.append(local.flatten()[:COMPARED_ELEMENTS])
    return fingerprint(heads)
