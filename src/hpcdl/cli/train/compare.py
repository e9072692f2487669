"""--compare: how much faster all ranks take a step than one rank alone."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from time import perf_counter, sleep
from typing import TYPE_CHECKING, Any

from mpi4py import MPI

from hpcdl.cli.agreed import rest
from hpcdl.comm.waits import watched
from hpcdl.errors import RankFailedError
from hpcdl.logs import logger
from hpcdl.torch.exact import ExactGradients
from hpcdl.torch.learner import Learner

if TYPE_CHECKING:
    from hpcdl.train.data import GlobalBatch
    from hpcdl.train.loop import Run

DURATION_S, TURN = 1.0, 3
"""How long it measures, and the steps of a turn."""


def compare(run: Run, remark: str = "") -> bool:
    """Measure and print the speed-up (a collective call). It trains the model further, so save that first.

    Return False, and print nothing, if a rank has failed meanwhile. `remark` follows the number of ranks.
    """
    batches = run.strategy.make_batches()
    ranks = run.strategy.ranks
    try:
        batch = next(iter(batches))
        together_s, alone_s = _time_steps(run, batch)
    finally:
        batches.close()
    if run.strategy.ranks != ranks:
        return False
    if run.is_main:
        last = run.history[-1] if run.history else {}
        accuracy = f"test accuracy {last['accuracy']:.1%}; " if "accuracy" in last else ""
        print(
            f"{accuracy}{ranks} ranks{remark} trained {alone_s / together_s:.1f} times as fast as one alone: "
            f"{batch.samples / together_s:.0f} samples/s, not {batch.samples / alone_s:.0f}",
            flush=True,
        )
    return True


def compare_survivors(run: Run) -> None:
    """Compare the ranks that are left after a run with --survive, and again if one of them fails meanwhile."""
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
    """Return the seconds of a step of all ranks, and on rank 0 those of a step that it takes alone on the same batch.

    They take turns, and the fastest step of each counts, as other load on the machine only slows them.
    """
    strategy = run.strategy
    group = run.strategy.group
    run.learner.scheduler = None  # which has reached its end
    strategy.training_mode()
    step_alone = _step_alone(run, batch)

    def timed(step: Callable[[], object]) -> float:
        run.device.synchronize()
        began = perf_counter()
        step()
        run.device.synchronize()  # a step is over when its kernels are
        return perf_counter() - began

    together = list[float]()
    alone = list[float]()
    end = perf_counter() + DURATION_S
    while True:
        continues, turn_s = group.gather((len(alone) <= TURN or perf_counter() < end, sum(alone[-TURN:])))[0]
        if not continues:
            return min(together), min(alone)
        together += [timed(lambda: strategy.step(batch)) for _ in range(TURN)]
        alone += [timed(step_alone if group.rank == 0 else lambda: None) for _ in range(TURN)]
        if not strategy.fails_alone:
            rest(run.comm)
        elif group.rank:  # survivors wait without sleeping, perhaps on rank 0's core
            sleep(turn_s)


def _step_alone(run: Run, batch: GlobalBatch) -> Callable[[], None]:
    """Return a function that steps a copy of the model on the whole batch, in the same micro-batches if any."""
    strategy = run.strategy
    model = deepcopy(run.model)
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

    iterate = ExactGradients(model, MPI.COMM_SELF).parts if strategy.batches.loading.on_demand else iter

    def step() -> None:
        learner.optimizer.zero_grad()
        learner.update(sum(learner.backward(data, 1 / len(parts)) for data in iterate(parts)))

    return step
