"""Fail unless every library that the GPU tests need can be used: without one, its tests would only skip."""

import sys
from importlib.util import find_spec
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "support"))

from gpus import is_rocm, why_no_nccl, with_cupy, with_torch

from hpcdl.runtime.gpu.nccl import library as nccl


def problems():
    if isinstance(cupy := with_cupy(), str):
        yield cupy
    elif not is_rocm() and (problem := why_no_nccl()):
        yield f"{problem}: with Python 3.14, pip install '.[nccl]', and {nccl.how_to_install()}"
    if isinstance(torch := with_torch(), str):
        yield f"{torch}: install a build for this GPU and driver, as https://pytorch.org/get-started says"
    yield from (f"{name} is not installed" for name in ("ml_dtypes", "safetensors") if not find_spec(name))


if __name__ == "__main__":
    if found := [*problems()]:
        sys.exit("\n  ".join([f"The GPU tests cannot run with {sys.executable}:", *found]))
