"""`make run-gpu` starts a rank for each GPU that a program would see."""

import os
import subprocess
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[1] / "gpu/count_gpus.sh"


@pytest.mark.parametrize(
    ("installed", "visible", "count"),
    [
        (8, None, 8),
        (8, "2,3", 2),
        (8, "", 0),
        (8, "-1", 0),
        (8, "0,1,-1,2", 2),
        (8, "7,8", 1),
        (8, "GPU-8932f937,GPU-1a2b,MIG-5c89852c", 3),
        (0, "GPU-8932f937", 0),
    ],
)
def test_only_visible_gpus_count(tmp_path, installed, visible, count):
    smi = tmp_path / "nvidia-smi"
    smi.write_text("#!/bin/sh\n" + "".join(f"echo 'GPU {n}: A100 (UUID: GPU-{n})'\n" for n in range(installed)))
    smi.chmod(0o755)
    env = {"PATH": f"{tmp_path}:{os.environ['PATH']}"} | ({} if visible is None else {"CUDA_VISIBLE_DEVICES": visible})
    assert int(subprocess.check_output([SCRIPT], env=env)) == count
