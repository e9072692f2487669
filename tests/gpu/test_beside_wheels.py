"""The emulators work beside NVIDIA's wheels, which PyPI's torch brings."""

import subprocess
import sys
from pathlib import Path

import pytest
from limits import HANG_S

WHEEL = "nvidia-cuda-runtime==13.0.96"  # of 2 MB, with CUDA's headers
PROGRAM = """
import site, sys
site.PREFIXES.insert(0, sys.argv[1])
import cupy
from hpcdl.runtime.gpu.nccl import library as nccl
print((cupy.ones(2) + 1).get(), nccl.load().get_version() > 0)
"""


@pytest.mark.exhaustive
@pytest.mark.real_start
def test_cupy_compiles_and_nccl_loads_beside_nvidias_wheels(fakecuda, tmp_path, monkeypatch):
    install = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--ignore-installed"]
    subprocess.run([*install, "--prefix", tmp_path, WHEEL], check=True, timeout=HANG_S)
    (wheels,) = Path(tmp_path).glob("lib*/python*/site-packages/nvidia")
    (wheels / "nccl/lib").mkdir(parents=True)
    (wheels / "nccl/lib/libnccl.so.2").write_text("in place of a wheel of 200 MB")
    monkeypatch.setenv("CUPY_CACHE_DIR", str(tmp_path / "cache"))
    done = subprocess.run([sys.executable, "-c", PROGRAM, tmp_path], capture_output=True, text=True, timeout=HANG_S)
    assert done.stdout == "[2. 2.] True\n", done.stderr
