"""Check that every test function has run: `python tests/ci/ran.py RECORD`, the last step of CI.

RECORD has a line for each case that any step has run, written by conftest.py: its outcome, its seconds and its name.
"""

import ast
import sys
from collections import Counter
from pathlib import Path

SLOWEST = 20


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
    """Print the slowest functions and those that have not run. Return 1 if no step has selected one of them."""
    seconds, skipped = Counter(), set()
    for line in record.read_text(encoding="utf-8").splitlines():
        outcome, duration, case = line.split(" ", 2)
        if outcome == "skipped":
            skipped.add(case.partition("[")[0])
        else:
            seconds[case.partition("[")[0]] += float(duration)
    for name, duration in seconds.most_common(SLOWEST):
        print(f"{duration:5.0f} s {name}")
    every = functions(root)
    missing = every - seconds.keys()
    for name in sorted(missing):
        # A test skips where the machine lacks something, such as root or a GPU.
        print(f"{'only skipped' if name in skipped else 'never selected'}: {name}")
    print(f"{len(every) - len(missing):,} of {len(every):,} test functions have run")
    return int(bool(missing - skipped))


if __name__ == "__main__":
    sys.exit(check(Path(__file__).parents[1], Path(sys.argv[1])))
