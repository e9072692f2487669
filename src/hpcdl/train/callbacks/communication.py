"""Observes how long a run communicates, and adds that to its last lines, with advice if it is long."""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace
from time import perf_counter
from typing import TYPE_CHECKING

import numpy as np

import hpcdl
from hpcdl.collectives import Link
from hpcdl.comm.waits import waiting
from hpcdl.diagnostics import spared
from hpcdl.diagnostics.exposure import Meter
from hpcdl.diagnostics.record import traffic
from hpcdl.train.callbacks.advice import (
    FACTOR,
    HIGH_WAIT_FRACTION,
    Observed,
    Step,
    Times,
    advice,
    overlap_line,
    summarise_times,
)
from hpcdl.train.callbacks.base import Callback
from hpcdl.train.config import PipelineConfig, SyncConfig
from hpcdl.train.config.modes import ServedConfig
from hpcdl.tuning.model import BUILT_IN

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.callbacks.base import RunState
    from hpcdl.train.progress import Result, StepResult

KEPT_STEPS = 4096
MIN_WAIT_S, MIN_WAIT_ON_ONE_NODE_S = 0.25, 3.0
"""A run that waits less in total gets no advice. On one node, waits are mostly those of ranks sharing cores."""
PROBE_BYTES = 256 << 10
"""A fifth of a second at 10 Mbit/s."""


class Communication(Callback):
    """Compares the ranks' last steps at the end of a run. `hpcdl.train.callbacks.advice` decides what to say."""

    def __init__(self) -> None:
        self._steps: deque[tuple[int, Step]] = deque(maxlen=KEPT_STEPS)
        """The times of the last results, each with the number of steps after it."""
        self._link: Link | None = None
        self._measured_steps = 0
        """The steps that `_mean_times` is the mean of."""

    def on_setup(self, run: RunState) -> None:
        """Record the topology. In modes where some ranks will be gone at the end, measure the link now."""
        from hpcdl.comm.channel import channel

        comm = run.strategy.start_comm
        self._nodes, self._spared_before = channel(comm).shape, spared.calls.copy()
        self._sent_before, self._saved_before = hpcdl.sent_bytes(), traffic.saved_bytes
        self._min_wait_s = MIN_WAIT_S if len(self._nodes.sizes) > 1 else MIN_WAIT_ON_ONE_NODE_S
        self._meter = Meter() if len(self._nodes.sizes) > 1 and not isinstance(run.config.mode, ServedConfig) else None
        if isinstance(run.config.mode, ServedConfig) or run.strategy.fails_alone:
            self._link = measure_link(comm)

    def on_step(self, run: RunState, result: StepResult) -> None:
        """Record this rank's times for the step; on a server, those of its workers."""
        sums = result.sums
        seconds = sums.get("worked_s", sums.get("seconds", 0.0))
        waited_s = sums.get("waited_s", 0.0)
        if not self._steps:  # times count from an entry on, and a server's first result stands for many updates
            self._steps.append((run.progress.previous_step, Step(0.0, 0.0)))
        waited_s = max(0.0, waited_s - sums.get("compressing_s", 0.0))
        hidden_s = 0.0
        if self._meter:
            exposed_s, hidden_s = self._meter.read(seconds)
            waited_s = exposed_s if _step_omits_waits(run) else waited_s
        self._steps.append((run.progress.step, Step(seconds, waited_s, hidden_s)))

    def on_end(self, run: RunState, result: Result) -> None:
        """Prepend the communication times and the advice to the summary (a collective call)."""
        result.lines[:0] = spared.summary(self._spared_before)
        if saved := traffic.saved_bytes - self._saved_before:
            sent = hpcdl.sent_bytes() - self._sent_before
            result.lines.insert(0, f"lossless coding saved {saved / 1e6:,.1f} of this rank's {sent / 1e6:,.1f} MB")
        if run.is_interrupted or not (times := self._mean_times(run)):
            return
        total_wait_s = times.waited_s * self._measured_steps
        if total_wait_s >= self._min_wait_s and times.waited_s > HIGH_WAIT_FRACTION * times.step_s:
            result.lines[:0] = self._advice(run, times)
        if self._meter and times.step_s:
            result.lines[:0] = [overlap_line(times)]

    def _advice(self, run: RunState, times: Times) -> list[str]:
        """Return the lines of advice, measuring the link first if that is not done (a collective call)."""
        shapes = [tuple(parameter.shape) for parameter in run.model.parameters() if parameter.requires_grad]
        if isinstance(run.config.mode, PipelineConfig):  # a rank has only its stage
            shapes = [(run.strategy.parameters, 1)]
        batch, samples = FACTOR * run.growth.first, run.task.train.length
        ratio = run.history[-1].get("ratio", 1.0) if run.history else 1.0
        larger_batch = batch if samples is None or FACTOR * batch <= samples else None
        if not math.isfinite(ratio) or not ratio:
            ratio = 1.0
        observed = Observed(run.config.options(), shapes, self._nodes, times, larger_batch=larger_batch, ratio=ratio)
        return advice(replace(observed, link=self._link or measure_link(run.comm)))

    def _mean_times(self, run: RunState) -> Times | None:
        """Return the mean times of the recent steps, the same on all ranks; None if there are too few."""
        mode = run.config.mode
        if isinstance(mode, ServedConfig):
            return self._mean_worker_times(run, mode)
        ranks = run.strategy.group.gather({step: tuple(times) for step, times in self._steps})
        steps = sorted(set.intersection(*map(set, ranks)))[2:]  # the first step also makes plans and connections
        if len(ranks) == 1 or not steps:
            return None
        times = summarise_times([[Step(*rank_times[step]) for step in steps] for rank_times in ranks])
        if isinstance(mode, PipelineConfig):  # its ranks wait for the pipeline to fill
            times = times._replace(exchange_s=None)
        self._measured_steps = len(steps)
        return times

    def _mean_worker_times(self, run: RunState, mode: ServedConfig) -> Times | None:
        """On the first server, return the mean times of a worker's step; None elsewhere or without any."""
        steps = [step for _, step in self._steps][1:]
        seconds = sum(step.seconds for step in steps)
        waited_s = sum(step.waited_s for step in steps)
        updates = self._steps[-1][0] - self._steps[0][0] if steps else 0
        if not (seconds and updates and run.is_main):
            return None
        # Backup workers and a bound on the staleness make workers wait for each other.
        is_unsynchronised = hasattr(mode, "staleness_bound") and mode.staleness_bound is None
        count = updates * (getattr(mode, "push_every", self._nodes.size - 1) or 1)  # of the workers' steps
        self._measured_steps = count
        return Times(seconds / count, waited_s / count, waited_s / count if is_unsynchronised else None)


