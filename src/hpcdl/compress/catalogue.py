"""The methods by name."""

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
"""What makes each of them, by the name that `make` and hpcdl train --compress take."""


def maker(name: str) -> Callable[..., Method]:
    """The class or function of that method. ValueError: there is none."""
    if name not in METHODS:
        raise ValueError(f"{name!r} is not a compression method: there are {', '.join(METHODS)}")
    module, _, what = METHODS[name].partition(".")
    found: Callable[..., Method] = getattr(import_module(f"hpcdl.compress.{module}"), what)
    return found


def defaults(name: str) -> dict[str, Any]:
    """Return the default of each option of that method, a dtype by its name; nothing if it is not in the catalogue."""
    known = signature(maker(name)).parameters if name in METHODS else {}
    return storable({option: each.default for option, each in known.items()})


def storable(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options with a text in place of each value that is no number."""
    return {name: each if isinstance(each, int | float | None) else str(each) for name, each in options.items()}


def make(name: str, **options: Any) -> Method:
    """Return the method of that name. Raises ValueError for an unknown name or option, or an invalid value."""
    kind = maker(name)
    known = signature(kind).parameters
    for option in options:
        if option not in known:
            has = f"its options are {', '.join(known)}" if known else "it has none"
            raise ValueError(f"{name} has no option {option}: {has}")
    made = kind(**options)
    made.options = options
    return made
