"""Who computes wrong numbers? Some parts of a batch are gone through by two ranks, and where they differ by all."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from random import Random

Row = Sequence[int]
"""A hash of each gradient of a part."""


def audited_parts(fraction: float, parts: int, seed: int, step: int) -> list[int]:
    """Which parts of this step are gone through twice; in the mean over steps such a share of them."""
    generator = Random(f"{seed} {step}")
    return generator.sample(range(parts), int(fraction * parts + generator.random()))


def auditors(owner: int, ranks: int, step: int) -> set[int]:
    """Who goes through it beside its owner; all come to be each other's."""
    return {(owner + 1 + step % (ranks - 1)) % ranks} if ranks > 1 else set()


def faulty_ranks(disputed: Mapping[int, Row], all_rows: Mapping[int, Row]) -> dict[int, int]:
    """Who has differed from what most have, and in which gradient first; where there is no majority that is everybody.

    `disputed` are the rows that differed, by rank, and `all_rows` those of all ranks, who then have gone through the same part.
    """
    counts = Counter(map(tuple, all_rows.values())).most_common(2)
    majority = counts[0][0]
    found = {
        rank: _first_difference(row, majority)
        for rows in (all_rows, disputed)
        for rank, row in rows.items()
        if tuple(row) != majority
    }
    if len(counts) > 1 and counts[0][1] == counts[1][1]:
        found = dict.fromkeys(all_rows, _first_difference(*(row for row, _ in counts)))
    return found


def _first_difference(one: Row, other: Row) -> int:
    return next(index for index, pair in enumerate(zip(one, other, strict=True)) if pair[0] != pair[1])
