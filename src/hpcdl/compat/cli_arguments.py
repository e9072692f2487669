"""Values as release 8368694 read them from a command line."""

from __future__ import annotations

import argparse
import math
import re
from collections.abc import Callable
from fractions import Fraction
from typing import Any

Parse = Callable[[str], Any]

_SIZE = re.compile(r"(\d+(?:\.\d*)?|\.\d+)\s*([kmgt]?)(?:i?b)?", re.IGNORECASE)
_BITS = {"": 0, "k": 10, "m": 20, "g": 30, "t": 40}


def binary_size(text: str) -> Fraction | None:
    """Return the bytes of 64KB, 1G or 25mb, in any case and all powers of 1024. Return None for another text."""
    match = _SIZE.fullmatch(text.strip())
    return Fraction(match[1]) * (1 << _BITS[match[2].lower()]) if match else None


def or_bare_seconds(todays: Parse) -> Parse:
    """Extend a parser of times to numbers without a unit, which count seconds."""

    def seconds(text: str) -> Any:
        try:
            value = float(text)
        except ValueError:
            value = math.nan
        if not 0 <= value < math.inf:
            return todays(text)
        return value if value else todays("0s")  # today's parser knows whether zero is allowed

    return seconds


def or_one_node(todays: Parse) -> Parse:
    """Extend a parser of nodes to a bare number, which counts the ranks of a single node."""

    return lambda text: todays(f"1x{text}" if text.isdecimal() else text)


def widen(parser: argparse.ArgumentParser, flag: str, extend: Callable[[Parse], Parse]) -> None:
    """Let an option take old values too, as in widen(parser, "--limit", or_bare_seconds)."""
    action = parser._option_string_actions[flag]
    assert callable(action.type)
    action.type = extend(action.type)
