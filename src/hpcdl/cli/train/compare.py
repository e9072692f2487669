"""hpcdl train --compare: measure how much faster a training step is on all ranks than on one."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from time import perf_counter, sleep
from typing import TYPE_CHECKING, Any

from mpi4py import MPI

from hpcdl.cli.collective_errors import rest
from hpcdl.comm.waits import watched
from hpcdl.errors import RankFailedError
from hpcdl.torch.exact import ExactGradients
from hpcdl.torch.learner import Learner
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from hpcdl.train.data import GlobalBatch
    from hpcdl.train.loop import Run

DURATION_S, TURN = 1.0, 3
"""The minimum duration of the measurement, and how many steps of one kind run before the other kind."""


def compare(run: Run, ranks_note: str = "") -> bool:
    """Measure the speed-up of a step on all ranks over a step on one rank, and print it (a collective call).

    This trains the model further, so save it first. Return False, and print nothing, if a rank failed during the
    measurement. `ranks_note` is printed after the number of ranks.
    """
    batches = run.strategy.make_batches()
    ranks = run.strategy.ranks
    try:
        batch = next(iter(batches))
        all_ranks_s, one_rank_s = _time_steps(run, batch)
    finally:
        batches.close()
    if run.strategy.ranks != ranks:
        return False
    if run.is_main:
        last = run.history[-1] if run.history else {}
        accuracy = f"test accuracy {last['accuracy']:.1%}; " if "accuracy" in last else ""
        print(
            f"{accuracy}{ranks} ranks{ranks_note} trained {one_rank_s / all_ranks_s:.1f} times as fast as one alone: "
            f"{batch.samples / all_ranks_s:.0f} samples/s, not {batch.samples / one_rank_s:.0f}",
            flush=True,
        )
    return True


def compare_survivors(run: Run) -> None:
    """After a fault-tolerant run, print how much faster the surviving ranks train than one rank alone (--compare).

    If a rank fails during the measurement, `compare` returns False, and it is repeated on the remaining ranks.
    """
    strategy: Any = run.strategy
    run.callbacks = []  # the run is over, and its log closed
    try:
        while strategy.ranks > 1:
            lost = len(strategy.survivors.lost)
            if compare(run, f" (after {lost} failed)" if lost else ""):
                return
    except RankFailedError as error:  # the model is complete all the same
        logger.warning("--compare: %s", error)
    else:
        if strategy.survivors.lost:
            logger.warning("--compare: only one rank is left, so there is nothing to compare")


def _time_steps(run: Run, batch: GlobalBatch) -> tuple[float, float]:
    """Return the seconds of a step on all ranks, and of a step on the same batch by rank 0 alone.

    The second value is only meaningful on rank 0. The two kinds alternate in blocks of TURN steps, and the minimum of
    each is returned, since other load on the machine can only slow them down.
    """
    strategy = run.strategy
    group = run.strategy.group
    run.learner.scheduler = None  # the schedule has ended, and must not be stepped further
    strategy.training_mode()
    step_alone = _step_alone(run, batch)

    def timed(step: Callable[[], object]) -> float:
        """Return the wall time of `step`, including the GPU work that it launches."""
        run.device.synchronize()
        began = perf_counter()
        step()
        run.device.synchronize()  # a step includes its GPU kernels
        return perf_counter() - began

    together = list[float]()
    alone = list[float]()
    end = perf_counter() + DURATION_S
    while True:
        # Rank 0 decides whether to continue, and reports how long its last solo steps took.
        continues, turn_s = group.gather((len(alone) <= TURN or perf_counter() < end, sum(alone[-TURN:])))[0]
        if not continues:
            return min(together), min(alone)
        together += [timed(lambda: strategy.step(batch)) for _ in range(TURN)]
        alone += [timed(step_alone if group.rank == 0 else lambda: None) for _ in range(TURN)]
        # The other ranks sleep while rank 0 steps alone, normally in `rest`, a barrier that does not spin. In a
        # fault-tolerant mode (`fails_alone`), they instead sleep for as long as its last solo steps took.
        if not strategy.fails_alone:
            rest(run.comm)
        elif group.rank:  # fault-tolerant waits spin, which could slow rank 0 on a shared core
            sleep(turn_s)


def _step_alone(run: Run, batch: GlobalBatch) -> Callable[[], None]:
    """Return a function that trains a copy of the model for one step on the whole global batch, on this rank.

    It uses the same micro-batches as the distributed step, if any. All ranks must call this, since the data may have to
    be gathered.
    """
    strategy = run.strategy
    model = deepcopy(run.model)
    # Collect the whole global batch on this rank: in one piece by its sample indices, or else as micro-batches.
    parts: list[Any]
    if batch.indices is not None and not strategy.micro_batch:
        parts = [run.task.train(batch.indices)]
    elif strategy.batches.loading.on_demand:  # any rank can load any micro-batch
        parts = [batch.micro_batch(number).data for number in range(len(batch.sizes))]
    else:
        parts = [
            data for each in watched(run.comm).allgather([micro.data for micro in batch.micro_batches]) for data in each
        ]
    learner = Learner(
        model,
        strategy.make_optimizer(model),
        lambda model, data: strategy.loss.mean(model, data)[0],
        precision=run.config.precision,
    )

    # `on_demand` means --same-result, which sums gradients in fixed point. To be fair, the single rank does so too.
    iterate = ExactGradients(model, MPI.COMM_SELF).parts if strategy.batches.loading.on_demand else iter

    def step() -> None:
        """Accumulate the gradients of all parts of the batch, and update the model's copy."""
        learner.optimizer.zero_grad()
        learner.update(sum(learner.backward(data, 1 / len(parts)) for data in iterate(parts)))

    return step
