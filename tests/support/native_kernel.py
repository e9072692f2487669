"""The kernel's two implementations, and numbers that are hard for both."""

import shutil
import sysconfig
from importlib import import_module
from pathlib import Path

import numpy as np
import pytest

from hpcdl.kernel.arithmetic import stored_as

CAN_COMPILE = bool(shutil.which("cc")) and Path(sysconfig.get_path("include"), "Python.h").exists()


def native():
    """The C kernel. Where it can be built, its absence is a failure: setup.py ignores a build that fails."""
    if not CAN_COMPILE:
        return pytest.importorskip("hpcdl.kernel._native", reason="there is no C compiler, or no Python.h")
    return import_module("hpcdl.kernel._native")


def awkward(dice, dtype, n):
    """Ordinary numbers among random bits, NaNs of any sign and payload, infinities, both zeros and denormals."""
    stored = stored_as(dtype)
    if dtype == "bool":
        return dice.integers(0, 2, n).astype(bool)
    if stored.kind == "c":
        return awkward(dice, f"float{4 * stored.itemsize}", 2 * n).view(stored)
    bits = np.frombuffer(dice.bytes(n * stored.itemsize), f"u{stored.itemsize}").copy()
    if "float" in dtype:
        real = np.dtype("float32" if dtype == "bfloat16" else dtype)

        def pattern(values):
            found = np.array(values, real).view(f"u{real.itemsize}")
            return (found >> 16 if dtype == "bfloat16" else found).astype(bits.dtype)

        edges = pattern([0.0, -0.0, np.inf, -np.inf, np.nan, np.finfo(real).max, np.finfo(real).tiny, 1])
        special = dice.choice(edges, n) + dice.choice([0, 0, 1, 3], n).astype(bits.dtype)
        bits = np.choose(dice.integers(0, 3, n), [bits, special, pattern(dice.standard_normal(n))])
    return bits.view(stored)
