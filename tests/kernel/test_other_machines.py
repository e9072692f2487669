"""The kernel on processors that reorder memory accesses: its flags under a model checker, its arithmetic under qemu."""

import re
import shutil
import subprocess
from itertools import product
from pathlib import Path

import numpy as np
import pytest
from limits import HANG_S
from native_kernel import awkward
from pages import ROOT

from hpcdl.arrays.host import HALVES
from hpcdl.kernel import arithmetic

HERE, KERNEL = Path(__file__).parent, ROOT / "src/hpcdl/kernel"
ALL_FENCES = 0b111111
pytestmark = pytest.mark.thorough


def names(array):
    """The strings of an array in routine.c, which are in the order of the enum."""
    return re.findall(r'"(\w+)"', re.search(rf"{array}\[\] = {{(.*?)}}", (KERNEL / "routine.c").read_text(), re.S)[1])


def cases():
    """Each as reduce.c reads it, with the bytes that NumPy gives."""
    dice = np.random.default_rng(0)
    for (kind, dtype), (code, op), count, n in product(
        enumerate(names("TYPES")), enumerate(names("OPS")), (1, 2, 5), (1, 515)
    ):
        floating = "float" in dtype or "complex" in dtype
        if (floating and op.startswith(("b", "l"))) or ("complex" in dtype and op in ("min", "max")):
            continue
        wide = [dtype in HALVES and dice.random() < 0.3 for _ in range(count + 1)]
        terms = [awkward(dice, "float32" if each else dtype, n) for each in wide[:-1]]
        yield case(kind, code, terms, wide, int(dice.choice([1, 2, 3])) if floating and op == "sum" else 1, dice)
    for dtype in HALVES:
        every = np.arange(1 << 16, dtype=np.uint16).view(arithmetic.stored_as(dtype))
        yield case(names("TYPES").index(dtype), 0, [every, np.roll(every, 777)], [False] * 3, 1, dice)


def case(kind, code, terms, wide, divisor, dice):
    dtype, op = names("TYPES")[kind], names("OPS")[code]
    stored = arithmetic.stored_as(dtype)
    right = np.empty(len(terms[0]), "float32" if wide[-1] else stored)
    arithmetic.reduce(right, terms, dtype, op, divisor)
    mask = sum(each << place for place, each in enumerate(wide))
    header = np.array([kind, code, len(terms), len(right), divisor, stored.itemsize, mask, dice.integers(16)], "<i8")
    return (
        (dtype, op, len(terms), divisor, wide),
        b"".join(each.tobytes() for each in (header, *terms)),
        right.tobytes(),
    )


@pytest.mark.skipif(
    not (shutil.which("aarch64-linux-gnu-gcc") and shutil.which("qemu-aarch64")),
    reason="apt-get install gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user",
)
def test_the_arithmetic_for_aarch64_gives_the_bits_of_numpy(tmp_path):
    flags = re.findall(r'"(-[\w=+-]+)"', re.search(r"extra_compile_args=\[.*", (ROOT / "setup.py").read_text())[0])
    sources, program = [HERE / "reduce.c", KERNEL / "arithmetic.c"], tmp_path / "reduce"
    compiler = ["aarch64-linux-gnu-gcc", *flags, "-Wall", "-Wextra", "-Werror", "-static", f"-I{KERNEL}"]
    subprocess.run([*compiler, *sources, "-o", program], check=True)
    every = list(cases())
    given = b"".join(data for _, data, _ in every)
    output = subprocess.run(["qemu-aarch64", program], input=given, capture_output=True, check=True).stdout
    for what, _, right in every:
        assert output[: len(right)] == right, what
        output = output[len(right) :]
    assert len(every) > 400 and not output


@pytest.fixture(scope="module")
def check(tmp_path_factory):
    """Runs Relacy on the protocol, and returns what it has found: nothing, a data race, or a wrong value."""
    if not (shutil.which("g++") and Path("/usr/include/relacy").exists()):
        pytest.skip("apt-get install g++ relacy-dev")
    program = tmp_path_factory.mktemp("relacy") / "protocol"
    # Relacy switches stacks by longjmp, which the fortified one refuses.
    subprocess.run(
        ["g++", "-std=c++11", "-O1", "-w", "-U_FORTIFY_SOURCE", HERE / "protocol.cpp", "-o", program], check=True
    )

    def check(*words):
        done = subprocess.run([program, *map(str, words)], capture_output=True, text=True, timeout=HANG_S)
        found = re.search("DATA RACE|USER ASSERT FAILED|UNINIT", done.stdout)
        assert bool(found) == bool(done.returncode), done.stdout[:2000]
        return found and found[0]

    return check


@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.exhaustive
def test_the_memory_orders_of_the_c_kernel_suffice_and_are_needed(check, ranks):
    source = (KERNEL / "queue.c").read_text()
    (load,), (store,) = (
        re.findall(rf"atomic_{kind}_explicit\(.*memory_order_(\w+)", source) for kind in ("load", "store")
    )
    assert check(ranks, load, store, 0) is None
    assert check(ranks, "relaxed", store, 0) and check(ranks, load, "relaxed", 0)


@pytest.mark.parametrize("ranks", [2, 3])
@pytest.mark.exhaustive
def test_the_fences_of_the_numpy_path_suffice(check, ranks):
    assert len(re.findall(r"^ +fence\(\)$", (KERNEL / "twin.py").read_text(), re.M)) == ALL_FENCES.bit_length()
    assert check(ranks, "relaxed", "relaxed", ALL_FENCES) is None
    for left_out in (0b000010, 0b000100, 0b010000, 0b100000):
        assert check(ranks, "relaxed", "relaxed", ALL_FENCES ^ left_out)
