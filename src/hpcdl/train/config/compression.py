"""The options of each compression method. On the command line they begin with --compress-."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from copy import copy
from dataclasses import dataclass
from inspect import signature
from typing import TYPE_CHECKING, Any, ClassVar

from hpcdl.compress.catalogue import LARGEST_BLOCK, defaults, make, maker
from hpcdl.train.config.fields import (
    FRACTION,
    NATURAL,
    POSITIVE,
    POSITIVE_FRACTION,
    POSITIVE_INT,
    SWITCH,
    ConfigError,
    Rule,
    changed,
    check_fields,
    one_of,
    option,
    options_of,
)

if TYPE_CHECKING:
    from hpcdl.compress import Method

PREFIX = "compress_"
SHARED = ("seed", "momentum", "clip_norm")
"""The options that a compression method takes from the run."""
CHUNK = Rule("an integer from 1 to 65536", lambda value: 1 <= value <= 65536, "N")
BLOCK = POSITIVE_INT.up_to(LARGEST_BLOCK)
DENSITY = "fraction of each matrix's elements that is sent"


@dataclass(frozen=True, kw_only=True)
class CompressionConfig:
    """The base class of the methods' options."""

    name: ClassVar[str]

    def __post_init__(self) -> None:
        check_fields(self, PREFIX)

    def make(self, **shared: Any) -> Method:
        """Return a new method with these options, and with those of `shared` that it takes and that are not None."""
        takes = signature(maker(self.name)).parameters
        taken = {name: value for name, value in shared.items() if name in takes and value is not None}
        return make(self.name, **taken, **dict(changed(self)))


@dataclass(frozen=True, kw_only=True)
class DGCConfig(CompressionConfig):
    """Deep Gradient Compression: send the largest elements of the accumulated momentum; steps by SGD."""

    name = "dgc"
    density: float = option(0.001, POSITIVE_FRACTION, DENSITY)
    nesterov: bool = option(False, SWITCH, "use Nesterov momentum")
    warmup_epochs: int = option(4, NATURAL, "epochs over which the density falls to its final value")
    masking: bool = option(True, SWITCH, "clear the momentum of the elements that were sent")


@dataclass(frozen=True, kw_only=True)
class TopKConfig(CompressionConfig):
    """Send the largest elements, with error feedback."""

    name = "topk"
    density: float = option(0.01, POSITIVE_FRACTION, DENSITY)


@dataclass(frozen=True, kw_only=True)
class ChunkedConfig(CompressionConfig):
    """Send the largest elements of each chunk in a few bits each, with error feedback (SparseLoCo)."""

    name = "chunked"
    density: float = option(1 / 16, POSITIVE_FRACTION, DENSITY)
    value_bits: int = option(2, one_of(1, 2, 4), "bits for each value that is sent")
    chunk: int = option(4096, CHUNK, "the most elements in a chunk")
    decay: float = option(1.0, FRACTION, "multiply the residual by this before each use")


@dataclass(frozen=True, kw_only=True)
class RandomKConfig(CompressionConfig):
    """Send random elements, the same ones on all ranks, with error feedback."""

    name = "randomk"
    density: float = option(0.01, POSITIVE_FRACTION, DENSITY)


@dataclass(frozen=True, kw_only=True)
class OneBitConfig(CompressionConfig):
    """Send one bit for each element and two means for each column, with error feedback."""

    name = "onebit"
    column: int = option(512, BLOCK, "number of consecutive elements that share two means")


@dataclass(frozen=True, kw_only=True)
class QSGDConfig(CompressionConfig):
    """Quantise to a few levels with unbiased stochastic rounding."""

    name = "qsgd"
    bits: int = option(8, one_of(2, 4, 8), "bits for each element")
    bucket: int = option(512, BLOCK, "number of consecutive elements that share a norm")


@dataclass(frozen=True, kw_only=True)
class TernGradConfig(CompressionConfig):
    """Quantise to -1, 0 or 1 with stochastic rounding."""

    name = "terngrad"
    clip: float | None = option(2.5, POSITIVE, "clip elements at this many standard deviations; none: do not clip")


@dataclass(frozen=True, kw_only=True)
class SignSGDConfig(CompressionConfig):
    """Send signs and take a majority vote."""

    name = "signsgd"
    feedback: bool = option(False, SWITCH, "send scaled signs with error feedback instead of voting")
    block: int = option(512, BLOCK, "number of consecutive elements that share a scale")


@dataclass(frozen=True, kw_only=True)
class PowerSGDConfig(CompressionConfig):
    """Send a low-rank approximation of each matrix, with error feedback."""

    name = "powersgd"
    rank: int = option(4, BLOCK, "rank of the approximation")


@dataclass(frozen=True, kw_only=True)
class FP16Config(CompressionConfig):
    """Send float16 and sum in float32."""

    name = "fp16"


@dataclass(frozen=True, kw_only=True)
class BF16Config(CompressionConfig):
    """Send bfloat16 and sum in float32."""

    name = "bf16"


COMPRESSIONS: dict[str, type[CompressionConfig]] = {each.name: each for each in CompressionConfig.__subclasses__()}
"""The options of each method, by the name that --compress takes."""


def with_run_options(method: Method, shared: Mapping[str, Any]) -> Method:
    """Return a method's object with those options of the run that it takes, as `CompressionConfig.make` sets them.

    The object is not changed, and shares its state with the result. Raise ConfigError if it has other values.
    """
    for name, default in defaults(method.name).items():
        if (value := shared.get(name)) is None or (present := getattr(method, name, value)) == value:
            continue
        if present != default:
            raise ConfigError(
                f"{name} is {value:g} for the run, but {present:g} for {type(method).__name__}: set only one", name
            )
        method = copy(method)
        setattr(method, name, value)
    return method


def changed_switches(method: Method) -> Iterator[tuple[str, Any]]:
    """Yield the switches of a method's object that differ from their defaults, by the names of their flags."""
    kind: type = COMPRESSIONS.get(method.name, CompressionConfig)
    for each in options_of(kind):
        if each.rule is SWITCH and (value := getattr(method, each.name, each.default)) != each.default:
            yield PREFIX + each.name, value
