"""Compile hpcdl's GPU kernel with the real NVRTC and hipRTC: make test-nvrtc. It needs no GPU.

The arguments name architectures, such as 80 for NVIDIA's and gfx90a for AMD's.

The status is 1 unless it compiles for each type and reduction, by hpcdl's own calls of the compilers. For NVIDIA it
must have no fused multiply-add, no approximate division, no flushing of subnormal numbers and no local memory. For AMD,
only the products are searched for fused operations, as it divides by them, and its runtime must have each function.
"""

import contextlib
import os
import re
import sys
import tempfile
from itertools import product
from pathlib import Path

import nvidia

from hpcdl.arrays.host import TYPES
from hpcdl.arrays.vector import check_op
from hpcdl.errors import UnsupportedArrayError
from hpcdl.kernel.arithmetic import UFUNCS
from hpcdl.runtime.gpu import driver
from hpcdl.runtime.gpu.kernels import options_for, source

UNWANTED = r"fma\.\S*|div\.(?:approx|full)\S*|\S*\.ftz\S*|\.local"
AMD_FUSED = r"\bv_(?:pk_)?fma\w*_f(?:16|32|64)"
"""The instructions that round a product and a sum once. v_mad and v_mac round twice."""


def reductions(dtype):
    """Yield the kernel's function for each reduction of a type."""
    for op, function in UFUNCS.items():
        with contextlib.suppress(UnsupportedArrayError):
            check_op(op, dtype)
            if op != "mean":
                yield function


def problems_for_nvidia(options, arch):
    (library,) = (file for folder in nvidia.__path__ for file in Path(folder).glob("*/lib/libnvrtc.so.*"))
    compiler = driver.Compiler(str(library), is_rocm=False)
    assert compiler.compile(source(), [*options, compiler.target_for(int(arch))]).startswith(b"\x7fELF")
    return {*re.findall(UNWANTED, compiler.compile(source(), [*options, f"-arch=compute_{arch}"]).decode())}


def problems_for_amd(options, arch):
    compiler = driver.Compiler(f"{Path(os.environ['ROCM_HOME']).resolve()}/lib/libhiprtc.so", is_rocm=True)
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):  # where it saves the assembly
        compiler.compile(source(), [*options, f"--offload-arch={arch}", "-save-temps"])
        assembly = "".join(file.read_text() for file in Path(folder).glob("*.s"))
    assert "hpcdl_moves" in assembly
    # Division by the number of ranks is in each kernel, so a fused product would add to those of the sum.
    return re.findall(AMD_FUSED, assembly)


def check_for_amd(dtype, arch):
    found = {function: problems_for_amd(options_for(dtype, function), arch) for function in reductions(dtype)}
    return {"fused products"} if len(found["multiply"]) > len(found["add"]) else set()


def check_for_nvidia(dtype, arch):
    return {each for function in reductions(dtype) for each in problems_for_nvidia(options_for(dtype, function), arch)}


def check_names_for_amd():
    """Raise AttributeError unless AMD's runtime has each function of the driver that hpcdl calls."""
    runtime = driver._Library(f"{os.environ['ROCM_HOME']}/lib/libamdhip64.so", str, is_rocm=True)
    for name in {*re.findall(r"\bcu[A-Z]\w+", Path(driver.__file__).read_text())}:
        runtime.unchecked(name)


def main():
    architectures = sys.argv[1:] or ["80", "gfx90a"]
    if any(arch.startswith("gfx") for arch in architectures):
        check_names_for_amd()
    failures = 0
    for dtype, arch in product(TYPES, architectures):
        problems = (check_for_amd if arch.startswith("gfx") else check_for_nvidia)(dtype, arch)
        print(f"{dtype}, {arch}: {', '.join(sorted(problems)) or 'passed'}", flush=True)
        failures += bool(problems)
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
