"""Compile hpcdl's GPU kernels with the real NVRTC and hipRTC: make test-nvrtc. It needs no GPU.

The arguments name architectures, such as 80 for NVIDIA's and gfx90a for AMD's.

CuPy generates the source for each type, operation, mix of 16- and 32-bit terms and width of index. The status is 1
unless all compile, the parameters of the widest fit into 4 KiB, no product has a fused multiply-add, and no sum or mean
of real numbers has one or an approximate division. Nor may arithmetic or an ordering flush subnormal numbers. For AMD,
only the products are searched for fused operations, as it divides by them.
The kernels of one type share a file, to save time.
"""

import re
import sys
import warnings
from itertools import product
from unittest.mock import patch

import cupy
import hiprtc
import ml_dtypes
import numpy as np
from cupy._core import _kernel
from cupy.cuda import compiler

from hpcdl.arrays.cupy_kernel import _EXPRESSIONS, MAX_TERMS, reduction_kernel
from hpcdl.arrays.host import HALVES, TYPES
from hpcdl.arrays.vector import check_op
from hpcdl.errors import UnsupportedArrayError

ARRAY, INDEXER, SCALAR = 1, 2, 3  # the kinds of CuPy's kernel arguments
WIDENS_DIVISOR = "cvt.ftz.f64.f32"  # the only float32 in a kernel of float64, and a number of ranks
warnings.simplefilter("ignore")


class CaughtError(Exception):
    """Holds the source and the options that CuPy was about to compile."""


def catch(source, options, *_, **__):
    raise CaughtError(source, options)


compiler._compile_using_nvrtc_no_warning = catch
compiler._get_arch = lambda: "80"  # these two would ask the GPU
compiler._get_arch_for_options_for_nvrtc = lambda arch=None: ("-arch=sm_80", "cubin")


def source_of(op, name, flags, short_index, *, is_hip):
    """Return the source that CuPy generates for a kernel, the options that it passes on, and those that hpcdl adds."""
    stored = np.dtype(ml_dtypes.bfloat16 if name == "bfloat16" else name)
    *terms, target = (np.dtype("float32") if flag or name == "float32" else stored for flag in flags)
    is_float32 = tuple(each == np.float32 for each in (*terms, target))
    with patch.object(cupy.cuda.runtime, "is_hip", is_hip):
        kernel = reduction_kernel.__wrapped__(op, name, is_float32, divides=op == "mean")
    type_map = kernel._decide_params_type((*terms, None), (target,))[2]
    arrays = [_kernel._ArgInfo(ARRAY, cupy.ndarray, dtype, 1, True, short_index) for dtype in (*terms, target)]
    scalar = _kernel._ArgInfo(SCALAR, cupy._core._scalar.CScalar, np.dtype("float32"), 0, True, True)
    indexer = _kernel._ArgInfo(INDEXER, cupy._core._carray.Indexer, None, 1, True, short_index)
    arguments = (*arrays[:-1], scalar, arrays[-1], indexer)
    generate = _kernel._get_elementwise_kernel_code.__wrapped__  # its cache would ask for the current GPU
    try:
        code = generate(arguments, type_map, kernel.params, kernel.operation, kernel.name, kernel.preamble)
        cupy._core.core.compile_with_cache(code, () if is_hip else kernel.kwargs["options"])  # it asks NVRTC first
    except CaughtError as caught:
        return *caught.args, kernel.kwargs["options"]


def cases(name):
    for op in _EXPRESSIONS:
        try:
            check_op(op, name)
        except UnsupportedArrayError:
            continue
        yield op, (False,) * 4, True
        if op == "sum":
            yield op, (False,) * 3, False
        if op == ("mean" if "float" in name or "complex" in name else "sum"):
            yield op, (False,) * (MAX_TERMS + 1), True
        if op == "mean":
            yield op, (False,) * 2, True
        if name in HALVES and op in ("sum", "mean", "prod"):
            for flags in product((False, True), repeat=3):
                yield op, flags, True


def file_of(name, *, is_hip):
    """Return one source with all kernels of a type, their number, all of CuPy's options, and hpcdl's among them."""
    includes, bodies = {}, []
    for number, (op, flags, short_index) in enumerate(cases(name)):
        source, options, hpcdl_options = source_of(op, name, flags, short_index, is_hip=is_hip)
        includes |= dict.fromkeys(re.findall(r"#include.*", source))
        body = re.sub(r"(hpcdl_\w+)", rf"\1_{number}", re.sub(r"#include.*", "", source))
        bodies.append(f"namespace n{number} {{{body}}}")
    return "\n".join([*includes, *bodies]), len(bodies), options, hpcdl_options


def check_for_nvidia(name, arch):
    """Compile the kernels of a type. Return their number, and whether they pass."""
    source, count, options, _ = file_of(name, is_hip=False)
    program = compiler._NVRTCProgram(source, "k.cu", method="cubin")
    program.compile((*options, f"-arch=sm_{arch}", "--device-as-default-execution-space"))
    ptx = cupy.cuda.nvrtc.getPTX(program.ptr).decode()
    widest, fused = 0, set()
    for kernel, text in re.findall(r"\.entry (\w+)(.*?)\n}\n", ptx, re.DOTALL):
        widest = max(widest, 8 + sum(map(int, re.findall(r"_param_\d+\[(\d+)\]", text))))
        if re.search(r"fma\.|div\.(approx|full)", text):
            fused.add(kernel.split("_")[1])
    instructions = re.findall(r"\b(?:add|sub|mul|div|rcp|min|max|cvt|setp?\.[lg][te]\b)\S*\.ftz\S*", ptx)
    flushing = sorted({*instructions} - {WIDENS_DIVISOR})
    found = f"parameters {widest} bytes, fused: {sorted(fused)}, flushing: {flushing}"
    print(f"{name}, sm_{arch}: {count} kernels, {found}", flush=True)
    return count, widest <= 4096 and not flushing and not fused - ({"mean"} if name == "complex128" else set())


def check_for_amd(name, arch):
    """As `check_for_nvidia`."""
    if name == "bfloat16" and not hiprtc.has_bfloat16():
        print(f"{name}, {arch}: not compiled, as ROCM_HOME lacks hip_bf16.h", flush=True)
        return 0, True
    source, count, _, options = file_of(name, is_hip=True)
    kernels = hiprtc.assembly_of_kernels(source, options, arch)
    fused = {kernel.split("_")[1] for kernel, text in kernels.items() if re.search(hiprtc.FUSED, text)}
    print(f"{name}, {arch}: {len(kernels)} kernels, fused: {sorted(fused)}", flush=True)
    return count, len(kernels) == count and "prod" not in fused


def main():
    total = failures = 0
    for name, arch in product(TYPES, sys.argv[1:] or ["80", "gfx90a"]):
        check = check_for_amd if arch.startswith("gfx") else check_for_nvidia
        count, passes = check(name, arch)
        total += count
        failures += not passes
    print(total, "kernels; CuPy", cupy.__version__)
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
