"""The random numbers of data loading, which depend on a sample's position and not on the process that loads it."""

from __future__ import annotations

import ctypes
import random
import struct
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from hashlib import blake2b
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch

GENERATORS = (torch.Generator, np.random.Generator, np.random.RandomState, random.Random)
METHODS = ("__getitem__", "__getitems__", "__iter__", "__call__")
DEPTH, WIDTH = 6, 256
"""How deep generators are looked for, and in containers of how many items at most."""


def seed_of(*key: object) -> int:
    """Return a 32-bit seed for a key of numbers and strings."""
    return int.from_bytes(_hash_of(" ".join(map(str, key))).digest(), "little")


def sample_seeds(seed: int, positions: range) -> list[int]:
    """Return `seed_of(seed, "sample", position)` for each position, in half the time."""
    prefix = _hash_of(f"{seed} sample ")
    digests = bytearray()
    for position in positions:
        whole = prefix.copy()
        whole.update(b"%d" % position)
        digests += whole.digest()
    return [*struct.unpack(f"<{len(positions)}I", digests)]


def _hash_of(text: str) -> blake2b:
    return blake2b(text.encode(), digest_size=4)


def _globals_and_defaults(function: FunctionType) -> Iterable[Any]:
    return *function.__globals__.values(), *(function.__defaults__ or ())


def find_generators(
    *owners: Any, of_function: Callable[[FunctionType], Iterable[Any]] = _globals_and_defaults
) -> list[Any]:
    """Return the generators that datasets, samplers or collators hold, or that are globals of their files."""
    generators = []
    seen = dict[int, Any]()
    level = [*owners]
    for _ in range(DEPTH):
        unseen = {id(value): value for value in level if id(value) not in seen}
        seen |= unseen
        generators += [value for value in unseen.values() if isinstance(value, GENERATORS)]
        level = [referent for value in unseen.values() for referent in _referents(value, of_function)]
    return [
        generator
        for generator in generators
        if generator is not torch.default_generator and not isinstance(generator, random.SystemRandom)
    ]


def _referents(owner: Any, of_function: Callable[[FunctionType], Iterable[Any]]) -> list[Any]:
    """Return the objects that `owner` refers to and that may be or hold a generator."""
    if isinstance(owner, (*GENERATORS, type, ModuleType, torch.Tensor, np.ndarray, str, int, float)):
        return []
    if isinstance(owner, list | tuple | dict):
        return [] if len(owner) > WIDTH else [*(owner.values() if isinstance(owner, dict) else owner)]
    if isinstance(owner, partial):
        return [owner.func, *owner.args, *owner.keywords.values()]
    if isinstance(owner, MethodType):
        return [owner.__self__, owner.__func__]
    if isinstance(owner, FunctionType):
        return [value for value in of_function(owner) if issubclass(type(value), GENERATORS)]
    return [*getattr(owner, "__dict__", {}).values(), *(getattr(type(owner), name, None) for name in METHODS)]


def get_state(generator: Any) -> Any:
    """Return a generator's state as data that a checkpoint can hold."""
    if isinstance(generator, torch.Generator):
        return generator.get_state()
    if isinstance(generator, random.Random):
        return generator.getstate()
    is_legacy = isinstance(generator, np.random.RandomState)
    return _arrays_to_lists(generator.get_state(legacy=False) if is_legacy else generator.bit_generator.state)


def _arrays_to_lists(state: Any) -> Any:
    if isinstance(state, dict):
        return {name: _arrays_to_lists(value) for name, value in state.items()}
    return state.tolist() if isinstance(state, np.ndarray) else state


def set_state(generator: Any, state: Any) -> None:
    """Restore what `get_state` returned."""
    if isinstance(generator, random.Random):
        generator.setstate((state[0], tuple(state[1]), state[2]))
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = state
    else:
        generator.set_state(state)


def reseed(seed: int, generators: Sequence[Any] = ()) -> None:
    """Seed the global generators of torch (on the host), NumPy and `random`, and those in `generators`."""
    np.random.seed(seed)
    random.seed(seed)
    reseed_torch(seed, generators)


