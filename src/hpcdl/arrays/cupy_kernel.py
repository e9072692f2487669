"""Generate the CuPy kernel that reduces any number of arrays in one pass.

CuPy's ufuncs take two operands, and first copy one that overlaps the output. An `ElementwiseKernel` does neither.
"""

from __future__ import annotations

from functools import cache
from typing import Any

from hpcdl.arrays.host import HALVES

MAX_TERMS = 64
"""A kernel's parameters may take 4 KiB, and each array takes 32 bytes."""

_EXPRESSIONS = {
    "sum": "total + term",
    "mean": "total + term",
    "prod": "total * term",
    "min": "total < term ? total : term",
    "max": "total > term ? total : term",
    "band": "total & term",
    "bor": "total | term",
    "bxor": "total ^ term",
    "land": "total && term",
    "lor": "total || term",
    "lxor": "!total != !term",
}
_FLOAT32_EXPRESSIONS = {
    "sum": "plus(total, term)",
    "mean": "plus(total, term)",
    "prod": "times(total, term)",
    "min": "is_below(total, term) ? total : term",
    "max": "is_below(term, total) ? total : term",
}
_FLOAT32_ARITHMETIC = r"""
#ifdef __CUDA_ARCH__
#define BINARY(name, instruction, sign) __device__ inline float name(float a, float b) { \
    float c; asm(instruction ".rn.f32 %0, %1, %2;" : "=f"(c) : "f"(a), "f"(b)); return c; }
__device__ inline bool is_below(float a, float b) {
    int c; asm("set.lt.s32.f32 %0, %1, %2;" : "=r"(c) : "f"(a), "f"(b)); return c; }
#else
#define BINARY(name, instruction, sign) __device__ inline float name(float a, float b) { return a sign b; }
__device__ inline bool is_below(float a, float b) { return a < b; }
#endif
BINARY(plus, "add", +) BINARY(minus, "sub", -) BINARY(times, "mul", *) BINARY(over, "div", /)
template <class C> __device__ C plus(C a, C b) { return C(plus(a.real(), b.real()), plus(a.imag(), b.imag())); }
template <class C> __device__ C times(C a, C b) {
    return C(minus(times(a.real(), b.real()), times(a.imag(), b.imag())),
             plus(times(a.real(), b.imag()), times(a.imag(), b.real())));
}
template <class C> __device__ C over(C a, float b) {
    float scale = over(1.0f, b);
    return C(times(plus(a.real(), times(a.imag(), 0.0f)), scale), times(minus(a.imag(), times(a.real(), 0.0f)), scale));
}
"""
"""Arithmetic on float32 and complex64 as NumPy does it. CuPy compiles for NVIDIA with `-ftz=true`, under which C's
operators flush subnormal numbers to zero; a rank would then get another sum than one that adds on the host."""
_IF_NAN = "(isnan(total) | isnan(term)) ? Total(__int_as_float(0x7fffffff))"
"""The minimum and maximum are NaN if any term is. Of 0 and -0 they give the later one, as on the host."""


@cache
def reduction_kernel(op: str, dtype: str, is_float32: tuple[bool, ...], *, divides: bool) -> Any:
    """Return `kernel(*terms, divisor, target)`, which combines the terms from left to right.

    `is_float32` says for each term, and then for the target, whether it is float32 instead of `dtype`. 16-bit floats
    are combined in float32, and rounded once. CuPy compiles the kernel at its first launch.
    """
    import cupy

    *term_types, target_type = ("float32" if flag else "T" for flag in is_float32)
    is_single = dtype in (*HALVES, "float32", "complex64")
    expression = (_FLOAT32_EXPRESSIONS if is_single else _EXPRESSIONS)[op]
    if op in ("min", "max") and "float" in dtype:
        expression = f"{_IF_NAN} : Total({expression})"
    lines = [f"typedef {'float' if dtype in (*HALVES, 'float32') else 'T'} Total;", "Total total = Total(x0), term;"]
    for number in range(1, len(term_types)):
        lines.append(f"term = Total(x{number}); total = Total({expression});")
    if divides:
        lines.append("total = over(total, divisor);" if is_single else "total = total / Total(divisor);")
    is_hip = cupy.cuda.runtime.is_hip
    if is_hip and op == "prod" and dtype in HALVES:
        # Without this barrier, AMD's compiler multiplies and converts by fma(total, term, +0), which turns -0 into +0.
        lines.append('asm("" : "+v"(total));')
    lines.append("target = total;")
    terms = ", ".join(f"{name} x{number}" for number, name in enumerate(term_types))
    parameters = f"{terms}, float32 divisor", f"{target_type} target"
    # A fused multiply-add would round a complex product once where the host rounds twice.
    options = ("-ffp-contract=off",) if is_hip else ("--fmad=false",)
    name = f"hpcdl_{op}_of_{len(term_types)}"
    preamble = _FLOAT32_ARITHMETIC if is_single else ""
    return cupy.ElementwiseKernel(*parameters, "\n".join(lines), name, preamble=preamble, options=options)
