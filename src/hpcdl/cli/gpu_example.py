"""Run examples/gpu.py from any folder, as gpu.sbatch does: python -m hpcdl.cli.gpu_example."""

import runpy
import sys
from importlib import metadata
from pathlib import Path

import hpcdl


def find_example() -> Path:
    """Return the example in the clone that hpcdl runs from, or else where pip has installed it."""
    in_clone = Path(hpcdl.__file__).parents[2] / "examples" / "gpu.py"
    if in_clone.exists():
        return in_clone
    for file in metadata.files("hpcdl") or ():
        if file.match("share/hpcdl/gpu.py"):
            return Path(file.locate())
    sys.exit("the GPU example is not installed: name hpcdl's examples/gpu.py in PROGRAM")


if __name__ == "__main__":
    runpy.run_path(str(find_example()), run_name="__main__")
