"""Detection of silent data corruption: two ranks compute some micro-batches, and all ranks do if those two disagree."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from random import Random

Hashes = Sequence[int]
"""One hash for each parameter's gradient in a micro-batch."""


def audited_parts(fraction: float, parts: int, seed: int, step: int) -> list[int]:
    """Return the indices of this step's micro-batches that are computed twice: on average `fraction` of them.

    Comparing the two results reveals silent data corruption. All ranks draw the same ones.
    """
    generator = Random(f"{seed} {step}")
    return generator.sample(range(parts), int(fraction * parts + generator.random()))


def auditors(owner: int, ranks: int, step: int) -> set[int]:
    """Return the rank that recomputes a micro-batch of `owner`, as a set that is empty on one rank.

    It rotates with the step, so every rank is eventually checked by every other.
    """
    return {(owner + 1 + step % (ranks - 1)) % ranks} if ranks > 1 else set()


def faulty_ranks(disputed: Mapping[int, Hashes], all_rows: Mapping[int, Hashes]) -> dict[int, int]:
    """Return the ranks that disagree with the majority, each with the index of its first differing gradient.

    `disputed` has the hashes of the two ranks that disagreed, and `all_rows` those of all ranks after they have
    computed the same micro-batch. Without a majority all ranks are returned.
    """
    counts = Counter(map(tuple, all_rows.values())).most_common(2)
    majority = counts[0][0]
    faulty = {
        rank: _first_difference(row, majority)
        for rows in (all_rows, disputed)
        for rank, row in rows.items()
        if tuple(row) != majority
    }
    if len(counts) > 1 and counts[0][1] == counts[1][1]:
        faulty = dict.fromkeys(all_rows, _first_difference(*(row for row, _ in counts)))
    return faulty


def _first_difference(first: Hashes, second: Hashes) -> int:
    """Return the index of the first hash that differs."""
    return next(index for index, pair in enumerate(zip(first, second, strict=True)) if pair[0] != pair[1])
