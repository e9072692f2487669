"""Advice for a run that spends much of its time communicating, as pure functions of its measured times."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from math import prod
from typing import Any, NamedTuple

from hpcdl.collectives import Link
from hpcdl.sgd.diloco.defaults import fragments_and_delay
from hpcdl.train.config.compression import COMPRESSIONS
from hpcdl.train.config.fields import ConfigError, flag
from hpcdl.train.config.flat import from_options
from hpcdl.train.config.modes import MODES, ServedConfig
from hpcdl.tuning.choice import choose_for
from hpcdl.tuning.model import BUILT_IN, Shape, predict, serves
from hpcdl.tuning.units import show_seconds

HIGH_WAIT_FRACTION = 1 / 3
MIN_GAIN, MAX_OPTIONS, FACTOR = 1.15, 6, 4
"""An option is named if it is expected to gain this much; intervals and batches are tried FACTOR times as large."""
ROUNDING_S = 1e-9
"""To round one parameter to 16 bits."""


class Step(NamedTuple):
    """One rank's time in a step, how much of it the rank waited for messages, and how long they overlapped."""

    seconds: float
    waited_s: float
    hidden_s: float = 0.0


class Times(NamedTuple):
    """The mean seconds of a step, and of waiting in it."""

    step_s: float
    waited_s: float
    exchange_s: float | None
    """The part of the waiting that is not for slower ranks; None if only the cost model can estimate it."""
    slowest: int | None = None
    """The rank that clearly computes longest, if one does."""
    hidden_s: float = 0.0
    """For how long messages were in flight while the ranks computed."""


@dataclass(frozen=True)
class Observed:
    """The options, model, topology and times of a run, on which its communication depends."""

    options: Mapping[str, Any]
    """As `TrainConfig.options` returns them."""
    parameters: Sequence[Sequence[int]]
    """The shapes of the trainable parameters."""
    nodes: Shape
    times: Times
    link: Link = BUILT_IN.between
    """Between two nodes."""
    larger_batch: int | None = None
    """A batch FACTOR times as large, if the data has room for it."""
    ratio: float = 1.0
    """How many times fewer bytes the compression in use sends."""


def summarise_times(ranks: Sequence[Sequence[Step]]) -> Times:
    """Summarise the same steps of all ranks. The last rank to arrive in a step waits only for the exchange."""
    steps = list(zip(*ranks, strict=True))
    count = len(steps) * len(ranks)
    busy = [sum(step.seconds - step.waited_s for step in rank_steps) for rank_steps in ranks]
    slowest = busy.index(max(busy))
    other_busy = busy[:slowest] + busy[slowest + 1 :]
    all_steps = [step for rank_steps in ranks for step in rank_steps]
    shortest_waits = [min(step.waited_s for step in same_step) for same_step in steps]
    straggler = slowest if other_busy and busy[slowest] > 1.25 * max(other_busy) else None
    return Times(
        sum(step.seconds for step in all_steps) / count,
        sum(step.waited_s for step in all_steps) / count,
        sum(shortest_waits) / len(steps),
        straggler,
        sum(step.hidden_s for step in all_steps) / count,
    )


def overlap_line(times: Times) -> str:
    """Return the summary line that reports exposed and hidden communication."""
    return (
        f"exposed communication {show_seconds(times.waited_s)} a step ({times.waited_s / times.step_s:.0%} of it), "
        f"hidden by computation {show_seconds(times.hidden_s)}"
    )


def advice(run: Observed) -> list[str]:
    """Return the lines to print: none unless the ranks communicated or waited for over a third of the time."""
    times = run.times
    exchange_s = _exchange_seconds(run)
    if run.nodes.size == 1 or times.waited_s <= HIGH_WAIT_FRACTION * times.step_s:
        return []
    fraction = exchange_s / times.step_s
    if fraction <= HIGH_WAIT_FRACTION:
        if times.exchange_s is None:
            return []
        cause = "their steps take unequal times" if times.slowest is None else f"rank {times.slowest} is the slowest"
        return [
            f"the ranks waited for each other {times.waited_s / times.step_s:.0%} of the time, and only {fraction:.0%} "
            f"is the exchange itself: {cause}, so sending less would gain little"
        ]
    network = "on one node"
    if len(run.nodes.sizes) > 1:
        network = f"about {8e-6 / run.link.beta:,.0f} Mbit/s and {show_seconds(run.link.alpha)} between nodes"
    headline = f"communication took {'about ' * (times.exchange_s is None)}{fraction:.0%} of the time ({network})"
    gains = expected_gains(run)
    if not gains:
        return [f"{headline}; the cost model expects no other option to help"]
    width = max(map(len, gains))
    lines = [f"  {flags:<{width}}  {gain:.1f} times as fast" for flags, gain in gains.items()]
    return [f"{headline}; the cost model expects these options to help (per sample, so check the loss too):", *lines]


