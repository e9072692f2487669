"""The options of each compression method. On the command line they begin with --compress-."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, make_dataclass
from importlib.resources import files
from inspect import signature
from math import log2, prod
from typing import TYPE_CHECKING, Any, ClassVar

from hpcdl.compress.catalogue import LARGEST_BLOCK, METHODS, defaults, make, maker
from hpcdl.train.config.fields import (
    FRACTION,
    NATURAL,
    NON_NEGATIVE,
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
NO_16_BITS = "MPI has no 16-bit floats"
DENSITY = "fraction of each matrix's elements that is sent"


@dataclass(frozen=True, kw_only=True)
class CompressionConfig:
    """The base class of the methods' options."""

    name: ClassVar[str]
    why_not_by_mpi: ClassVar[str] = "MPI's own all-reduce cannot add packed payloads"
    """Why the method cannot be used with --algorithm native; empty if it can."""
    why_not_by_shard: ClassVar[str] = (
        "its residual is as large as the whole gradient, on every rank: use --compress qsgd or bf16, or --shard "
        "optimizer"
    )
    """Why the method cannot be used with --shard model; empty if it can."""
    cpu_s: ClassVar[float] = 0.0
    """For the trainer's advice: the CPU seconds per parameter, within a factor of two of
    benchmarks/results/compression.md."""
    gains_by_node: ClassVar[bool] = False
    """For the advice: whether --exchange by_node saves bytes."""
    is_linear: ClassVar[bool] = False
    """For the advice: whether the ranks' payloads are summed on the way, and not gathered."""

    def __post_init__(self) -> None:
        check_fields(self, PREFIX)

    def expected_bytes(self, matrices: Sequence[tuple[int, int]], width: int) -> float:
        """Estimate a rank's payload in bytes for matrices of these shapes, if a value takes `width` bytes."""
        return width * sum(map(prod, matrices))

    def make(self, **shared: Any) -> Method:
        """Return a new method with these options, plus the `shared` options that it accepts and that are not None."""
        parameters = signature(maker(self.name)).parameters
        accepted = {name: value for name, value in shared.items() if name in parameters and value is not None}
        return make(self.name, **accepted, **dict(changed(self)))


@dataclass(frozen=True, kw_only=True)
class DGCConfig(CompressionConfig):
    """Deep Gradient Compression: send the largest elements of the accumulated momentum; steps by SGD."""

    name = "dgc"
    cpu_s, gains_by_node = 7e-9, True
    density: float = option(0.001, POSITIVE_FRACTION, DENSITY)
    nesterov: bool = option(False, SWITCH, "use Nesterov momentum")
    warmup_epochs: int = option(4, NATURAL, "epochs over which the density falls to its final value")
    masking: bool = option(True, SWITCH, "clear the momentum of the elements that were sent")

    def expected_bytes(self, matrices: Sequence[tuple[int, int]], width: int) -> float:
        """Estimate the payload: an index and a 16-bit value for each element that is sent."""
        return self.density * super().expected_bytes(matrices, 4 + 2)


@dataclass(frozen=True, kw_only=True)
class TopKConfig(CompressionConfig):
    """Send the largest elements, with error feedback."""

    name = "topk"
    cpu_s, gains_by_node = 10e-9, True
    density: float = option(0.01, POSITIVE_FRACTION, DENSITY)

    def expected_bytes(self, matrices: Sequence[tuple[int, int]], width: int) -> float:
        """Estimate the payload: an index and a value for each element that is sent."""
        return self.density * super().expected_bytes(matrices, 4 + width)


@dataclass(frozen=True, kw_only=True)
class ChunkedConfig(CompressionConfig):
    """Send the largest elements of each chunk in a few bits each, with error feedback (SparseLoCo)."""

    name = "chunked"
    cpu_s = 20e-9  # an estimate
    density: float = option(1 / 16, POSITIVE_FRACTION, DENSITY)
    value_bits: int = option(2, one_of(1, 2, 4), "bits for each value that is sent")
    chunk: int = option(4096, CHUNK, "maximum number of elements in a chunk")
    decay: float = option(1.0, FRACTION, "multiply the residual by this before each use")

    def expected_bytes(self, matrices: Sequence[tuple[int, int]], width: int) -> float:
        """Estimate the payload: a coded index and `value_bits` for each element that is sent."""
        return self.density * super().expected_bytes(matrices, 1) * (2 - log2(self.density) + self.value_bits) / 8


@dataclass(frozen=True, kw_only=True)
class RandomKConfig(CompressionConfig):
    """Send random elements, the same ones on all ranks, with error feedback."""

    name = "randomk"
    why_not_by_mpi = ""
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
    why_not_by_shard = ""
    bits: int = option(8, one_of(2, 4, 8), "bits for each element")
    bucket: int = option(512, BLOCK, "number of consecutive elements that share a norm")


