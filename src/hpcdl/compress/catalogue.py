"""The compression methods by name."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from importlib import import_module
from inspect import signature
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hpcdl.compress.method import Method

LARGEST_BLOCK = 2**24
"""The most elements that share a scale. They are counted in float32, and each matrix is padded to whole blocks."""
METHODS = {
    "dgc": "dgc.DGC",
    "topk": "sparse.TopK",
    "chunked": "chunked.ChunkedTopK",
    "randomk": "sparse.RandomK",
    "onebit": "quantise.OneBit",
    "qsgd": "quantise.QSGD",
    "terngrad": "quantise.TernGrad",
    "signsgd": "quantise.SignSGD",
    "powersgd": "powersgd.PowerSGD",
    "fp16": "half.fp16",
    "bf16": "half.bf16",
}
"""Each method's factory, by the name that `make` and hpcdl train --compress take."""


def maker(name: str) -> Callable[..., Method]:
    """Import and return the class or function that creates a method. Raise ValueError for an unknown name."""
    if name not in METHODS:
        raise ValueError(f"{name!r} is not a compression method: there are {', '.join(METHODS)}")
    module, _, attribute = METHODS[name].partition(".")
    factory: Callable[..., Method] = getattr(import_module(f"hpcdl.compress.{module}"), attribute)
    return factory


def defaults(name: str) -> dict[str, Any]:
    """Return a method's default options in `storable` form; none if the name is not in the catalogue."""
    parameters = signature(maker(name)).parameters if name in METHODS else {}
    return storable({option: parameter.default for option, parameter in parameters.items()})


def storable(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with each value as a string, except numbers and None."""
    return {name: value if isinstance(value, int | float | None) else str(value) for name, value in options.items()}


def make(name: str, **options: Any) -> Method:
    """Return the method of that name. Raises ValueError for an unknown name or option, or an invalid value."""
    factory = maker(name)
    parameters = signature(factory).parameters
    for option in options:
        if option not in parameters:
            hint = f"its options are {', '.join(parameters)}" if parameters else "it has none"
            raise ValueError(f"{name} has no option {option}: {hint}")
    method = factory(**options)
    method.options = options
    return method
