"""hpcdl simulate --model and --headline: predict training steps on many GPUs, and compare with published runs."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Iterator
from functools import cache
from pathlib import Path

from hpcdl.cli import cluster
from hpcdl.cli.arguments import count, list_of, load_algorithm, parse_bytes, rate
from hpcdl.cli.collective_errors import Refused
from hpcdl.cli.simulate.timers import CannotServe, check_serves
from hpcdl.collectives import Link, ScheduleError, TooManyMessages, Topology, clock, predicted
from hpcdl.simulate.architectures import MODELS
from hpcdl.simulate.headline import RUNS, SPEEDS, predict
from hpcdl.simulate.layers import Model, read
from hpcdl.simulate.training import DEFAULT_FUSION, Fusion, quickest, train_step
from hpcdl.tuning.units import columns, show_bytes, show_seconds

GPUS, BATCH = 2048, 32
MOST_BATCH, SLOWEST, FASTEST = 10**12, 1e-12, 1e18

HEADLINE = """
Assumed values are from memory. If a device's speed is assumed, the minutes and images/s only test that guess.
Each prediction uses hpcdl's fastest all-reduce, which may differ from the published run's. It ignores input, optimiser
and stragglers, and assumes that communication does not slow computation: it shows what the assumed links allow."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of hpcdl simulate that describe a training run to the parser."""
    about = "links default to 5us and 10GB/s, and sums to 20GB/s; inside a node, links default to those between nodes"
    option = parser.add_argument_group("training", about).add_argument
    option("--model", metavar="NAME|FILE", help=f"{', '.join(MODELS)}, or a CSV or JSON file of layers")
    option(
        "--gpus", type=list_of(count), metavar="N,N", help=f"the numbers of GPUs, instead of --nodes (default: {GPUS})"
    )
    option("--gpus-per-node", type=count, metavar="N", help="the GPUs that share a node's network link (default: 1)")
    option("--batch", type=count, metavar="N", help=f"the samples per GPU in each step (default: {BATCH})")
    option("--speed", type=rate, metavar="N", help="one GPU's samples per second (default: a P100's, if published)")
    option("--bucket", type=parse_bytes, metavar="SIZE", help="the maximum size of a gradient bucket (default: 25MiB)")
    option(
        "--first-bucket", type=parse_bytes, metavar="SIZE", help="the maximum size of the first bucket (default: 1MiB)"
    )
    option("--bits", type=int, choices=(16, 32), help="the bits per gradient element in messages (default: 32)")
    option("--headline", action="store_true", default=None, help="compare published runs with their predictions")


def scaling(arguments: argparse.Namespace) -> Iterator[str]:
    """Yield the report of --model: the assumptions, then the predicted step time and efficiency of each cluster."""
    clusters = clusters_of(arguments)
    intra_node, inter_node = cluster.gpu_links(arguments)
    cluster.check_topology(arguments.topology, clusters)
    model = find_model(arguments.model)
    speed, source = speed_of(arguments)
    batch = arguments.batch or BATCH
    if batch > MOST_BATCH:
        raise Refused(f"--batch must be at most {MOST_BATCH:g}, got {batch}")
    # The bytes per gradient element and the two bucket sizes, where given, override the defaults.
    fusion_options = arguments.bits and arguments.bits // 8, arguments.bucket, arguments.first_bucket
    fusion = Fusion(
        *(default if value is None else value for value, default in zip(fusion_options, DEFAULT_FUSION, strict=True))
    )
    rows = [("GPUs", "step", "efficiency", "samples/s", "all-reduces", "not hidden", "algorithm")]
    notes: list[str] = []
    for sizes in clusters:
        gpus = sum(sizes)
        left_out: dict[str, str] = {}
        links = intra_node, inter_node
        allreduce = allreduce_on(sizes, links, arguments.algorithms, arguments.topology, fusion.itemsize, left_out)
        try:
            step = train_step(model, batch, speed, lambda nbytes: allreduce(nbytes)[0], fusion)  # noqa: B023
        except CannotServe:
            continue
        finally:
            notes += [f"{name} is left out on {gpus} GPUs: {reason}" for name, reason in left_out.items()]
        # The time of all all-reduces, and the part that computation does not hide: the step minus that of a lone GPU.
        times = map(show_seconds, (step.communication, step.step - step.compute))
        algorithms = ",".join(dict.fromkeys(allreduce(bucket.nbytes)[1] for bucket in step.reductions))
        rates = f"{step.efficiency:.1%}", f"{gpus * batch / step.step:,.0f}"
        rows.append((str(gpus), show_seconds(step.step), *rates, *times, algorithms))  # type: ignore[arg-type]
    if len(rows) == 1:
        raise Refused("; ".join(notes))
    yield f"{model.name}: {model.parameters:,} parameters, {model.work / 1e9:.2f} G multiply-adds forward"
    yield f"One GPU alone: {speed:g} samples/s ({source}), {show_seconds(step.compute)} for a batch of {batch}"
    yield f"{cluster.show_links(intra_node, inter_node)}; sums at {cluster.show_rate(intra_node.gamma)}"
    if arguments.topology:
        yield f"The topology is {arguments.topology}"
    caps = f"up to {show_bytes(fusion.cap_bytes)}, the first up to {show_bytes(fusion.first_bytes)}"
    yield f"{len(step.reductions)} buckets of {caps}\n"
    yield from columns(rows, left=0)
    yield from notes


