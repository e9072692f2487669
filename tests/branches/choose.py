"""From what measure.py has recorded, write redundant.txt: slow tests whose every branch the remaining ones take too."""

from collections import Counter, defaultdict
from pathlib import Path

import numpy as np
from record import FOLDER, SIZE, file_of

LIST = Path(__file__).with_name("redundant.txt")
KEPT = tuple(
    f"tests/{each}"
    for each in (
        *("benchmarks/", "cluster/", "collectives/", "comm/", "docs/", "jobs/", "kernel/", "releases/"),
        *("mpi/api/", "mpi/comm/", "mpi/runtime/", "programs/test_scale_benchmark.py"),
        *("programs/test_pytest_plugin.py", "testing/"),
    )
)
"""The collectives, whose results depend on the number of ranks, and tests of what has no probes: C, shell, pages,
and the plugin in a pytest of its own."""
CASE_S, FUNCTION_S = 0.25, 3.0
"""Shorter tests stay. The second limit is for the last case of a test function."""


def choose(seconds, branches, required):
    """Drop the slowest first; a function's last case only after all other cases have had their turn."""
    takers = np.zeros(SIZE, int)
    for each in branches.values():
        takers[each] += 1
    cases = Counter(test.partition("[")[0] for test in seconds)
    chosen = set()
    for least_cases, least_s in ((2, CASE_S), (1, FUNCTION_S)):
        for test in sorted(seconds.keys() - required - chosen, key=lambda test: (-seconds[test], test)):
            function, taken = test.partition("[")[0], branches[test]
            if seconds[test] >= least_s and cases[function] >= least_cases and len(taken) and takers[taken].min() > 1:
                takers[taken] -= 1
                cases[function] -= 1
                chosen.add(test)
    return chosen


def main():
    seconds, required = defaultdict(float), set()
    for line in (FOLDER / "reports").read_text().splitlines():
        kind, duration, outcome, test = line.split(" ", 3)
        seconds[test] += float(duration)
        # A failed test may not have reached all its branches. Some always fail with probes, as under torch.compile.
        if kind == "quick" or outcome == "failed" or test.startswith(KEPT):
            required.add(test)
    branches = {test: np.flatnonzero(np.fromfile(file_of(test), np.uint8)) for test in seconds}
    chosen = choose(seconds, branches, required)
    LIST.write_text("".join(f"{test}\n" for test in sorted(chosen)))
    taken, places = len(np.unique(np.concatenate([*branches.values()]))), (FOLDER / "places").read_text().splitlines()
    print(f"{len(seconds):,} tests reach {taken:,} of {len(places):,} probes.")
    saved_s = sum(seconds[test] for test in chosen)
    print(f"{len(chosen):,} are redundant; they take {saved_s:.0f} of {sum(seconds.values()):.0f} s.")


if __name__ == "__main__":
    main()
