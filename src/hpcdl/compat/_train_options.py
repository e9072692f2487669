"""Release b8bc976's `hpcdl.train.options`, which passed options on by the names of arguments."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from inspect import signature
from typing import Any

from hpcdl.train.config.values import parse_literal

plain = parse_literal


def arguments(whose: Callable[..., Any]) -> set[str]:
    """Return the keywords with defaults that a function takes, or a class and its bases."""
    functions = [whose]
    if isinstance(whose, type):
        functions = [vars(each)["__init__"] for each in whose.__mro__[:-1] if "__init__" in vars(each)]
    every = [each for function in functions for each in signature(function).parameters.values()]
    return {each.name for each in every if each.default is not each.empty and each.kind is not each.POSITIONAL_ONLY}


def fitting(given: Mapping[str, Any], whose: Callable[..., Any], prefix: str = "") -> dict[str, Any]:
    """Return those of the given values, other than None, that a function or class takes."""
    return {name: given[prefix + name] for name in arguments(whose) if given.get(prefix + name) is not None}