def _step_omits_waits(run: RunState) -> bool:
    """Whether the exchange is inside the optimiser's step or the passes, and so timed by the flight recorder."""
    mode = run.config.mode
    return isinstance(mode, SyncConfig) and bool(mode.shard) and not hasattr(run.strategy.module, "reducer")


def measure_link(comm: MPI.Intracomm) -> Link:
    """Return the latency and bandwidth between the first two nodes, by a few messages (a collective call)."""
    from hpcdl.comm.channel import channel

    comm_channel = channel(comm)
    if len(comm_channel.nodes) == 1:
        return BUILT_IN.between
    wire = comm_channel.other("link")
    first, second = (node[0] for node in comm_channel.nodes[:2])
    seconds = []
    empty = np.empty(0, np.uint8)
    # The first long message uses up what a shaped link allows in a burst.
    for nbytes in (0, 0, 0, 0, PROBE_BYTES, PROBE_BYTES):
        data = np.zeros(nbytes, np.uint8)
        start_time = perf_counter()
        with waiting(wire, "Recv", collective=False):
            if wire.rank == first:
                wire.Send(data, second)
                wire.Recv(empty, second)
            elif wire.rank == second:
                wire.Recv(data, first)
                wire.Send(empty, first)
        seconds.append(perf_counter() - start_time)
    round_trip = min(seconds[:4])
    # A long message waits for the receiver (rendezvous), which takes a second round trip.
    transfer_s = max(seconds[-1] - 2 * round_trip, seconds[-1] / 10)
    link: Link = wire.bcast(BUILT_IN.between._replace(alpha=round_trip / 2, beta=transfer_s / PROBE_BYTES), first)
    return link
