"""Lists of names and numbers, as messages show them."""

from collections.abc import Iterable, Sequence
from itertools import groupby


def join_first_few(names: Sequence[str], limit: int) -> str:
    """Join the first `limit` names with commas, and append how many more there are."""
    more = f" and {len(names) - limit} more" if len(names) > limit else ""
    return ", ".join(names[:limit]) + more


def format_runs(numbers: Iterable[int]) -> list[str]:
    """Format each run of consecutive integers as a range, such as ["0-3", "7"]."""
    # Within a consecutive run, a number minus its index is constant.
    runs = [[n for _, n in run] for _, run in groupby(enumerate(numbers), lambda pair: pair[1] - pair[0])]
    return [f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs]


def format_ranks(ranks: Sequence[int]) -> str:
    """Format ranks for a message, as in "rank 3" or "ranks 1, 2"."""
    return f"rank{'s' * (len(ranks) != 1)} {', '.join(map(str, ranks)) or 'none'}"
