"""Check that every case that is not exhaustive has run: `python tests/tools/ci/ran.py RECORD`, the last step of CI.

conftest.py writes RECORD. A line has a word, seconds and a case's name. The word is the case's tier when it is
collected, its outcome with its wall time, or "cpu" with the CPU time of its processes, of which each rank writes one.
"""

import ast
import sys
import zlib
from collections import Counter, defaultdict
from pathlib import Path

COSTLIEST, LISTED = 20, 30


def functions(root):
    """Return the names of all test functions below root/tests, as pytest spells them."""

    def defined(body, prefix):
        for node in body:
            if isinstance(node, ast.ClassDef) and node.name.startswith("Test"):
                yield from defined(node.body, f"{prefix}::{node.name}")
            elif isinstance(node, ast.FunctionDef) and node.name.startswith("test"):
                yield f"{prefix}::{node.name}"

    files = (root / "tests").rglob("test_*.py")
    return {name for file in files for name in defined(ast.parse(file.read_bytes()).body, file.relative_to(root))}


def check(root, record):
    """Print the costliest functions, what has not run, and a checksum of the cases. Return 1 if any is missing."""
    seconds, cases = Counter(), defaultdict(set)
    for line in record.read_text(encoding="utf-8").splitlines():
        word, duration, case = line.split(" ", 2)
        cases[word].add(case)
        seconds[case.partition("[")[0]] += float(duration) if word == "cpu" else 0
    for name, duration in seconds.most_common(COSTLIEST):
        print(f"{duration:5.0f} CPU s {name}")
    ran = cases["passed"] | cases["failed"]
    selected, every = ran | cases["skipped"], functions(root)
    wanted = cases["quick"] | cases["thorough"]
    collected = {case.partition("[")[0] for case in wanted | cases["exhaustive"] | selected}
    missing = wanted - selected | every - collected
    # A test skips where the machine lacks something, such as root or a GPU.
    skipped = {case for case in selected - ran if case.partition("[")[0] in every}
    for what, names in ("only skipped", skipped), ("never selected", missing), ("no case has this id", cases["stale"]):
        for name in sorted(names)[:LISTED]:
            print(f"{what}: {name}")
        if len(names) > LISTED:
            print(f"{what}: {len(names) - LISTED:,} more")
    checksum = zlib.crc32("\n".join(sorted(case.replace(str(root), "") for case in selected)).encode())
    print(f"{len(selected):,} cases of {len(every):,} test functions, with the checksum {checksum:08x}")
    return int(bool(missing or cases["stale"]))


if __name__ == "__main__":
    sys.exit(check(Path(__file__).parents[3], Path(sys.argv[1])))
