"""Run examples/gpu.py, for job files that name this file, also from a copy of this folder."""

import runpy
import sys
from importlib import metadata
from pathlib import Path

import hpcdl


def find_example() -> Path:
    """Return the example in this file's clone, else in the clone that hpcdl runs from, else as pip has installed it."""
    for clone in (Path(__file__).resolve().parents[1], Path(hpcdl.__file__).parents[2]):
        if (clone / "examples/gpu.py").exists():
            return clone / "examples/gpu.py"
    for file in metadata.files("hpcdl") or ():
        if file.match("share/hpcdl/gpu.py"):
            return Path(file.locate())
    sys.exit(f"gpu.py: the example is not installed; copy hpcdl's examples/gpu.py over {__file__}")


if __name__ == "__main__":
    runpy.run_path(str(find_example()), run_name="__main__")
