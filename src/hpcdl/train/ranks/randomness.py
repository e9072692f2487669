"""Random numbers that differ between the ranks while they train, and agree again afterwards."""

from __future__ import annotations

import pickle
import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any
from zlib import crc32

import numpy as np
import torch

from hpcdl.comm.waits import watched
from hpcdl.torch.random_states import keeping_random_states, seed_all

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.arrays.device import Device


def separate_streams(seed: int, stream: int, step: int = 0) -> None:
    """Seed torch, NumPy and `random` by the run's seed, this rank's stream and the step.

    At step 0, stream 0 continues from the model's initialisation, as a one-process loop does.
    """
    if stream or step:
        seed_all(crc32(f"stream {seed} {stream} {step}".encode()))


class ScriptRandomness:
    """The global generators of the script around a run. Create it before the run seeds them.

    A script that has seeded a generator equally on all ranks expects equal numbers from it after the run too, for
    example for its next split of the data.
    """

    def __init__(self) -> None:
        self._initial_checksums = {
            "torch": crc32(torch.get_rng_state().numpy().tobytes()),
            "numpy": crc32(pickle.dumps(np.random.get_state(legacy=False))),
            "python": crc32(pickle.dumps(random.getstate())),
        }
        self._training_states: dict[str, Any] = {}
        """The states of this rank's stream that `unite_streams` has replaced."""

    def unite_streams(self, comm: MPI.Intracomm, device: Device) -> None:
        """Give rank 0's state to each generator that was equal on all ranks at the start (a collective call)."""
        states = _get_states(device)
        checksums = watched(comm).allgather(self._initial_checksums)
        root_states = watched(comm).bcast(states)
        names = [name for name in checksums[0] if len({of_rank[name] for of_rank in checksums}) == 1]
        if "torch" in names and "gpu" in states.keys() & root_states.keys():  # torch.manual_seed seeds both
            names.append("gpu")
        if comm.rank:
            self._training_states = {name: states[name] for name in names}
            _set_states({name: root_states[name] for name in names}, device)

    def continue_stream(self, device: Device) -> None:
        """Undo `unite_streams`, for a run that trains on."""
        _set_states(self._training_states, device)
        self._training_states = {}

    @contextmanager
    def training_stream(self, device: Device) -> Iterator[None]:
        """Inside, the generators have the states with which this rank would train on, as a checkpoint needs."""
        if not self._training_states:
            yield
            return
        with keeping_random_states():
            _set_states(self._training_states, device)
            yield


def _get_states(device: Device) -> dict[str, Any]:
    states = {"torch": torch.get_rng_state(), "numpy": np.random.get_state(legacy=False), "python": random.getstate()}
    return states if device.is_host else states | {"gpu": device.random_state()}


def _set_states(states: dict[str, Any], device: Device) -> None:
    setters: dict[str, Any] = {"torch": torch.set_rng_state, "numpy": np.random.set_state, "python": random.setstate}
    for name, state in states.items():
        (device.set_random_state if name == "gpu" else setters[name])(state)