@dataclass(frozen=True, kw_only=True)
class TernGradConfig(CompressionConfig):
    """Quantise to -1, 0 or 1 with stochastic rounding."""

    name = "terngrad"
    why_not_by_mpi = ""
    why_not_by_shard = (
        "it has a scale for each parameter, and a block's gradients are reduced as one vector: --compress qsgd "
        "--compress-bits 2 also sends -1, 0 or 1"
    )
    clip: float | None = option(2.5, POSITIVE, "clip elements at this many standard deviations; none: do not clip")


@dataclass(frozen=True, kw_only=True)
class SignSGDConfig(CompressionConfig):
    """Send signs and take a majority vote."""

    name = "signsgd"
    why_not_by_shard = (
        "a vote needs each rank's gradient of the whole step, and feedback a residual as large: use --compress qsgd, "
        "or --shard optimizer"
    )
    feedback: bool = option(False, SWITCH, "send scaled signs with error feedback instead of voting")
    block: int = option(512, BLOCK, "number of consecutive elements that share a scale")


@dataclass(frozen=True, kw_only=True)
class PowerSGDConfig(CompressionConfig):
    """Send a low-rank approximation of each matrix, with error feedback."""

    name = "powersgd"
    cpu_s, is_linear = 15e-9, True
    why_not_by_mpi = ""
    rank: int = option(4, BLOCK, "rank of the approximation")

    def expected_bytes(self, matrices: Sequence[tuple[int, int]], width: int) -> float:
        """Estimate the payload: two low-rank factors for each matrix, or the matrix if that is smaller."""
        return width * sum(min(rows * columns, self.rank * (rows + columns)) for rows, columns in matrices)


@dataclass(frozen=True, kw_only=True)
class FP16Config(CompressionConfig):
    """Send float16 and sum in float32."""

    name = "fp16"
    why_not_by_mpi, why_not_by_shard = NO_16_BITS, ""


@dataclass(frozen=True, kw_only=True)
class BF16Config(CompressionConfig):
    """Send bfloat16 and sum in float32."""

    name = "bf16"
    why_not_by_mpi, why_not_by_shard = NO_16_BITS, ""


def config_from_source(name: str) -> type[CompressionConfig]:
    """Return options for a method of the catalogue that has no dataclass here: its numbers and switches.

    They are read from its constructor's defaults and its docstring. Its file is parsed, as importing it loads torch.
    """
    module, _, class_name = METHODS[name].partition(".")
    tree = ast.parse(files("hpcdl.compress").joinpath(f"{module}.py").read_text(encoding="utf-8"))
    class_node = next(node for node in tree.body if isinstance(node, ast.ClassDef) and node.name == class_name)
    docstring = ast.get_docstring(class_node) or name
    fields = []
    helps = dict(re.findall(r"^- `(\w+)`: (.*?)\.?$", docstring, re.MULTILINE))
    for function in (node for node in class_node.body if isinstance(node, ast.FunctionDef) and node.name == "__init__"):
        for argument, default in [*zip(function.args.args[::-1], function.args.defaults[::-1], strict=False)][::-1]:
            value = default.value if isinstance(default, ast.Constant) else None
            if argument.arg not in SHARED and (rule := RULES.get(type(value))):
                fields.append((argument.arg, type(value), option(value, rule, helps.get(argument.arg, ""))))
    namespace = {"name": name, "__doc__": docstring.partition("\n")[0], "__module__": __name__}
    return make_dataclass(
        f"{class_name}Config", fields, bases=(CompressionConfig,), namespace=namespace, frozen=True, kw_only=True
    )


RULES: dict[type, Rule] = {bool: SWITCH, int: NATURAL, float: NON_NEGATIVE}
_DECLARED = {config_class.name: config_class for config_class in CompressionConfig.__subclasses__()}
COMPRESSIONS = {name: _DECLARED.get(name) or config_from_source(name) for name in METHODS}
"""The options of each method, by the name that --compress takes."""


def with_run_options(method: Method, shared: Mapping[str, Any]) -> Method:
    """Return the method with the run's options that it accepts, as `CompressionConfig.make` would set them.

    The object is not changed, and shares its state with the result. Raise ConfigError if it has other values.
    """
    for name, default in defaults(method.name).items():
        if (value := shared.get(name)) is None or (current := getattr(method, name, value)) == value:
            continue
        if current != default:
            raise ConfigError(
                f"{name} is {value:g} for the run, but {current:g} for {type(method).__name__}: set only one", name
            )
        method = copy(method)
        setattr(method, name, value)
    return method


def changed_switches(method: Method) -> Iterator[tuple[str, Any]]:
    """Yield the switches of a method's object that differ from their defaults, by the names of their flags."""
    config_class: type = COMPRESSIONS.get(method.name, CompressionConfig)
    for declared in options_of(config_class):
        if declared.rule is SWITCH and (value := getattr(method, declared.name, declared.default)) != declared.default:
            yield PREFIX + declared.name, value
