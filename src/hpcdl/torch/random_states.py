"""The random number generators of torch, NumPy and Python: seed them, and save and restore their states."""

from __future__ import annotations

import pickle
import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from itertools import chain
from typing import Any

import numpy as np
import torch
from torch import nn

from hpcdl.arrays.device import HOST, Device, device_of
from hpcdl.torch.nested import mapped


def seed_all(seed: int) -> None:
    """Seed torch, NumPy and `random`, with 32 bits: torch's generator on the CPU drops all others."""
    for generator in _generators():
        generator.manual_seed(seed)
    np.random.seed(seed)
    random.seed(seed)


@contextmanager
def keeping_random_states() -> Iterator[None]:
    """Afterwards random numbers continue as if none had been drawn inside."""
    with ExitStack() as undo:
        for generator in _generators():
            undo.callback(generator.set_state, generator.get_state())
        undo.callback(np.random.set_state, np.random.get_state())
        undo.callback(random.setstate, random.getstate())
        yield


def generator_states() -> tuple[object, ...]:
    """Return the states that `keeping_random_states` keeps, in a form that `==` compares."""
    of_torch = [each.get_state().numpy().tobytes() for each in _generators()]
    return *of_torch, pickle.dumps(np.random.get_state()), random.getstate()


def _generators() -> tuple[torch.Generator, ...]:
    return torch.default_generator, *torch.cuda.default_generators


def gpus_of(model: nn.Module) -> list[Device]:
    """Return the GPUs that hold the model's parameters and buffers, in their order."""
    devices = dict.fromkeys(map(device_of, chain(model.parameters(), model.buffers())))
    return [each for each in devices if not each.is_host]


def random_states(model: nn.Module) -> dict[str, Any]:
    """Return this rank's states, with those of the model's GPUs, and of the current GPU if CUDA is in use."""
    states: dict[str, Any] = {
        "torch": torch.get_rng_state(),
        "numpy": mapped(np.random.get_state(legacy=False), _as_tensor),
        "python": random.getstate(),
    }
    if torch.cuda.is_available() and torch.cuda.is_initialized():  # type: ignore[no-untyped-call]
        states["cuda"] = torch.cuda.get_rng_state()
    if gpus := gpus_of(model):
        states["model_gpus"] = [each.random_state() for each in gpus]  # not by number: a rank may get another GPU
    return states


def _as_tensor(value: Any) -> Any:
    """Return an array of NumPy's state as a tensor: torch would not load the array without running code."""
    return torch.tensor(value, device=HOST.name) if isinstance(value, np.ndarray) else value


def _as_list(value: Any) -> Any:
    """Return such a tensor as a list: NumPy reads a tensor one element at a time, which is slow."""
    return value.tolist() if isinstance(value, torch.Tensor) else value


def restore_random(states: dict[str, Any], model: nn.Module) -> None:
    """Set the generators to those states. A GPU for which there is none keeps its own."""
    torch.set_rng_state(states["torch"])
    np.random.set_state(mapped(states["numpy"], _as_list))
    random.setstate(states["python"])
    if "cuda" in states and torch.cuda.is_available():
        torch.cuda.set_rng_state(states["cuda"])
    for gpu, state in zip(gpus_of(model), states.get("model_gpus", ()), strict=False):
        gpu.set_random_state(state)
