"""The options and the strategy of each training mode."""

# ruff: noqa: RUF009 - option() returns a dataclass field

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cached_property, partial
from pathlib import Path
from pkgutil import resolve_name
from runpy import run_path
from typing import TYPE_CHECKING, Any, ClassVar

from hpcdl.sgd.diloco import defaults as diloco
from hpcdl.survive.faults import Fault
from hpcdl.train.config import refusals
from hpcdl.train.config.compression import COMPRESSIONS, CompressionConfig
from hpcdl.train.config.fields import (
    BELOW_ONE,
    FILE,
    FRACTION,
    NAME,
    NATURAL,
    POSITIVE,
    POSITIVE_FRACTION,
    POSITIVE_INT,
    SECONDS,
    SWITCH,
    ConfigError,
    Rule,
    check_fields,
    one_of,
    option,
    require,
)

if TYPE_CHECKING:
    from hpcdl.compress import Method

STRATEGIES = "hpcdl.train.strategies"
EVERY = "the sync interval, in steps between two averages"
FAULTS = Rule("RANK:MESSAGE[:WHEN[:KIND[:TIME]]], such as 3:120:before:kill", lambda value: True, "FAULT")
OVERLAP = one_of("auto", "on", "off")._replace(allows=lambda value: value in ("auto", "on", "off", True, False))
SKEW = Rule("none, sizes[:A], labels[:A] or sorted[:N]", bool, "SKEW")
MICRO_BATCHES = 8
"""The number of micro-batches in a bitwise reproducible step, unless their size is given."""


def _algorithm_option() -> Any:
    return option(
        None,
        NAME,
        "the all-reduce algorithm: a name, or FILE.py:NAME for your own function (default: auto; a resumed run keeps a "
        "saved name)",
    )


def _shard_option() -> Any:
    return option(
        None,
        one_of("optimizer", "model"),
        "optimizer: each rank updates and keeps the optimiser state of one shard of the parameters; model: it also "
        "keeps only that shard of the parameters and gradients, for a model that is too large for one rank",
    )


def _independent_option() -> Any:
    return option(
        "auto",
        OVERLAP,
        "whether the task's optimiser updates each tensor independently, for --shard optimizer; off: every rank runs "
        "the whole step; auto: on for the known classes",
    )


def _overlap_option() -> Any:
    return option(
        "auto",
        OVERLAP,
        "overlap the reduction with the backward pass; auto: on a GPU or with a spare core, and with --mode sync also "
        "between nodes",
    )


@dataclass(frozen=True, kw_only=True)
class ModeConfig:
    """The base class of the modes' options."""

    name: ClassVar[str]
    """The mode's name on the command line."""
    strategy: ClassVar[str]
    """Its strategy, as module:Class."""
    refuses: ClassVar[Mapping[str, str]] = {}
    """The options that the mode does not support, each with the reason."""

    def __post_init__(self) -> None:
        check_fields(self)
        if getattr(self, "independent", "auto") != "auto" and getattr(self, "shard", None) != "optimizer":
            raise ConfigError("--independent requires --shard optimizer", "independent")

    def check_ranks(self, ranks: int) -> None:
        """Raise ConfigError if the mode cannot run on this number of ranks."""

    def strategy_class(self) -> Any:
        """Import and return the class of the mode's strategy."""
        return resolve_name(self.strategy)


@dataclass(frozen=True, kw_only=True)
class CompressedConfig(ModeConfig):
    """The base class of the modes that can compress what they send.

    `compress` is a method's name, its options (such as `TopKConfig(density=0.05)`), or a `hpcdl.compress.Method`.
    """

    wire_dtype: str | None = option(
        None,
        one_of("bfloat16", "float16"),
        "communication dtype; sums are float32. With --mode sync it applies between nodes (default: for "
        "gradients between nodes that of --precision, unless --algorithm or --compress is given)",
    )
    compress: CompressionConfig | Method | str | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if isinstance(self.compress, str) and self.compress in COMPRESSIONS:
            object.__setattr__(self, "compress", COMPRESSIONS[self.compress]())
        if self.compress is not None and not hasattr(self.compress, "name"):
            raise ConfigError(f"--compress must be {one_of(*COMPRESSIONS).words}, got {self.compress!r}", "compress")


