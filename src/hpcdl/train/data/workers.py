"""DataLoaders whose worker processes are safe in an MPI job."""

from __future__ import annotations

import gc
import os
import signal
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader, get_worker_info

from hpcdl.preemption import SIGNALS
from hpcdl.train.data.randomness import reseed, seed_of
from hpcdl.train.data.samples import Samples

PREFETCH = 2
"""Steps that each worker loads ahead by default."""


def pins_memory(samples: Samples) -> bool:
    """Whether the task asks for pinned batches, and there is a GPU to pin them for."""
    return samples.loader is not None and samples.loader.pin_memory and torch.cuda.is_available()


def make_loader(
    samples: Samples, dataset: Any, workers: int, prefetch: int | None, seed: int, **options: Any
) -> DataLoader[Any]:
    """Return a DataLoader of `dataset` with the worker settings of the task's own. It draws no global random number."""
    task_loader = samples.loader
    if workers:
        options |= {
            "prefetch_factor": prefetch or getattr(task_loader, "prefetch_factor", None) or PREFETCH,
            "timeout": getattr(task_loader, "timeout", 0),
            "worker_init_fn": partial(
                _init_worker, samples.dataset, getattr(task_loader, "worker_init_fn", None), seed
            ),
            # A spawned worker would run the main script again and start MPI; a forked one never calls MPI.
            "multiprocessing_context": "fork",
        }
    generator = torch.Generator().manual_seed(seed)
    return DataLoader(dataset, num_workers=workers, pin_memory=pins_memory(samples), generator=generator, **options)


def _init_worker(dataset: Any, initialise: Callable[[int], None] | None, seed: int, worker: int) -> None:
    gc.freeze()  # freeing the parent's pinned or GPU memory would call CUDA, which a forked process cannot
    _ignore_scheduler_signals()
    object.__setattr__(get_worker_info(), "dataset", dataset)  # the task's code expects its own dataset there
    reseed(seed_of(seed, worker))
    if initialise:
        initialise(worker)


def _ignore_scheduler_signals() -> None:
    """Exit only on signals from the parent rank: a scheduler signals every process, and the rank still has to save."""
    if not hasattr(signal, "sigwaitinfo"):
        return
    parent = os.getppid()

    def exit_on_parent_signal() -> None:
        while signal.sigwaitinfo(SIGNALS).si_pid != parent:
            pass
        os._exit(0)

    signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS)
    threading.Thread(target=exit_on_parent_signal, daemon=True).start()
