"""Draw the pictures in docs/pictures: python docs/pictures.py; with --check say which are stale, and fail."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from hpcdl.collectives import schedule
from hpcdl.collectives.draw import drawn, evenly, svg

HERE = Path(__file__).parent / "pictures"
PICTURES: dict[str, tuple[str, int, list[int] | None]] = {
    "ring-5": ("ring", 5, None),
    "halving-8": ("halving", 8, None),
    "folded-6": ("folded", 6, None),
    "binary_blocks-7": ("binary_blocks", 7, None),
    "circulant-5": ("circulant", 5, None),
    "bisection-9": ("bisection", 9, None),
    "rings-6": ("rings", 6, None),
    "bine-8": ("bine", 8, None),
    "doubling-6": ("doubling", 6, None),
    "direct-4": ("direct", 4, None),
    "stream-4": ("stream", 4, None),
    "chain-4": ("chain", 4, None),
    "tree-6": ("tree", 6, None),
    "by_node-4+4": ("by_node", 8, [4, 4]),
    "by_master-3+3": ("by_master", 6, [3, 3]),
}
"""By the file's name: an algorithm, the ranks, the ranks on each node."""


def pictures() -> dict[str, str]:
    """Each file's name and what is to be in it."""
    schedules = {name: evenly(algorithm, ranks, nodes=nodes) for name, (algorithm, ranks, nodes) in PICTURES.items()}
    schedules["stream-4-spared"] = schedule("stream", 4, 3, shares=[1, 1, 1, 0])
    return {f"{name}.svg": svg(drawn(each)) for name, each in schedules.items()}


def stale(folder: Path = HERE) -> list[str]:
    """The files that are not as they would be drawn now, are not there, or belong to no picture."""
    right = pictures()
    there = {file.name: file.read_text(encoding="utf-8") for file in folder.glob("*.svg")}
    return sorted(name for name in {*right, *there} if right.get(name) != there.get(name))


def main() -> int:
    """Draw them, or check them."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--check", action="store_true", help="draw nothing; fail if a picture is stale")
    if parser.parse_args().check:
        wrong = stale()
        if wrong:
            print(
                f"stale in {HERE.name}: {', '.join(wrong)}; draw them anew by python docs/pictures.py", file=sys.stderr
            )
        return 1 if wrong else 0
    for file in HERE.glob("*.svg"):
        file.unlink()
    for name, picture in pictures().items():
        (HERE / name).write_text(picture, encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