@dataclass(frozen=True, kw_only=True)
class SyncConfig(CompressedConfig):
    """Synchronous data parallelism: ranks sum their gradients, and take the step of one process on the global batch.

    `compress` is a method's name, its options (such as `TopKConfig(density=0.05)`), or a `hpcdl.compress.Method`.
    """

    name, strategy = "sync", f"{STRATEGIES}.sync:SyncStrategy"
    algorithm: str | Callable[..., Any] | None = _algorithm_option()
    bucket_cap_mb: float | None = option(
        None,
        POSITIVE.up_to(2**40),
        "gradients are reduced in buckets of up to this many MiB "
        "(default: 25; with --mode sync between nodes, chosen from the model's size)",
    )
    overlap: str | bool = _overlap_option()
    exchange: str = option("flat", one_of("flat", "by_node"), "compress among all ranks, or only between nodes")
    shard: str | None = _shard_option()
    independent: str | bool = _independent_option()

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "exchange", "compress")


@dataclass(frozen=True, kw_only=True)
class SameResultConfig(ModeConfig):
    """Bitwise reproducible at any world size: micro-batches' gradients or clients' updates are summed as integers."""

    name, strategy = "same-result", f"{STRATEGIES}.sync:SyncStrategy"
    refuses = refusals.INTEGER_SUMS
    audit: float = option(
        0.0,
        FRACTION,
        "detect silent data corruption: another rank recomputes this fraction of the micro-batches or federated "
        "clients, such as 0.01. A mismatch names the rank, host and parameter, and ends the run; with --survive it "
        "continues without that rank",
    )
    algorithm: str | Callable[..., Any] | None = _algorithm_option()
    shard: str | None = _shard_option()
    independent: str | bool = _independent_option()


@dataclass(frozen=True, kw_only=True)
class SurviveConfig(SameResultConfig):
    """As --same-result, and continue to the same model when ranks fail. Needs Open MPI 5 and mpiexec --with-ft ulfm."""

    name, strategy = "survive", f"{STRATEGIES}.survive:SurviveStrategy"
    refuses = refusals.SURVIVORS
    replace: bool = option(
        False, SWITCH, "start a new rank for each failed one; needs mpiexec --prtemca state_base_recoverable 1"
    )
    fault: tuple[Fault, ...] = option(
        (),
        FAULTS,
        "inject a failure, RANK:MESSAGE[:WHEN[:KIND[:TIME]]]: at that message of the rank, counted from 0 over all "
        "steps; WHEN is before, after or completion; KIND is kill, stop or delay. May be repeated",
    )
    status: str | Path | None = option(
        None, FILE, "write the exit status to FILE, as mpiexec returns 0 even if all ranks were killed"
    )


@dataclass(frozen=True, kw_only=True)
class ServedConfig(CompressedConfig):
    """The base class of the modes with servers."""

    worker_timeout: float = option(
        60.0,
        SECONDS,
        "continue without a worker that has been silent for this long; 0: never. A worker that dies ends the job, "
        "unless Open MPI was started with --with-ft ulfm",
    )

    def _count_workers(self, ranks: int, servers: int) -> int:
        if ranks <= servers:
            raise ConfigError(
                f"--mode {self.name} needs more ranks than servers ({servers}), got {ranks}: start at least "
                f"{servers + 1}"
            )
        return ranks - servers