def reseed_torch(seed: int, generators: Sequence[Any]) -> None:
    """As `reseed`, without the global generators of NumPy and `random`, which take most of its time."""
    torch.default_generator.manual_seed(seed)
    for number, generator in enumerate(generators):
        derived_seed = seed_of(seed, number)
        if isinstance(generator, torch.Generator):
            generator.manual_seed(derived_seed)
        elif isinstance(generator, np.random.Generator):
            generator.bit_generator.state = type(generator.bit_generator)(derived_seed).state
        else:
            generator.seed(derived_seed)


def _global_states() -> tuple[Any, Any, Any]:
    return torch.get_rng_state(), np.random.get_state(legacy=False), random.getstate()


def _set_global_states(states: tuple[Any, Any, Any]) -> None:
    torch.set_rng_state(states[0])
    np.random.set_state(states[1])
    random.setstate(states[2])


@contextmanager
def preserving_generators(generators: Sequence[Any] = ()) -> Iterator[None]:
    """Restore the global generators and the given ones on exit."""
    global_states = _global_states()
    generator_states = [get_state(generator) for generator in generators]
    try:
        yield
    finally:
        _set_global_states(global_states)
        for generator, state in zip(generators, generator_states, strict=True):
            set_state(generator, state)


class UnusedGenerators:
    """Watches the global generators of NumPy and `random` around code that is expected to leave them alone."""

    def __init__(self) -> None:
        self.were_used = False
        self._numpy: dict[str, Any] = {}
        self._words: bytes | None = None

    @contextmanager
    def watching(self, generators: Sequence[Any]) -> Iterator[None]:
        """As `preserving_generators`, and set `were_used` if the code draws from one of the two."""
        generators = [torch.default_generator, *generators]
        states = [get_state(generator) for generator in generators]
        python = random.getstate()
        # NumPy takes 80 us to copy its state. The words show every draw but that of a normal number in reserve.
        words = _twister_words()
        if words is None or words != self._words or self._numpy["has_gauss"]:
            self._numpy, self._words = np.random.get_state(legacy=False), words
        try:
            yield
        finally:
            for generator, state in zip(generators, states, strict=True):
                set_state(generator, state)
            has_used_reserve = self._numpy["has_gauss"] and not np.random.get_state(legacy=False)["has_gauss"]
            if words is None or words != _twister_words() or has_used_reserve or python != random.getstate():
                self.were_used = True
                np.random.set_state(self._numpy)
                random.setstate(python)


def _twister_words() -> bytes | None:
    """Return the 624 words and the position of NumPy's global generator; None if it is no Mersenne Twister."""
    generator = np.random.get_bit_generator()
    return ctypes.string_at(generator.ctypes.state_address, 625 * 4) if type(generator) is np.random.MT19937 else None


class PrivateRandomness:
    """A sequence of global random numbers for code that is interleaved with training, such as a stream."""

    def __init__(self, seed: int) -> None:
        with preserving_generators():
            reseed(seed)
            self._states = _global_states()

    def state_dict(self) -> dict[str, Any]:
        """Return the position in the sequence, as data that a checkpoint can hold."""
        return {"torch": self._states[0], "numpy": _arrays_to_lists(self._states[1]), "python": self._states[2]}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from a `state_dict()`."""
        self._states = state["torch"], state["numpy"], state["python"]

    @contextmanager
    def active(self) -> Iterator[None]:
        """Inside, the global generators continue this sequence."""
        with preserving_generators():
            _set_global_states(self._states)
            yield
            self._states = _global_states()


class IterationState:
    """What a stream carries from one pass to the next: its generators and its integer attributes."""

    def __init__(self, stream: Any, generators: list[Any]) -> None:
        self._generators = generators
        self._attributes = getattr(stream, "__dict__", {})
        self._counters = {name: value for name, value in self._attributes.items() if type(value) is int}

    def get(self) -> dict[str, Any]:
        """Return the generators' states, and the attributes that have changed since this object was made."""
        current = self._attributes
        names = [name for name in self._counters if type(current.get(name)) is int]
        changed = {name: current[name] for name in names if current[name] != self._counters[name]}
        return {"generators": [get_state(generator) for generator in self._generators], "counters": [changed]}

    def set(self, state: dict[str, Any]) -> None:
        """Restore what `get` returned."""
        for generator, saved in zip(self._generators, state["generators"], strict=False):
            set_state(generator, saved)
        self._attributes.update(self._counters | state["counters"][0])
