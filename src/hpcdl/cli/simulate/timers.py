"""The sources of hpcdl simulate's predictions: the cost model, the built-in simulator (`clock`), and SimGrid."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from hpcdl.cli.arguments import load_algorithm
from hpcdl.collectives import CALM, Trouble, clock, find, predicted, radix_schedule, schedule
from hpcdl.collectives.algorithms.by_node import numbered
from hpcdl.collectives.catalogue import UNSCHEDULED, resolve
from hpcdl.collectives.custom_proof import prove_if_small
from hpcdl.collectives.timing.topology import SWITCH
from hpcdl.simulate import simgrid
from hpcdl.tuning.model import Links, Shape, candidates, intra_node_link, predict

type Timer = Callable[[str], Callable[[int], float]]
"""timer(algorithm)(nbytes) returns the predicted seconds of an all-reduce."""


class NotSimulated(Exception):
    """One algorithm cannot be simulated. The report shows the reason, and still has the other algorithms."""


class CannotServe(Exception):
    """A built-in algorithm does not support a cluster's number of ranks or nodes, so it is left out there."""


def check_serves(name: str, sizes: tuple[int, ...]) -> None:
    """Raise CannotServe if the algorithm cannot run on nodes of these sizes, and ValueError for an unknown name."""
    if name in UNSCHEDULED or callable(load_algorithm(name)):
        return
    resolve(name)
    try:
        find(name, sum(sizes), nodes=numbered(sizes))
    except ValueError as error:
        raise CannotServe(str(error)) from error


def by_model(shape: Shape, kind: str, links: Links, perturbation: Trouble, name: str) -> Callable[[int], float]:
    """Return a function from bytes to the predicted seconds of the all-reduce algorithm `name`, or raise NotSimulated.

    It uses the cost formulas by which algorithm="auto" chooses, if they cover the algorithm and there are no stragglers
    or slow links (`perturbation` is CALM). Otherwise it simulates the messages. `shape` has the ranks on each node,
    `kind` is the arrays' kind of memory, and `links` has the latencies and bandwidths.
    """
    if perturbation == CALM and name in candidates("allreduce", shape, kind):
        return lambda nbytes: predict(name, "allreduce", nbytes, shape, kind, links)
    # The message simulator, `clock`, supports neither the shared-memory algorithm nor radix, that for short arrays.
    if name in ("shared", "radix"):
        raise NotSimulated("it has no messages" if name == "shared" else "the clock cannot play it")
    # The latency and bandwidth inside a node, which are those of shared memory if this algorithm can use it.
    node_link = intra_node_link(name, shape, kind, links)
    # The simulator knows nothing of switches, so with a network topology the estimate comes from `predicted`.
    simulation = clock(load_algorithm(name), shape.sizes, perturbation)

    def seconds(nbytes: int) -> float:
        played = simulation.for_size(nbytes)  # refuses a schedule that is wrong or too large
        if perturbation == CALM and links.topology:
            return predicted(load_algorithm(name), nbytes, shape.sizes, node_link, links.between, links.topology)
        return played.time(nbytes, node_link, links.between)

    return seconds


def in_simgrid(shape: Shape, kind: str, links: Links, perturbation: Trouble) -> Timer:
    """Return a Timer that replays each algorithm's messages in SimGrid.

    Raise ValueError if SimGrid is not installed or cannot model this cluster. A Timer maps an algorithm's name to a
    function from bytes to seconds. Of the disturbances in `perturbation`, only the ranks that start late are simulated.
    """
    cluster = simgrid.Cluster(shape.sizes, links.topology or SWITCH, links.inside, links.between)
    late = dict(perturbation.late)
    simgrid.check_installed()
    # Build the platform once now, only to reject an unsupported cluster early.
    simgrid.platform(cluster)

    def seconds(name: str, nbytes: int) -> float:
        """Simulate one all-reduce of `nbytes` by the algorithm `name` in SimGrid, and return its time.

        "native" is SimGrid's copy of Open MPI's all-reduce. Any other algorithm is replayed from its schedule.
        Raise NotSimulated if it has none, or if SimGrid fails.
        """
        if name == "shared":
            raise NotSimulated("it has no messages")
        if name == "native":
            replay = simgrid.native_replay(nbytes, cluster, late)
        else:
            n = -(-nbytes // simgrid.ITEMSIZE)
            build = radix_schedule if name == "radix" else partial(schedule, load_algorithm(name))
            full_schedule = build(shape.size, n, nodes=shape.sizes)
            prove_if_small(full_schedule)
            replay = simgrid.replay_of(
                full_schedule, cluster._replace(intra_node=intra_node_link(name, shape, kind, links)), late
            )
        try:
            return simgrid.seconds(replay)
        except simgrid.SimGridError as error:
            hint = "SimGrid's copy of Open MPI aborts on some numbers of ranks: " if name == "native" else ""
            raise NotSimulated(f"{hint}{error}") from error

    return lambda name: partial(seconds, name)
