"""Ask pip whether the documented install lines for GPUs resolve: python tests/gpu/extras.py. It needs PyPI, and no GPU.

Each extra is tried without torch, and beside the newest torch that PyPI has for its CUDA version. Nothing is installed
but a recent pip, which reads the packages' metadata without downloading them.
"""

import json
import re
import subprocess
import sys
import tempfile
import venv
from pathlib import Path

ROOT = Path(__file__).parents[2]
NEWEST_TORCH = re.search(r"(?m)^torch==(\S+)", (ROOT / "requirements-newest.txt").read_text())[1]
LAST_TORCH_FOR_CUDA_12 = re.search(r"LAST_TORCH_FOR_CUDA_12=(\S+)", (ROOT / "tests/gpu/install.sh").read_text())[1]

# With === pip takes no local version, such as 2.16.0+cpu.
LINES = [
    (".[cuda12]", "nvidia-nccl-cu12"),
    (".[cuda13]", "nvidia-nccl-cu13"),
    (".[cuda12]", f"torch==={LAST_TORCH_FOR_CUDA_12}"),
    (".[cuda12]", f"torch==={NEWEST_TORCH}"),
    (".[cuda13]", f"torch==={NEWEST_TORCH}"),
    (".[nccl]", f"torch==={NEWEST_TORCH}"),
]


def resolves(python, line):
    """Print what pip would install of the main packages. Return whether it resolves, with exactly one NCCL."""
    options = "--dry-run", "--quiet", "--report", "-"
    done = subprocess.run([python, "-m", "pip", "install", *options, *line], cwd=ROOT, stdout=subprocess.PIPE)
    packages = [] if done.returncode else [each["metadata"] for each in json.loads(done.stdout)["install"]]
    found = [
        f"{each['name']} {each['version']}" for each in packages if re.search("torch|cupy|nccl|cublas", each["name"])
    ]
    is_right = sum(each.startswith("nvidia-nccl") for each in found) == 1
    print("ok    " if is_right else "FAILED", *line, "->", ", ".join(sorted(found)), flush=True)
    return is_right


def main():
    with tempfile.TemporaryDirectory() as folder:
        venv.create(folder, with_pip=True)
        python = f"{folder}/bin/python"
        subprocess.run([python, "-m", "pip", "install", "--quiet", "--upgrade", "pip>=25.3"], check=True)
        results = [resolves(python, line) for line in LINES]
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main())
