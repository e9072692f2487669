"""Entry points for training with parameter servers: asynchronous SGD, and synchronous SGD with backup workers."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from mpi4py import MPI
from torch import nn

from hpcdl.sgd.server.first import First, Updates
from hpcdl.sgd.server.scheduling import Order, asynchronous, with_backups
from hpcdl.sgd.server.serving import Passed, Report, Serving
from hpcdl.sgd.server.session import Session
from hpcdl.sgd.server.worker import Loss, backward_of


def parameter_server(
    model: nn.Module,
    loss: Loss,
    optimizer: Callable[[nn.Module], torch.optim.Optimizer],
    comm: MPI.Intracomm | None = None,
    *,
    bound: float = math.inf,
    softsync: int | None = None,
    warm: int = 0,
    **serving: Any,
) -> Report:
    """Train `model` by Downpour SGD (Dean et al. 2012, section 4.1), and return this rank's report.

    All ranks must call it, and all end with the trained model. Workers push gradients, and each server applies them as
    they arrive. `optimizer` creates the optimiser of a server's shard, which can be any element-wise torch optimiser.
    With one server and one worker the result equals plain SGD bit for bit.

    Each worker calls `loss` with its step number. `serving` holds fields of `Serving`, of which `samples` is required:
    `parameter_server(model, loss, optimizer, samples=5_000, servers=2)`.

    Besides `rate` and `compensate`, three options limit the effect of stale gradients (see `Asynchronous`):

    - `softsync=n`: each update uses the mean of floor(workers / n) gradients.
    - `bound`: a worker more than this many fetches ahead of the slowest one waits.
    - `warm`: this many initial gradients come from a single worker.
    """
    return play(model, loss, optimizer, comm, asynchronous(bound, softsync, warm), Serving(**serving))


def backup_workers(
    model: nn.Module,
    loss: Loss,
    optimizer: Callable[[nn.Module], torch.optim.Optimizer],
    comm: MPI.Intracomm | None = None,
    *,
    backups: int = 1,
    **serving: Any,
) -> Report:
    """Train `model` by synchronous SGD that drops the `backups` slowest gradients of each step.

    All ranks must call it, and each returns its report. See Chen et al. 2016, "Revisiting distributed synchronous SGD",
    arXiv 1604.00981, section 3. Rank 0 holds and updates the parameters, and all other ranks are workers. With N + b
    workers, each step averages the first N gradients; later ones are dropped and counted in `Report.late`. Gradients
    are summed in rank order, so with b = 0 a run is reproducible bit for bit. It then equals synchronous SGD on the
    workers' batches, up to the rounding of the sum.

    Workers call `loss` with the global step number, so a slow worker skips steps. `serving` holds fields of `Serving`,
    except `servers`, `n_fetch`, `n_push` and `by_version`.
    """
    options = Serving(servers=1, n_fetch=1, n_push=1, by_version=True, **serving)
    return play(model, loss, optimizer, comm, with_backups(backups), options)


def play(
    model: nn.Module,
    loss: Loss,
    optimizer: Callable[[nn.Module], torch.optim.Optimizer],
    comm: MPI.Intracomm | None,
    order: Callable[[range, bool], Order],
    serving: Serving,
) -> Report:
    """Run this rank's role until training ends, and return its report.

    Rank 0 is the first server, which reports progress and ends the run. Every other rank is a secondary server or a
    worker. `order` creates a server's scheduling policy, given the workers and whether it is the first server.
    """
    comm = MPI.COMM_WORLD if comm is None else comm
    session = Session(model, optimizer, comm, order, serving)
    if comm.rank:
        return session.follow(backward_of(loss))[0]  # compute gradients or serve, until rank 0 ends the run
    first = session.first
    _run_first_server(first, serving)
    report = first.report()
    first.gather()  # collect all servers' shards into the model, for the user's `judge`
    status = serving.judge(report)
    return report._replace(status=status, absent=session.end(status))  # `end` returns the unresponsive workers


def _run_first_server(first: First, serving: Serving) -> None:
    """Run rank 0's server until the sample target is reached, a stop is requested, or no worker is left.

    Call `serving.on_pass` every `serving.every` samples, and at the end for any samples not yet reported.
    """
    every = serving.every or serving.samples
    report_number = serving.seen // every  # of the last progress report
    seen = serving.seen
    updates = 0
    sums = Updates()  # since the last progress report

    def is_due(extra_samples: int = 0) -> bool:
        """Return whether the next progress report is due, counting `extra_samples` on top of those seen."""
        return seen + extra_samples >= min((report_number + 1) * every, serving.samples)

    def serve() -> None:
        """Serve the workers from within `on_pass`, but not beyond the point at which the next report is due."""
        first.serve_ahead(lambda latest: is_due(latest.samples))

    def report_progress(*, stops: bool = False) -> None:
        """Gather the parameters into the model, and call `on_pass` with the statistics since the last report.

        Stop the run if it returns True. `stops` marks the final report after a stop request.
        """
        nonlocal report_number, sums
        first.gather()
        report_number += 1
        loss = sums.loss / sums.weight if sums.weight else math.nan
        waited = sums.waited_s / sums.worked_s if sums.worked_s else 0.0
        lr = first.shard.lr
        progress = Passed(report_number, sums.samples, loss, sums.seconds, waited, updates, lr, sums.late, stops, serve)
        sums = Updates()
        first.stopping |= bool(serving.on_pass(progress))

    # `advance` serves the workers, and returns the statistics of the updates made since its last call.
    while not first.stopping and (latest := first.advance()):
        seen += latest.samples
        updates += latest.count
        sums += latest
        while not first.stopping and is_due():
            first.stopping = seen >= serving.samples
            report_progress()
        if not first.stopping and (first.stop_requested or serving.stop()):
            first.stopping = True
            report_progress(stops=True)
    if sums.samples:
        report_progress()
