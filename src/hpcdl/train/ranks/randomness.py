"""Random numbers that differ between the ranks while they train, and leave the script's own untouched."""

from __future__ import annotations

import pickle
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from zlib import crc32

import numpy as np
import torch
from torch import Tensor

from hpcdl.torch.random_states import seed_all


def separate_streams(seed: int, stream: int, step: int = 0) -> None:
    """Seed torch, NumPy and `random` by the run's seed, this rank's stream and the step.

    At step 0, stream 0 continues from the model's initialisation, as a one-process loop does.
    """
    if stream or step:
        seed_all(crc32(f"stream {seed} {stream} {step}".encode()))


def seed_later_round(seed: int, *, keeps_torch: bool) -> None:
    """Seed the generators on which stream 0 would otherwise repeat the numbers of an earlier round."""
    states = _get_states()
    seed_all(crc32(f"round {seed}".encode()))
    if keeps_torch:
        _set_states(_get_states() | {"torch": states["torch"], "gpus": states["gpus"]})


class TrainingStream:
    """The states of the global generators with which a rank trains. They begin as the script's."""

    def __init__(self) -> None:
        self._found_states = _get_states()
        self._states = self._found_states
        self._script_states = self._found_states
        self._is_active = False

    @contextmanager
    def active(self) -> Iterator[None]:
        """Inside, the generators continue this stream. Afterwards they are as the script had left them."""
        if self._is_active:
            yield
            return
        self._script_states = _get_states()
        _set_states(self._states)
        self._is_active = True
        try:
            yield
        finally:
            self._is_active = False
            self._states = _get_states()
            _set_states(self._script_states)

    def follow_script(self) -> None:
        """Inside `active`, continue the script's generators that have changed since the stream was made.

        torch's count only if they were seeded: otherwise the run's own seed decides them.
        """
        found, script = self._found_states, self._script_states
        names = [name for name in ("numpy", "python") if pickle.dumps(script[name]) != pickle.dumps(found[name])]
        if _was_seeded(found["torch"], script["torch"]):
            names += ["torch", "gpus"]
        if names:
            _set_states(_get_states() | {name: script[name] for name in names})


def _was_seeded(before: Tensor, after: Tensor) -> bool:
    """Return whether two states of torch's generator show that it was seeded between them."""
    old_seed, seed = (torch.Generator().set_state(state).initial_seed() for state in (before, after))
    is_at_start = torch.equal(after, torch.Generator().manual_seed(seed).get_state())
    return seed != old_seed or (is_at_start and not torch.equal(before, after))


def _get_states() -> dict[str, Any]:
    return {
        "torch": torch.get_rng_state(),
        "gpus": [generator.get_state() for generator in torch.cuda.default_generators],
        "numpy": np.random.get_state(legacy=False),
        "python": random.getstate(),
    }


def _set_states(states: dict[str, Any]) -> None:
    earlier_seed = torch.initial_seed()
    torch.set_rng_state(states["torch"])
    np.random.set_state(states["numpy"])
    random.setstate(states["python"])
    generators: tuple[torch.Generator, ...] = torch.cuda.default_generators
    if not generators and torch.initial_seed() != earlier_seed:  # torch keeps the last seed until CUDA starts
        torch.cuda.manual_seed_all(torch.initial_seed())
    for index, generator in enumerate(generators):
        if states["gpus"]:
            generator.set_state(states["gpus"][index])
        else:  # CUDA had not started, so the generator would have begun from the seed of torch.manual_seed
            generator.manual_seed(torch.initial_seed())
