"""What to say of a run that spends much of its time communicating. Pure functions of what was observed."""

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

MUCH = 1 / 3
LEAST_GAIN, MOST_OPTIONS, FACTOR = 1.15, 6, 4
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
    """The part of the waiting that is not for slower ranks; None if only the cost model can tell."""
    slowest: int | None = None
    """The rank that clearly computes longest, if one does."""
    hidden_s: float = 0.0
    """For how long messages were in flight while the ranks computed."""


@dataclass(frozen=True)
class Observed:
    """A run, as far as its communication depends on it."""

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


def times_of(ranks: Sequence[Sequence[Step]]) -> Times:
    """Summarise the same steps of all ranks. The last rank to arrive in a step waits only for the exchange."""
    steps = list(zip(*ranks, strict=True))
    count = len(steps) * len(ranks)
    busy = [sum(step.seconds - step.waited_s for step in own) for own in ranks]
    slowest = busy.index(max(busy))
    others = busy[:slowest] + busy[slowest + 1 :]
    return Times(
        sum(step.seconds for own in ranks for step in own) / count,
        sum(step.waited_s for own in ranks for step in own) / count,
        sum(min(step.waited_s for step in every) for every in steps) / len(steps),
        slowest if others and busy[slowest] > 1.25 * max(others) else None,
        sum(step.hidden_s for own in ranks for step in own) / count,
    )


def overlap_line(times: Times) -> str:
    """Return the line of a run's summary that tells exposed communication from hidden."""
    return (
        f"exposed communication {show_seconds(times.waited_s)} a step ({times.waited_s / times.step_s:.0%} of it), "
        f"hidden by computation {show_seconds(times.hidden_s)}"
    )


def advice(run: Observed) -> list[str]:
    """Return the lines to print: none unless the ranks communicated or waited for over a third of the time."""
    times, exchange_s = run.times, _exchange_s(run)
    if run.nodes.size == 1 or times.waited_s <= MUCH * times.step_s:
        return []
    share = exchange_s / times.step_s
    if share <= MUCH:
        if times.exchange_s is None:
            return []
        who = "their steps take unequal times" if times.slowest is None else f"rank {times.slowest} is the slowest"
        return [
            f"the ranks waited for each other {times.waited_s / times.step_s:.0%} of the time, and only {share:.0%} "
            f"is the exchange itself: {who}, so sending less would gain little"
        ]
    where = "on one node"
    if len(run.nodes.sizes) > 1:
        where = f"about {8e-6 / run.link.beta:,.0f} Mbit/s and {show_seconds(run.link.alpha)} between nodes"
    head = f"communication took {'about ' * (times.exchange_s is None)}{share:.0%} of the time ({where})"
    gains = expected_gains(run)
    if not gains:
        return [f"{head}; the cost model expects no other option to help"]
    width = max(map(len, gains))
    lines = [f"  {typed:<{width}}  {gain:.1f} times as fast" for typed, gain in gains.items()]
    return [f"{head}; the cost model expects these options to help (per sample, so check the loss too):", *lines]


def expected_gains(run: Observed) -> dict[str, float]:
    """Return the speed-up of each change of options that is accepted and helps, the largest first.

    The model's time for the run's own options is scaled to the measured one, and so are all others. What backward
    hides gains nothing by becoming shorter, and is exposed by options that exchange after backward.
    """
    options = _own(run)
    exchange_s, gains = _exchange_s(run), {}
    compute_s = max(run.times.step_s - exchange_s, 1e-9)
    if not _is_modelled(run) or not (own := _cost(run, options)).network_s:
        return {}
    in_backward_s = run.times.hidden_s if options.get("mode", "sync") == "sync" else 0.0
    scale = (exchange_s + own.hidden_steps * compute_s + in_backward_s) / own.network_s
    for change in _changes(run, options):
        try:
            cost = _cost(run, options | change)
        except ConfigError:
            continue
        hidden_s = cost.hidden_steps * compute_s + (0.0 if change.keys() & {"mode", "compress"} else in_backward_s)
        exposed_s = max(0.0, scale * cost.network_s - hidden_s)
        gain = run.times.step_s / (compute_s + exposed_s + cost.cpu_s)
        if gain >= LEAST_GAIN:
            gains[" ".join(f"{flag(name)} {value}" for name, value in change.items())] = gain
    return dict(sorted(gains.items(), key=lambda each: -each[1])[:MOST_OPTIONS])


def _exchange_s(run: Observed) -> float:
    if run.times.exchange_s is not None:
        return run.times.exchange_s
    return min(run.times.waited_s, _cost(run, _own(run)).network_s) if _is_modelled(run) else 0.0


def _is_modelled(run: Observed) -> bool:
    """Whether the mode and the compression method are built in."""
    return run.options.get("mode", "sync") in MODES and run.options.get("compress") in (None, *COMPRESSIONS)