def clusters_of(arguments: argparse.Namespace) -> list[tuple[int, ...]]:
    """Return the number of GPUs on each node of each cluster, from --nodes, or from --gpus and --gpus-per-node."""
    if not arguments.nodes:
        return cluster.filled(arguments.gpus or [GPUS], arguments.gpus_per_node or 1)
    if arguments.gpus or arguments.gpus_per_node:
        raise Refused("--nodes and --ranks already say how many GPUs there are: leave out --gpus and --gpus-per-node")
    return [shape.sizes for shape in cluster.shapes(arguments.nodes)]


def find_model(name: str) -> Model:
    """Return the built-in model of this name, or read a model's layers from a CSV or JSON file."""
    if name in MODELS:
        return MODELS[name]()
    if not Path(name).suffix and not Path(name).exists():
        raise Refused(f"--model {name}: there are {', '.join(MODELS)}; or name a CSV or JSON file of layers")
    return read(name)


def speed_of(arguments: argparse.Namespace) -> tuple[float, str]:
    """Return one GPU's samples per second, from --speed or a published figure for the model, and its source."""
    if arguments.speed:
        if not SLOWEST <= arguments.speed <= FASTEST:
            raise Refused(f"--speed must be from {SLOWEST:g} to {FASTEST:g}, got {arguments.speed:g}")
        return arguments.speed, "--speed"
    if arguments.model not in SPEEDS:
        known = f"published figures exist for {', '.join(SPEEDS)}"
        raise Refused(f"--model {arguments.model} needs --speed, the samples a second of one GPU alone: {known}")
    speed, source = SPEEDS[arguments.model]
    return speed, f"P100, {source}"


def allreduce_on(
    sizes: tuple[int, ...],
    links: tuple[Link, Link],
    names: list[str],
    topology: Topology | None,
    itemsize: int,
    left_out: dict[str, str],
) -> Callable[[int], tuple[float, str]]:
    """Return a function that maps a size in bytes to the seconds and name of the fastest all-reduce.

    The cluster has `sizes` ranks on its nodes, and `links` inside and between them. The candidates are `names`, or the
    built-in algorithms if that is empty. One that cannot serve gets its reason in `left_out`, and is not tried again.
    The function raises CannotServe if none is left.
    """

    def seconds(name: str, nbytes: int) -> float:
        """Predict one algorithm's time for `nbytes`. A user's function is simulated, unless there is a topology."""
        check_serves(name, sizes)
        algorithm = load_algorithm(name)
        if callable(algorithm):
            played = clock(algorithm, sizes, itemsize=itemsize).for_size(nbytes)  # refuses what is wrong or too large
            if topology is None:
                return played.time(nbytes, *links)
        return predicted(algorithm, nbytes, sizes, *links, topology, itemsize=itemsize)

    @cache
    def best(nbytes: int) -> tuple[float, str]:
        """Return the predicted seconds and the name of the fastest candidate algorithm for `nbytes`."""
        if not names:
            return quickest(nbytes, sizes, *links, topology)
        times = []
        for name in (name for name in names if name not in left_out):
            try:
                times.append((seconds(name, nbytes), name))
            except (CannotServe, ScheduleError, TooManyMessages) as error:
                left_out[name] = str(error)
        if not times:
            raise CannotServe
        return min(times)

    return best


def headline() -> Iterator[str]:
    """Yield the lines of hpcdl simulate --headline, which tests the model of training time against the literature.

    RUNS lists well-known multi-GPU ImageNet trainings from papers and benchmarks. Each gets a row with its published
    and predicted figures, followed by its source and by the values that had to be assumed.
    """
    rows = [("published / predicted", "model", "devices", "minutes", "images/s", "efficiency")]
    notes = [""]
    for run in RUNS:
        figures = zip((run.minutes, run.images, run.efficiency), predict(run), (".3g", ",.0f", ".1%"), strict=True)
        # A figure that was not published leaves its cell empty.
        minutes, images, efficiency = (
            f"{published:{form}} / {prediction:{form}}" * bool(published) for published, prediction, form in figures
        )
        rows.append((run.who, run.model, f"{run.devices} {run.device}", minutes, images, efficiency))
        # Scaling efficiency is relative to a baseline of `run.against` devices.
        against = f"; efficiency is against {run.against}" if run.against > 1 else ""
        speed, speed_source = run.single_device_speed
        notes.append(
            f"\n    {run.source}; {run.batch} images on each{against}"
            f"\n    alone {speed:g} images/s ({speed_source}); assumed: {run.assumed}"
        )
    yield from map(str.__add__, columns(rows), notes)
    yield HEADLINE  # a closing note on the limits of the predictions