def expected_gains(run: Observed) -> dict[str, float]:
    """Return the speed-up of each change of options that is accepted and helps, the largest first.

    The model's time for the run's own options is scaled to the measured one, and so are all others. What backward
    hides gains nothing by becoming shorter, and is exposed by options that exchange after backward.
    """
    options = _modelled_options(run)
    exchange_s = _exchange_seconds(run)
    gains = {}
    compute_s = max(run.times.step_s - exchange_s, 1e-9)
    if not _is_modelled(run) or not (current := _predict_cost(run, options)).network_s:
        return {}
    in_backward_s = run.times.hidden_s if options.get("mode", "sync") == "sync" else 0.0
    scale = (exchange_s + current.hidden_steps * compute_s + in_backward_s) / current.network_s
    for change in _candidate_changes(run, options):
        try:
            cost = _predict_cost(run, options | change)
        except ConfigError:
            continue
        hidden_s = cost.hidden_steps * compute_s + (0.0 if change.keys() & {"mode", "compress"} else in_backward_s)
        exposed_s = max(0.0, scale * cost.network_s - hidden_s)
        gain = run.times.step_s / (compute_s + exposed_s + cost.cpu_s)
        if gain >= MIN_GAIN:
            gains[" ".join(f"{flag(name)} {value}" for name, value in change.items())] = gain
    return dict(sorted(gains.items(), key=lambda item: -item[1])[:MAX_OPTIONS])


def _exchange_seconds(run: Observed) -> float:
    """Return the measured time of a step's exchange, or else the cost model's estimate."""
    if run.times.exchange_s is not None:
        return run.times.exchange_s
    return min(run.times.waited_s, _predict_cost(run, _modelled_options(run)).network_s) if _is_modelled(run) else 0.0


def _is_modelled(run: Observed) -> bool:
    """Whether the mode and the compression method are built in."""
    return run.options.get("mode", "sync") in MODES and run.options.get("compress") in (None, *COMPRESSIONS)


