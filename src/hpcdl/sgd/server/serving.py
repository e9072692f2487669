"""How a training with servers is to go, and what is told of it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hpcdl.compat.sgd_server_serving import with_optional_stops
from hpcdl.compress.updates import Compress
from hpcdl.sgd.pace import Pace
from hpcdl.torch.learner import Scheduler


@with_optional_stops
class Passed(NamedTuple):
    """Progress: how many samples the model on the first server has been trained on."""

    number: int  # of the times that it is told, from 1
    samples: int  # since the last time, as are the other sums
    loss: float  # the mean over these
    seconds: float
    waited: float  # the share of the workers' time in which they waited for servers
    updates: int  # all of them
    lr: float  # of the next one
    late: int  # gradients that did not count
    stops: bool  # a rank was asked to stop, and all do
    serve: Callable[[], object]
    """Call it now and then, where what is done with the model takes longer: it answers whoever has asked."""


class Report(NamedTuple):
    """The outcome of a run with servers, as one rank saw it. Only servers have the gradients' statistics."""

    updates: int
    """A worker: its steps."""
    samples: int
    seconds: float
    cpu_s: float
    """In which it kept a core busy. A server sleeps while nothing comes; what is done with the model is not in it."""
    status: int = 0
    """What `judge` has said on the first server."""
    staleness: dict[int, int] = {}  # noqa: RUF012 - never changed
    """How many gradients counted, by how many updates came between their parameters and them."""
    late: dict[int, int] = {}  # noqa: RUF012
    """How many of each worker did not count."""
    left: dict[int, str] = {}  # noqa: RUF012
    """Which workers went ahead of the end, and why."""
    not_finite: tuple[int, int] | None = None
    """Behind which update, and from which worker, the first loss came that was no number, or infinite."""
    absent: tuple[int, ...] = ()
    """Who was given up and has not come back to be told so: MPI_Finalize would wait for them."""

    @property
    def lost(self) -> tuple[int, ...]:
        """The workers that were given up."""
        return tuple(rank for rank, why in self.left.items() if why != FINISHED)


FINISHED = "finished early"


@dataclass(frozen=True)
class Serving:
    """The options of a run with servers."""

    samples: int
    """It goes on until so many samples have counted."""
    every: int | None = None
    """After so many samples each time `on_pass` is called; else at the end."""
    seen: int = 0
    """So many samples have counted before, where a training is gone on with."""
    servers: int = 1
    """The first so many ranks keep a part of the parameters each, and never compute a gradient."""
    n_fetch: int = 1
    """A worker fetches parameters every so many steps, and changes its own by plain SGD between."""
    n_push: int = 1
    """It pushes the sum of its gradients every so many steps."""
    by_version: bool = False
    """The steps that `loss` is told are the servers' updates, and not the worker's own steps."""
    rate: Callable[[int], float] | None = None
    """By what the rate is multiplied for a gradient's staleness, such as `staleness_aware`."""
    compensate: Callable[[Tensor, Tensor, Tensor], Tensor] | None = None
    """What is taken instead of a gradient, the present parameters and those that it is of: `DelayCompensation`."""
    scheduler: Callable[[torch.optim.Optimizer], Scheduler | None] = lambda _: None
    """A schedule for a server's optimiser, which is stepped behind each update."""
    clip_norm: float | None = None
    """The length to which workers clip their gradients."""
    timeout_s: float = 60.0
    """A worker is given up that was silent for so long, outside of its waits for a server."""
    pace: Pace | None = None
    """How long the workers' steps last at least."""
    stop: Callable[[], bool] = lambda: False
    """Asked on all ranks: where it says True on one, all end behind the next update."""
    on_pass: Callable[[Passed], object] = lambda passed: None
    """Called on rank 0, when the model holds the parameters that are told of. True ends the training."""
    on_leave: Callable[[int, str], object] = lambda worker, why: None
    """Called on rank 0 when a worker is given up."""
    judge: Callable[[Report], int] = lambda report: 0
    """Called on rank 0 at the end, when the model holds the final parameters. All ranks' reports have what it says."""
    clip_update_norm: float | None = None
    """The norm to which the server clips the mean gradient of an update, as synchronous SGD does."""
    compress: Compress = None
    """A method of `hpcdl.compress` or its name, for the gradients that workers push. To keep a worker's residual for a
    later run or a checkpoint, pass an `UpdateCompression`."""
    wire_dtype: torch.dtype | None = None
    """torch.bfloat16 or torch.float16, for these gradients. Parameters are fetched as they are."""
    whole_parameters: bool = False
    """No parameter is cut between two servers, as LARS requires. It is implied by compression."""
    worker_state: Callable[[], dict[str, Any]] = dict
    """Returns what a worker adds to its compression's state when the first server collects them."""

    def check(self, ranks: int) -> None:
        """Raise ValueError if a field is out of range for this number of ranks."""
        if ranks == 1:
            raise ValueError("a server and its workers need at least 2 ranks, got 1: start with mpiexec -n 2")
        if not 1 <= self.servers < ranks:
            raise ValueError(f"servers must be from 1 to {ranks - 1}, so that a worker is left, got {self.servers}")
        for name in ("samples", "every", "n_fetch", "n_push", "timeout_s", "clip_norm", "clip_update_norm"):
            if (value := getattr(self, name)) is not None and not value > 0:
                raise ValueError(f"{name} must be positive, got {value}")
        if self.clip_update_norm and self.servers > 1:
            raise ValueError(f"clip_update_norm requires one server, which has the whole gradient, got {self.servers}")
