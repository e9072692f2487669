"""Numbers, sizes, times, nodes and algorithms as people write them on a command line."""

from __future__ import annotations

import argparse
import math
import re
from collections.abc import Callable, Mapping
from fractions import Fraction
from functools import cache
from runpy import run_path
from typing import Any, TypeVar

T = TypeVar("T")

SIZES = "such as 64, 256KiB or 25MB (KiB, MiB and GiB are powers of 1024; kB, MB and GB of 1000)"
SECONDS = "such as 5us, 1.5ms, 2s, 10min or 1h"
RATES = "such as 10GB/s or 100Gbit/s"
OWN = "or my.py:star, your function star in my.py"

_QUANTITY = re.compile(r"(\d+(?:\.\d*)?|\.\d+)\s*([A-Za-z/]*)")
POWERS = {"": 1, "k": 10**3, "M": 10**6, "G": 10**9, "T": 10**12, "Ki": 2**10, "Mi": 2**20, "Gi": 2**30, "Ti": 2**40}
_BYTES = {"": 1} | {f"{k}B": n for k, n in POWERS.items()}
_BITS_A_SECOND = {f"{k}{b}/s": n * bits for k, n in POWERS.items() for b, bits in (("B", 8), ("bit", 1))}
_NANOSECONDS = {"ns": 1, "us": 10**3, "ms": 10**6, "s": 10**9, "min": 60 * 10**9, "h": 3600 * 10**9}


def list_of(parse: Callable[[str], T]) -> Callable[[str], list[T]]:
    """Parses values with commas between them."""
    return lambda text: [parse(each) for each in text.split(",")]


def count(text: str) -> int:
    """A whole number from 1."""
    if not text.isdecimal() or int(text) < 1:
        raise argparse.ArgumentTypeError(f"{text} is no whole number from 1 upwards")
    return int(text)


def whole(text: str) -> int:
    """A whole number from 0."""
    if not text.isdecimal():
        raise argparse.ArgumentTypeError(f"{text} is no whole number from 0 upwards")
    return int(text)


def seed(text: str) -> int:
    """A whole number of 32 bits."""
    if not text.isdecimal() or int(text) >= 2**32:
        raise argparse.ArgumentTypeError(f"{text} is no whole number from 0 to {2**32 - 1}")
    return int(text)


def rate(text: str) -> float:
    """A finite number above 0."""
    value = number(text)
    if not 0 < value < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is no finite number above 0")
    return value


def number_from_0(text: str) -> float:
    """A finite number from 0."""
    value = number(text)
    if not 0 <= value < math.inf:
        raise argparse.ArgumentTypeError(f"{text} is no finite number from 0 upwards")
    return value


def factor(text: str) -> float:
    """A number between 0 and 1."""
    value = number(text)
    if not 0 < value < 1:
        raise argparse.ArgumentTypeError(f"{text} is no number between 0 and 1")
    return value


def epochs(text: str) -> tuple[int, ...]:
    """Whole numbers from 1, ascending."""
    found = tuple(count(each) for each in text.split(","))
    if list(found) != sorted(set(found)):
        raise argparse.ArgumentTypeError(f"{text}: each epoch comes behind the one before it, as in 30,60,80")
    return found


def momentum(text: str) -> float:
    """A number from 0, below 1."""
    value = number(text)
    if not 0 <= value < 1:
        raise argparse.ArgumentTypeError(f"{text} is no number from 0 to below 1")
    return value


def share(text: str) -> float:
    """A number from 0 to 1."""
    value = number(text)
    if not 0 <= value <= 1:
        raise argparse.ArgumentTypeError(f"{text} is no share from 0 to 1, such as 0.93")
    return value


def number(text: str) -> float:
    """A number, NaN if it is none."""
    try:
        return float(text)
    except ValueError:
        return math.nan


def quantity(text: str, units: Mapping[str, int], what: str) -> Fraction:
    """A number times its unit."""
    match = _QUANTITY.fullmatch(text.strip())
    if match is None or match[2] not in units:
        raise argparse.ArgumentTypeError(f"{text} is no {what}")
    return Fraction(match[1]) * units[match[2]]


def parse_bytes(text: str) -> int:
    """How many bytes a text stands for."""
    if old := re.fullmatch(r"([\d.]+) ?([kKMGT]|KB)", text):
        raise argparse.ArgumentTypeError(f"{text} is ambiguous: write {old[1]}{old[2][0].upper()}iB, a size {SIZES}")
    if (value := quantity(text, _BYTES, f"size {SIZES}")) != int(value):
        raise argparse.ArgumentTypeError(f"{text} is {float(value):g} bytes, which is no whole number")
    return int(value)


def parse_seconds(text: str) -> float:
    """A time from 0 upwards, in seconds."""
    return float(quantity(text, _NANOSECONDS, f"time {SECONDS}") / 10**9)


def duration(text: str) -> float:
    """A time above 0, in seconds."""
    if not (seconds := parse_seconds(text)):
        raise argparse.ArgumentTypeError(f"{text} is no time above 0")
    return seconds


def parse_rate(text: str) -> float:
    """Seconds for each byte at that rate, which is above 0; "inf" takes no time."""
    if text.strip() == "inf":
        return 0.0
    if not (bits := quantity(text, _BITS_A_SECOND, f"rate {RATES}")):
        raise argparse.ArgumentTypeError(f"{text} is no rate {RATES}")
    return float(8 / bits)


def parse_nodes(text: str) -> tuple[int, ...]:
    """How many ranks are on each node."""
    if match := re.fullmatch(r"([1-9]\d*)x([1-9]\d*)", text):
        return (int(match[2]),) * int(match[1])
    if text.isdecimal():
        raise argparse.ArgumentTypeError(f"write {text}x1 for {text} nodes of one rank, or 1x{text} for one node")
    if not re.fullmatch(r"[1-9]\d*(\+[1-9]\d*)+", text):
        raise argparse.ArgumentTypeError(f"{text} are no nodes such as 64x4 or 3+1")
    return tuple(map(int, text.split("+")))


@cache
def named(text: str) -> Any:
    """An algorithm: my.py:star is that function; a name stays a name, whether there is such an algorithm or not."""
    file, _, name = text.rpartition(":")
    if not file.endswith(".py"):
        return text
    try:
        found = run_path(file)
    except Exception as error:
        raise argparse.ArgumentTypeError(f"{file} cannot be run: {type(error).__name__}: {error}") from error
    if not callable(function := found.get(name)):
        raise argparse.ArgumentTypeError(f"{file} has no function {name}")
    return function