def _candidate_changes(run: Observed, options: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield changes of options that may help. The caller checks that they are valid."""
    config = _checked_config(run, options)
    name = options.get("mode", "sync")
    mode, sizes = config.mode, run.nodes.sizes
    if len(sizes) > 1 and "compress" not in options:
        if not _sends_16_bits(options):
            yield {"wire_dtype": "bfloat16"}
        # DGC would replace the task's own optimiser.
        sparse = "dgc" if name == "sync" and options.get("optimizer") in ("sgd", "lars") else "topk"
        yield from ({"compress": method} for method in (("chunked",) if name == "diloco" else ("powersgd", sparse)))
    gains_by_node = "compress" in options and COMPRESSIONS[options["compress"]].gains_by_node
    if gains_by_node and len(sizes) > 1 and min(sizes) == max(sizes) > 1:
        yield {"exchange": "by_node"}
    if options.get("algorithm", "auto") != "auto":
        yield {"algorithm": "auto"}
    if name == "sync":
        yield {"mode": "local"}
    if name in ("sync", "local", "elastic", "gossip") and len(sizes) > 1:
        yield {"mode": "diloco"}
        yield {"mode": "diloco"} | ({} if "compress" in options else {"compress": "chunked"})
    if every := getattr(mode, "every", None):
        yield {"every": FACTOR * every}
        if name == "diloco" and prod(_fragments_and_delay(mode)) < every:
            yield {"delay": max(1, every // _fragments_and_delay(mode)[0])}
    elif hasattr(mode, "local_epochs"):
        yield {"local_epochs": FACTOR * mode.local_epochs}
    elif run.larger_batch:
        yield {"batch_size": run.larger_batch}
    if hasattr(mode, "push_every") and hasattr(mode, "fetch_every"):
        yield {"push_every": FACTOR * (mode.push_every or 1), "fetch_every": FACTOR * (mode.fetch_every or 1)}


class _Cost(NamedTuple):
    """The predicted cost of as many samples as one step of the observed run has."""

    network_s: float
    cpu_s: float
    """Of compression that the run does not have yet."""
    hidden_steps: float
    """The fraction of a step's computing that runs during the exchange."""


def _checked_config(run: Observed, options: Mapping[str, Any]) -> Any:
    """Return the configuration, or raise ConfigError if it is refused."""
    config = from_options(options)
    config.check_ranks(run.nodes.size)
    return config


def _sends_16_bits(options: Mapping[str, Any]) -> bool:
    """Whether floats travel in 16 bits, which --precision implies for a plain all-reduce of buckets."""
    is_plain = not options.keys() & {"mode", "compress", "algorithm", "shard", "same_result", "survive"}
    return "wire_dtype" in options or (is_plain and options.get("precision", "fp32") != "fp32")


def _predict_cost(run: Observed, options: Mapping[str, Any]) -> _Cost:
    """Predict the network and CPU time per step with these options."""
    mode = _checked_config(run, options).mode
    nodes = run.nodes
    links = BUILT_IN._replace(between=run.link)
    elements = sum(map(prod, run.parameters))
    reduced_bytes, gathered_bytes, small_calls = _payload_bytes(run, options)
    cpu_s = elements * ROUNDING_S * ("wire_dtype" in options and "wire_dtype" not in run.options)
    if "compress" in options and "compress" not in run.options:
        cpu_s += elements * COMPRESSIONS[options["compress"]].cpu_s
    link = run.link if len(nodes.sizes) > 1 else links.inside

    def collective_s(kind: str, nbytes: float) -> float:
        name = options.get("algorithm", "auto")
        if not serves(name, kind, nodes, "private"):
            name = choose_for(kind, int(nbytes), nodes)
        return predict(name, kind, int(nbytes), nodes, "private", links)

    exchanges_per_step = 1 / getattr(mode, "every", 1)
    if options.get("batch_size") != run.options.get("batch_size"):
        exchanges_per_step /= FACTOR
    if isinstance(mode, ServedConfig):
        servers = getattr(mode, "servers", 1)
        pushes, fetches = (
            exchanges_per_step / (getattr(mode, name, None) or 1) for name in ("push_every", "fetch_every")
        )
        contention = max(1.0, (nodes.size - servers) / servers / 2)  # the workers share the server's full-duplex link
        nbytes = pushes * (reduced_bytes + gathered_bytes) + fetches * 4 * elements
        return _Cost((pushes + fetches) * link.alpha + contention * nbytes * link.beta, pushes * cpu_s, 0.0)
    if mode.name == "gossip":
        network_s = link.alpha + (reduced_bytes + gathered_bytes) * link.beta
    elif mode.name == "pipeline":  # its activations are not counted
        has_replicas = nodes.size > mode.stages * mode.split
        stage_bytes = (reduced_bytes + gathered_bytes) / mode.stages / mode.split
        network_s = has_replicas * collective_s("allreduce", stage_bytes)
    elif mode.name == "federated":  # clients are simulated, and the ranks add up whole models
        network_s = collective_s("allreduce", 4 * elements)
        exchanges_per_step = _checked_config(run, _modelled_options(run)).mode.local_epochs / mode.local_epochs
    else:
        fragments = _fragments_and_delay(mode)[0]
        network_s = collective_s("allreduce", reduced_bytes / fragments) + small_calls * collective_s("allreduce", 8)
        network_s += collective_s("allgather", gathered_bytes * nodes.size / fragments) if gathered_bytes else 0.0
        network_s *= fragments
        network_s *= 1.5 if options.get("shard") == "model" else 1  # the parameters are gathered twice
    hidden = min(1.0, prod(_fragments_and_delay(mode)) * exchanges_per_step)
    return _Cost(exchanges_per_step * network_s, exchanges_per_step * cpu_s, hidden)


def _fragments_and_delay(mode: Any) -> tuple[int, int]:
    """Return in how many parts the model is sent, and how many steps run during each part's exchange."""
    return fragments_and_delay(mode.every, mode.fragments, mode.delay) if mode.name == "diloco" else (1, 0)


def _modelled_options(run: Observed) -> dict[str, Any]:
    """Return the run's options, with auto in place of an algorithm of the user's own."""
    return {name: value for name, value in run.options.items() if name != "algorithm" or not callable(value)}


def _payload_bytes(run: Observed, options: Mapping[str, Any]) -> tuple[float, float, int]:
    """Return the bytes that are all-reduced, those of each rank that are gathered, and the further small calls."""
    matrices = [(shape[0], prod(shape[1:])) for shape in run.parameters if len(shape) > 1]
    elements = sum(map(prod, run.parameters))
    matrix_elements = sum(map(prod, matrices))
    method = options.get("compress")
    element_bytes = 2 if _sends_16_bits(options) else 4
    ranks = run.nodes.size
    if method is None:
        return element_bytes * elements, 0, 1
    if "compress" in run.options:
        by_node = options.get("exchange") != run.options.get("exchange")
        return 4 * elements / run.ratio * ((len(run.nodes.sizes) - 1) / (ranks - 1) if by_node else 1), 0, 3
    vector_bytes = element_bytes * (elements - matrix_elements)
    settings = _checked_config(run, options).mode.compress
    nbytes = settings.expected_bytes(matrices, element_bytes)
    if not settings.is_linear:
        return vector_bytes, nbytes, 2
    return (vector_bytes + nbytes, 0, 4) if "mode" not in options else (0, vector_bytes + nbytes, 1)