def _changes(run: Observed, options: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield what may help. Whether the other options allow it is not decided here."""
    config, name = _config(run, options), options.get("mode", "sync")
    mode, sizes = config.mode, run.nodes.sizes
    if len(sizes) > 1 and "compress" not in options:
        if not _is_narrow(options):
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
        if name == "diloco" and prod(_overlap(mode)) < every:
            yield {"delay": max(1, every // _overlap(mode)[0])}
    elif hasattr(mode, "local_epochs"):
        yield {"local_epochs": FACTOR * mode.local_epochs}
    elif run.larger_batch:
        yield {"batch_size": run.larger_batch}
    if hasattr(mode, "push_every") and hasattr(mode, "fetch_every"):
        yield {"push_every": FACTOR * mode.push_every, "fetch_every": FACTOR * mode.fetch_every}


class _Cost(NamedTuple):
    """For as many samples as one step of the observed run."""

    network_s: float
    cpu_s: float
    """Of compression that the run does not have yet."""
    hidden_steps: float
    """The fraction of a step's computing that runs during the exchange."""


def _config(run: Observed, options: Mapping[str, Any]) -> Any:
    """Return the configuration, or raise ConfigError if it is refused."""
    config = from_options(options)
    config.check_ranks(run.nodes.size)
    return config


def _is_narrow(options: Mapping[str, Any]) -> bool:
    """Whether floats travel in 16 bits, which --precision implies for a plain all-reduce of buckets."""
    is_plain = not options.keys() & {"mode", "compress", "algorithm", "shard", "same_result", "survive"}
    return "wire_dtype" in options or (is_plain and options.get("precision", "fp32") != "fp32")


def _cost(run: Observed, options: Mapping[str, Any]) -> _Cost:
    mode, nodes = _config(run, options).mode, run.nodes
    links, n = BUILT_IN._replace(between=run.link), sum(map(prod, run.parameters))
    summed, gathered, calls = _payload(run, options)
    cpu_s = n * ROUNDING_S * ("wire_dtype" in options and "wire_dtype" not in run.options)
    if "compress" in options and "compress" not in run.options:
        cpu_s += n * COMPRESSIONS[options["compress"]].cpu_s
    link = run.link if len(nodes.sizes) > 1 else links.inside

    def collective(kind: str, nbytes: float) -> float:
        name = options.get("algorithm", "auto")
        if not serves(name, kind, nodes, "private"):
            name = choose_for(kind, int(nbytes), nodes)
        return predict(name, kind, int(nbytes), nodes, "private", links)

    rate = 1 / getattr(mode, "every", 1)
    if options.get("batch_size") != run.options.get("batch_size"):
        rate /= FACTOR
    if isinstance(mode, ServedConfig):
        servers = getattr(mode, "servers", 1)
        pushes, fetches = (rate / getattr(mode, name, 1) for name in ("push_every", "fetch_every"))
        crowd = max(1.0, (nodes.size - servers) / servers / 2)  # the workers share the server's full-duplex link
        nbytes = pushes * (summed + gathered) + fetches * 4 * n
        return _Cost((pushes + fetches) * link.alpha + crowd * nbytes * link.beta, pushes * cpu_s, 0.0)
    if mode.name == "gossip":
        network_s = link.alpha + (summed + gathered) * link.beta
    elif mode.name == "pipeline":  # its activations are not counted
        has_replicas = nodes.size > mode.stages * mode.split
        network_s = has_replicas * collective("allreduce", (summed + gathered) / mode.stages / mode.split)
    elif mode.name == "federated":  # clients are simulated, and the ranks add up whole models
        network_s, rate = collective("allreduce", 4 * n), _config(run, _own(run)).mode.local_epochs / mode.local_epochs
    else:
        parts = _overlap(mode)[0]
        network_s = collective("allreduce", summed / parts) + calls * collective("allreduce", 8)
        network_s += collective("allgather", gathered * nodes.size / parts) if gathered else 0.0
        network_s *= parts
        network_s *= 1.5 if options.get("shard") == "model" else 1  # the parameters are gathered twice
    hidden = min(1.0, prod(_overlap(mode)) * rate)
    return _Cost(rate * network_s, rate * cpu_s, hidden)


def _overlap(mode: Any) -> tuple[int, int]:
    """Return in how many parts the model is sent, and how many steps run during each part's exchange."""
    return fragments_and_delay(mode.every, mode.fragments, mode.delay) if mode.name == "diloco" else (1, 0)


def _own(run: Observed) -> dict[str, Any]:
    """Return the run's options, with auto in place of an algorithm of the user's own."""
    return {name: value for name, value in run.options.items() if name != "algorithm" or not callable(value)}


def _payload(run: Observed, options: Mapping[str, Any]) -> tuple[float, float, int]:
    """Return the bytes that are all-reduced, those of each rank that are gathered, and the further small calls."""
    matrices = [(shape[0], prod(shape[1:])) for shape in run.parameters if len(shape) > 1]
    n, in_matrices = sum(map(prod, run.parameters)), sum(map(prod, matrices))
    method, width, ranks = options.get("compress"), 2 if _is_narrow(options) else 4, run.nodes.size
    if method is None:
        return width * n, 0, 1
    if "compress" in run.options:
        by_node = options.get("exchange") != run.options.get("exchange")
        return 4 * n / run.ratio * ((len(run.nodes.sizes) - 1) / (ranks - 1) if by_node else 1), 0, 3
    vectors, settings = width * (n - in_matrices), _config(run, options).mode.compress
    nbytes = settings.expected_bytes(matrices, width)
    if not settings.is_linear:
        return vectors, nbytes, 2
    return (vectors + nbytes, 0, 4) if "mode" not in options else (0, vectors + nbytes, 1)
