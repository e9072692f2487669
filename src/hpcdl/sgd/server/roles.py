"""Asynchronous SGD with parameter servers, and synchronous SGD with backup workers: some ranks serve, others work."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
from mpi4py import MPI
from torch import nn

from hpcdl.sgd.server.first import First, Updates
from hpcdl.sgd.server.order import Order, asynchronous, with_backups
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
    """Train by Downpour SGD (Dean et al. 2012, section 4.1); all ranks call it, and end with the trained model.

    Workers push gradients, which the servers take as they come, by the `optimizer` that is made for their part: any of
    torch's that is element-wise. With one server and one worker it is plain SGD, bit by bit. `loss` is called by
    workers with their own step's number; `serving` are fields of `Serving`, of which `samples` must be there:
    `parameter_server(model, loss, optimizer, samples=5_000, servers=2)`.

    What is done about stale gradients, besides `rate` and `compensate`: `softsync` (n: an update takes the mean of
    floor(workers / n) gradients), `bound` (a worker more than that many clocks ahead of the slowest waits) and `warm`
    (that many first gradients come from one worker); see `Asynchronous`.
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
    """Train by synchronous SGD, `backups` late gradients being dropped in each step; all ranks call it.

    Chen et al. 2016, "Revisiting distributed synchronous SGD", arXiv 1604.00981, section 3. Rank 0 keeps the parameters
    and makes the steps, all others work. Of N + b workers the first N gradients of a step are added up and divided by
    N; a later one carries an old step's number, and is dropped and counted (`Report.late`). They are added in the order
    of their ranks, so with b = 0 a run has the same bits each time, and they are those of synchronous SGD on the
    workers' batches up to how that rounds its sum.

    `loss` is called by workers with the number of the step, the same on all who compute for it; a late worker leaves
    steps out. `serving` are fields of `Serving`, but for the number of servers, `n_fetch` and `n_push`.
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
    """Serve or work to the end, and return this rank's report. `Session` describes `order`."""
    comm = MPI.COMM_WORLD if comm is None else comm
    session = Session(model, optimizer, comm, order, serving)
    if comm.rank:
        return session.follow(backward_of(loss))[0]
    first = session.first
    _run_first_server(first, serving)
    report = first.report()
    first.gather()
    status = serving.judge(report)
    return report._replace(status=status, absent=session.end(status))


def _run_first_server(first: First, serving: Serving) -> None:
    """Serve until the samples have counted or no worker is left, and call `on_pass` whenever it is due."""
    every = serving.every or serving.samples
    number, seen, updates, sums = serving.seen // every, serving.seen, 0, Updates()

    def is_due(extra_samples: int = 0) -> bool:
        return seen + extra_samples >= min((number + 1) * every, serving.samples)

    def serve() -> None:
        first.serve_ahead(lambda new: is_due(new.samples))

    def report_progress(*, stops: bool = False) -> None:
        nonlocal number, sums
        first.gather()
        number += 1
        loss = sums.loss / sums.weight if sums.weight else math.nan
        waited = sums.waited_s / sums.worked_s if sums.worked_s else 0.0
        fields = number, sums.samples, loss, sums.seconds, waited, updates, first.shard.lr, sums.late
        sums = Updates()
        first.stopping |= bool(serving.on_pass(Passed(*fields, stops, serve)))

    while not first.stopping and (new := first.advance()):
        seen, updates, sums = seen + new.samples, updates + new.count, sums + new
        while not first.stopping and is_due():
            first.stopping = seen >= serving.samples
            report_progress()
        if not first.stopping and (first.stop_requested or serving.stop()):
            first.stopping = True
            report_progress(stops=True)
    if sums.samples:
        report_progress()