@dataclass(frozen=True, kw_only=True)
class ParameterServerConfig(ServedConfig):
    """Asynchronous SGD: servers hold the parameters; workers fetch them and push gradients without waiting."""

    name, strategy = "parameter-server", f"{STRATEGIES}.server_modes:ParameterServerStrategy"
    refuses = refusals.SERVED
    servers: int = option(1, POSITIVE_INT, "number of server ranks, each with a shard of the parameters")
    fetch_every: int | None = option(None, POSITIVE_INT, "a worker fetches the parameters every N steps (default: 1)")
    push_every: int | None = option(
        None, POSITIVE_INT, "a worker pushes the sum of its gradients every N steps (default: 1)"
    )
    staleness_bound: int | None = option(
        None, NATURAL, "a worker waits if it is more than N fetches ahead of the slowest"
    )
    softsync: int | None = option(
        None, POSITIVE_INT, "an update averages floor(workers / N) gradients (default: one gradient)"
    )
    warm_start: int = option(0, NATURAL, "the first N gradients come from a single worker")
    stale_rate: bool | None = option(None, SWITCH, "divide the learning rate by the staleness of the gradient")
    compensate: str | None = option(None, one_of("constant", "adaptive"), "delay compensation (DC-ASGD)")
    compensation: float | None = option(
        None, POSITIVE, "strength of the delay compensation (default: 0.04 for constant, 2 for adaptive)"
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        require(self, "compensation", "compensate")

    def check_ranks(self, ranks: int) -> None:
        """Raise ConfigError unless there is at least one worker, and at least `softsync` workers."""
        workers = self._count_workers(ranks, self.servers)
        if (self.softsync or 1) > workers:
            raise ConfigError(f"--softsync must be at most the number of workers ({workers}), got {self.softsync}")


@dataclass(frozen=True, kw_only=True)
class BackupWorkersConfig(ServedConfig):
    """Rank 0 holds the parameters, and steps once enough gradients have arrived; those of stragglers are dropped."""

    name, strategy = "backup-workers", f"{STRATEGIES}.server_modes:BackupWorkersStrategy"
    refuses = refusals.SERVED | {"clip-value": "the server clips the mean gradient only by its norm: use --clip-norm"}
    backups: int = option(1, NATURAL, "number of workers that a step does not wait for")

    def check_ranks(self, ranks: int) -> None:
        """Raise ConfigError unless there are more workers than backups."""
        if self.backups >= (workers := self._count_workers(ranks, 1)):
            raise ConfigError(f"--backups must be less than the number of workers ({workers}), got {self.backups}")


@dataclass(frozen=True, kw_only=True)
class ElasticConfig(CompressedConfig):
    """Elastic averaging SGD (EASGD): each rank trains on its own, and is pulled towards a common centre."""

    name, strategy = "elastic", f"{STRATEGIES}.averaging:ElasticStrategy"
    refuses = refusals.OWN_STEPS | refusals.NO_MOMENTUM
    every: int = option(10, POSITIVE_INT, EVERY)
    moving_rate: float | None = option(
        None,
        POSITIVE,
        "how far the centre moves towards the mean; a rank moves by this divided by the number of ranks (default: 0.9)",
    )
    algorithm: str | Callable[..., Any] | None = _algorithm_option()


@dataclass(frozen=True, kw_only=True)
class GossipConfig(CompressedConfig):
    """Each rank trains on its own, and averages its parameters with one other rank, chosen at random."""

    name, strategy = "gossip", f"{STRATEGIES}.averaging:GossipStrategy"
    refuses = refusals.OWN_STEPS | refusals.NO_MOMENTUM | refusals.NO_ALLREDUCE
    every: int = option(1, POSITIVE_INT, EVERY)


@dataclass(frozen=True, kw_only=True)
class LocalConfig(CompressedConfig):
    """Local SGD: each rank trains on its own, and all ranks average their parameters at intervals."""

    name, strategy = "local", f"{STRATEGIES}.averaging:LocalStrategy"
    refuses = refusals.OWN_STEPS
    every: int = option(8, POSITIVE_INT, EVERY)
    algorithm: str | Callable[..., Any] | None = _algorithm_option()


@dataclass(frozen=True, kw_only=True)
class DiLoCoConfig(CompressedConfig):
    """DiLoCo: local SGD with an outer Nesterov step; fragments of the model are exchanged while the next steps run."""

    name, strategy = "diloco", f"{STRATEGIES}.diloco:DiLoCoStrategy"
    refuses = refusals.OWN_STEPS | refusals.NO_MOMENTUM
    every: int = option(diloco.EVERY, POSITIVE_INT, EVERY)
    fragments: int | None = option(
        None, POSITIVE_INT, f"the model is sent in N parts, in turn (default: {diloco.FRAGMENTS}, or --every if less)"
    )
    delay: int | None = option(
        None, NATURAL, "steps that overlap a fragment's exchange, at most --every (default: --every / --fragments)"
    )
    outer_lr: float | None = option(
        None, POSITIVE.up_to(3e38), f"learning rate of the outer step (default: {diloco.OUTER_LR})"
    )
    outer_momentum: float | None = option(
        None, BELOW_ONE, f"Nesterov momentum of the outer step (default: {diloco.OUTER_MOMENTUM})"
    )
    mixing: float | None = option(
        None,
        BELOW_ONE,
        "a rank continues from X times its own parameters plus 1 - X times the outer ones (default: from the outer "
        "ones plus its unsent changes)",
    )
    algorithm: str | Callable[..., Any] | None = _algorithm_option()

    def __post_init__(self) -> None:
        super().__post_init__()
        for name, value in (("fragments", self.fragments), ("delay", self.delay)):
            if (value or 0) > self.every:
                raise ConfigError(f"--{name} must be at most --every ({self.every}), got {value}", name, "every")


@dataclass(frozen=True, kw_only=True)
class FederatedConfig(CompressedConfig):
    """Federated averaging (FedAvg): in a round, sampled clients train on their own data, and are averaged."""

    name, strategy = "federated", f"{STRATEGIES}.federated:FederatedStrategy"
    refuses = refusals.CLIENTS
    clients: int = option(20, POSITIVE_INT, "number of clients; a rank simulates several")
    fraction: float = option(0.5, POSITIVE_FRACTION, "fraction of the clients that is sampled in a round")
    local_epochs: int = option(1, POSITIVE_INT.up_to(10**4), "number of passes over a client's samples in a round")
    skew: str = option(
        "none",
        SKEW,
        "how the data is partitioned. none: evenly; sizes[:A]: uneven sizes; labels[:A]: uneven labels (a smaller "
        "A gives more skew); sorted[:N]: each client gets N shards of the data sorted by label",
    )
    drop_out: float = option(
        0.0, BELOW_ONE.up_to(0.999), "client dropout: the probability that a sampled client does not report"
    )
    algorithm: str | Callable[..., Any] | None = _algorithm_option()


@dataclass(frozen=True, kw_only=True)
class SameResultFederatedConfig(FederatedConfig, SameResultConfig):
    """Federated averaging that is bitwise reproducible at any world size: --mode federated --same-result."""

    strategy = f"{STRATEGIES}.federated_exact:ExactFederatedStrategy"


@dataclass(frozen=True, kw_only=True)
class SurviveFederatedConfig(SameResultFederatedConfig, SurviveConfig):
    """Federated averaging in which the survivors retrain a failed rank's clients: --mode federated --survive."""

    strategy = f"{STRATEGIES}.survive:SurviveFederatedStrategy"


@dataclass(frozen=True, kw_only=True)
class PipelineConfig(CompressedConfig):
    """Pipeline and tensor parallelism: each replica of the model is cut into stages on several ranks."""

    name, strategy = "pipeline", f"{STRATEGIES}.sync:SyncStrategy"
    refuses = refusals.STAGES
    stages: int = option(2, POSITIVE_INT, "number of pipeline stages")
    split: int = option(1, POSITIVE_INT, "tensor-parallel size: linear layers are split among N ranks")
    pipeline_schedule: str = option("1f1b", one_of("1f1b", "gpipe"), "the order of forward and backward passes")
    algorithm: str | Callable[..., Any] | None = _algorithm_option()
    bucket_cap_mb: float = option(
        25.0, POSITIVE.up_to(2**40), "gradients are reduced in buckets of up to this many MiB"
    )
    overlap: str | bool = _overlap_option()
    shard: str | None = _shard_option()
    independent: str | bool = _independent_option()

    def __post_init__(self) -> None:
        super().__post_init__()
        if not isinstance(self.overlap, str):
            object.__setattr__(self, "overlap", "on" if self.overlap else "off")

    def check_ranks(self, ranks: int) -> None:
        """Raise ConfigError unless the number of ranks is a multiple of the ranks of one replica."""
        if ranks % (replica_ranks := self.stages * self.split):
            raise ConfigError(
                f"the number of ranks must be a multiple of --stages times --split ({replica_ranks}), got {ranks}"
            )


@dataclass(frozen=True, kw_only=True)
class SameResultPipelineConfig(PipelineConfig, SameResultConfig):
    """A pipeline that is bitwise reproducible for any stages and replicas: --mode pipeline --same-result."""


@dataclass(frozen=True)
class CustomConfig(ModeConfig):
    """A strategy of your own: its class or "my.py:Class", and keyword arguments for it.

    A subclass of `SyncStrategy` also takes `sync`, such as `SyncConfig(shard="optimizer")` or `SameResultConfig()`.
    """

    name = "custom"
    source: str | type
    options: Mapping[str, Any] = field(default_factory=dict, hash=False)
    sync: SyncConfig | SameResultConfig | None = None

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.sync is not None and type(self.sync) not in (SyncConfig, SameResultConfig):
            raise ConfigError(f"sync must be a SyncConfig or a SameResultConfig, got {self.sync!r}", "mode")

    def strategy_class(self) -> Any:
        """Return the class, with the options bound."""
        return partial(self.source_class, **self.options)

    @cached_property
    def source_class(self) -> type:
        """The strategy's class, loaded from its file if necessary. Raises ConfigError if it cannot be loaded."""
        return _load_class(self.source) if isinstance(self.source, str) else self.source


def _load_class(source: str) -> type:
    """Return the class that "file.py:Class" names. Raise ConfigError if it cannot be loaded."""
    file, _, name = source.rpartition(":")
    try:
        loaded = run_path(file).get(name)
    except Exception as error:
        raise ConfigError(f"--mode {source}: {type(error).__name__}: {error}", "mode") from error
    if not isinstance(loaded, type):
        raise ConfigError(f"--mode {source}: {file} has no class {name}", "mode")
    return loaded


MODES: dict[str, type[ModeConfig]] = {
    "sync": SyncConfig,
    "parameter-server": ParameterServerConfig,
    "backup-workers": BackupWorkersConfig,
    "elastic": ElasticConfig,
    "gossip": GossipConfig,
    "local": LocalConfig,
    "diloco": DiLoCoConfig,
    "federated": FederatedConfig,
    "pipeline": PipelineConfig,
}
"""The options of each mode, by the name that --mode takes."""
ALIASES = {"easgd": "elastic"}
VARIANTS: dict[str, type[ModeConfig]] = {"same_result": SameResultConfig, "survive": SurviveConfig}
"""The kinds of synchronous training that a flag of their own selects; a later one includes the earlier ones."""
MODE_VARIANTS: dict[tuple[str, str], type[ModeConfig]] = {
    **{("sync", name): kind for name, kind in VARIANTS.items()},
    ("federated", "same_result"): SameResultFederatedConfig,
    ("federated", "survive"): SurviveFederatedConfig,
    ("pipeline", "same_result"): SameResultPipelineConfig,
}
"""What those flags select in each mode that has them."""
