"""Where the times of hpcdl simulate come from: the cost model, the clock, or SimGrid."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TypeAlias

from hpcdl.cli.arguments import named
from hpcdl.collectives import CALM, Trouble, clock, predicted, proved, radix_schedule, schedule
from hpcdl.collectives.timing.topology import SWITCH
from hpcdl.simulate import simgrid
from hpcdl.tuning.model import Links, Shape, candidates, inside, predict

Timer: TypeAlias = Callable[[str], Callable[[int], float]]
"""timer(algorithm)(nbytes) is the seconds of an all-reduce."""


class NotSimulated(Exception):
    """One algorithm has no time; the others are still shown."""


def by_model(shape: Shape, kind: str, links: Links, trouble: Trouble) -> Timer:
    """Return the cost model as a timer. The clock takes over with trouble, and for what `auto` does not consider."""

    def timer(name: str) -> Callable[[int], float]:
        if trouble == CALM and name in candidates("allreduce", shape, kind):
            return lambda nbytes: predict(name, "allreduce", nbytes, shape, kind, links)
        if name in ("shared", "radix"):
            raise NotSimulated("it has no messages" if name == "shared" else "the clock cannot play it")
        node_link = inside(name, shape, kind, links)
        simulation = clock(named(name), shape.sizes, trouble)
        if trouble == CALM and links.topology:  # the clock has checked the schedule and its size
            return lambda nbytes: predicted(named(name), nbytes, shape.sizes, node_link, links.between, links.topology)
        return lambda nbytes: simulation.time(nbytes, node_link, links.between)

    return timer


def in_simgrid(shape: Shape, kind: str, links: Links, trouble: Trouble) -> Timer:
    """Return SimGrid as a timer. Raises ValueError if it is missing, or cannot simulate this cluster."""
    cluster = simgrid.Cluster(shape.sizes, links.topology or SWITCH, links.inside, links.between)
    late = dict(trouble.late)
    simgrid.check_installed()
    simgrid.platform(cluster)

    def timer(name: str) -> Callable[[int], float]:
        if name == "shared":
            raise NotSimulated("it has no messages")

        def seconds(nbytes: int) -> float:
            if name == "native":
                replay = simgrid.native_replay(nbytes, cluster, late)
            else:
                n = -(-nbytes // simgrid.ITEMSIZE)
                build = radix_schedule if name == "radix" else partial(schedule, named(name))
                full_schedule = build(shape.size, n, nodes=shape.sizes)
                if full_schedule.algorithm.own:
                    proved(full_schedule.algorithm, full_schedule.size, full_schedule.collective)
                replay = simgrid.replay_of(
                    full_schedule, cluster._replace(inside=inside(name, shape, kind, links)), late
                )
            try:
                return simgrid.seconds(replay)
            except simgrid.SimGridError as error:
                hint = "SimGrid's copy of Open MPI aborts on some numbers of ranks: " if name == "native" else ""
                raise NotSimulated(f"{hint}{error}") from error

        return seconds

    return timer
