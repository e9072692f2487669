"""torch.distributed's default group among the ranks of a test."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import timedelta
from itertools import count
from pathlib import Path
from typing import Any

import pytest
from limits import HANG_S
from mpi4py import MPI


@pytest.fixture
def begin(comm: MPI.Intracomm, folder: Path) -> Iterator[Callable[..., Any]]:
    """Makes the group, which ends with the test at the latest: begin(), begin("gloo"), begin(size=2) of two ranks."""
    import torch.distributed as dist

    import hpcdl.torch  # noqa: F401  # makes the backend known

    numbers = count()

    def begin(backend: str = "hpcdl", rank: int = comm.rank, size: int = comm.size) -> Any:
        # Each with a file of its own, which is removed when the last rank has done with it.
        file = str(folder / f"store-{next(numbers)}")
        if rank >= size:
            return None
        store, limit = dist.FileStore(file, size), timedelta(seconds=HANG_S)
        dist.init_process_group(backend, store=store, rank=rank, world_size=size, timeout=limit)
        return dist.group.WORLD

    yield begin
    if dist.is_initialized():
        dist.destroy_process_group()


@pytest.fixture
def world(begin: Callable[..., Any]) -> Any:
    """The group."""
    return begin()


@pytest.fixture
def no_advice(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that count a run's lines: whether it is advised on its communication depends on the machine's load."""
    pytest.importorskip("torch", reason="torch is not installed")
    monkeypatch.setattr("hpcdl.train.callbacks.communication.advice", lambda observed: [])


@pytest.fixture(autouse=True)
def fixed_routes(request: pytest.FixtureRequest) -> Iterator[None]:
    """Keep the machine's load from changing the bytes that a rank sends, except in the tests of the runtime itself."""
    with pytest.MonkeyPatch.context() as patch:
        if request.path.parent.name != "runtime":
            patch.setattr("hpcdl.settings.REBALANCE", False)
            patch.setattr("hpcdl.settings.CODING", False)
        yield
