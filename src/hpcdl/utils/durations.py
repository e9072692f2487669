"""Parse durations, written with units or in one of SLURM's formats."""

from __future__ import annotations

import re
from fractions import Fraction

_SECONDS = {
    unit: Fraction(seconds)
    for units, seconds in (
        ("ns nsec nanosecond nanoseconds", "1e-9"),
        ("us \N{GREEK SMALL LETTER MU}s usec microsecond microseconds", "1e-6"),
        ("ms msec millisecond milliseconds", "1e-3"),
        ("s sec secs second seconds", "1"),
        ("m min mins minute minutes", "60"),
        ("h hr hrs hour hours", "3600"),
        ("d day days", "86400"),
        ("w week weeks", "604800"),
    )
    for unit in units.split()
}
_TIME_PART = re.compile(r"((?:\d+(?:\.\d*)?|\.\d+)(?:e[-+]?\d\d?)?)\s*([^\W\d_]+)\s*")
_SLURM_TIME = re.compile(r"(?:(\d+)-)?(\d+(?::\d+){0,2})")


def in_seconds(text: str) -> float | None:
    """Parse a duration such as 90s, 1h30min or 01:30:00 into seconds. Return None for other text or a bare number."""
    for parse in (_parse_with_units, _parse_slurm_time):
        if (seconds := parse(text.strip().casefold())) is not None:
            return float(seconds)
    return None


def _parse_with_units(text: str) -> Fraction | None:
    """Parse 90s or 1h30min into seconds, or return None. Units must descend, which catches typos like 1m30m."""
    parts = _TIME_PART.findall(text)
    if not parts or _TIME_PART.sub("", text) or any(unit not in _SECONDS for _, unit in parts):
        return None
    unit_seconds = [_SECONDS[unit] for _, unit in parts]
    if unit_seconds != sorted(set(unit_seconds), reverse=True):
        return None
    return sum((Fraction(amount) * _SECONDS[unit] for amount, unit in parts), Fraction())


def _parse_slurm_time(text: str) -> int | None:
    """Parse M:S, H:M:S, D-H, D-H:M or D-H:M:S, the formats of sbatch --time."""
    if text.isdecimal() or not (match := _SLURM_TIME.fullmatch(text)):
        return None
    fields = [int(field) for field in match[2].split(":")]
    unit_seconds = (60, 1) if match[1] is None and len(fields) == 2 else (3600, 60, 1)
    return int(match[1] or 0) * 86400 + sum(field * unit for field, unit in zip(fields, unit_seconds, strict=False))
