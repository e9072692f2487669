"""Jobs beside each other."""

from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor


def side_by_side[Case, Result](run: Callable[[Case], Result], cases: Collection[Case]) -> dict[Case, Result]:
    """Run the jobs of all cases at the same time: for those that mostly wait."""
    with ThreadPoolExecutor(len(cases)) as pool:
        return dict(zip(cases, pool.map(run, cases), strict=True))
