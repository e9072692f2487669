"""The lossless code: every bit survives, all implementations give the same bytes, and no input harms the decoder."""

import re
import shutil
import subprocess
from functools import cache
from pathlib import Path

import numpy as np
import pytest
from native_kernel import CAN_COMPILE, awkward, native
from pages import ROOT

from hpcdl.kernel import coding_twin

KERNEL = ROOT / "src/hpcdl/kernel"
DTYPES = ("float16", "bfloat16", "float32")  # in the order of the C kernel's enum
BLOCK = coding_twin.BLOCK
LENGTHS = [*range(72), 127, 128, 129, 1000, BLOCK - 1, BLOCK, BLOCK + 1, 2 * BLOCK + 7, 15_001]


def bits(values, dtype="float32"):
    words = values.astype("float16" if dtype == "float16" else "float32")
    words = words.view(f"u{words.itemsize}")
    return (words >> 16).astype("u2") if dtype == "bfloat16" else words


def autocast(dice, n):
    return (bits(dice.standard_normal(n) * 1e-3) & 0xFFFF0000).view("f4")


def sample(dice, dtype, n):
    """Numbers of random spread and precision, among any share of both zeros, of awkward values, or of one value."""
    words = bits(dice.standard_normal(n) * 2 ** (dice.choice([0, 1, 8]) * dice.uniform(-1, 1, n)), dtype)
    width, kind = 8 * words.itemsize, words.dtype.type
    dropped = dice.integers(0, width - 8, dice.choice([1, n]) or 1).astype(kind)
    words = words >> dropped << dropped
    for other in awkward(dice, dtype, n).view(kind), kind(0), kind(1 << width - 1), kind(dice.integers(1 << width)):
        share = dice.choice([0, 0, 0, 0, 0, 0.001, 0.03, 0.3, 0.9, 0.999])
        run = dice.choice([1, 100])
        words = np.where((dice.random(n) < share).repeat(run)[:n], other, words)
    return words


@cache
def cases(seed=0):
    """Each is a dtype, raw bytes, and the twin's code of them."""
    dice = np.random.default_rng(seed)
    raws = [(dtype, sample(dice, dtype, n)) for dtype in DTYPES for n in LENGTHS + LENGTHS[-7:] * 5]
    every = np.arange(1 << 16, dtype="u2")
    raws += [("float16", every), ("bfloat16", every), ("float32", every.astype("u4") * 0x10001)]
    raws += [(dtype, np.zeros(n, "u4")) for dtype in DTYPES for n in (1, 9, 3 * BLOCK)]
    return [(dtype, raw.tobytes(), coding_twin.pack(dtype, raw)) for dtype, raw in raws]


@pytest.fixture(params=["numpy", "baseline", "widest"])
def code(request):
    if request.param == "numpy":
        yield coding_twin
        return
    kernel = native()
    kernel.use(kernel.instruction_sets()[0 if request.param == "baseline" else -1])
    yield kernel
    kernel.use(kernel.instruction_sets()[-1])


def unaligned(data):
    return memoryview(bytearray(b"\0" + data))[1:]


@pytest.mark.thorough
def test_every_bit_survives_and_all_implementations_give_the_same_code(code):
    for dtype, raw, coded in cases():
        assert code.pack(dtype, unaligned(raw)) == coded, (dtype, len(raw))
        if coded is not None:
            code.unpack(dtype, unaligned(coded), back := unaligned(b"\xa5" * len(raw)))
            assert back == raw and len(coded) < len(raw), (dtype, len(raw))
    assert sum(coded is not None for _, _, coded in cases()) > 0.7 * len(cases())  # most of the others are tiny
    assert all(coded for _, _, coded in cases()[-12:-9])  # every pattern of 16 bits has been through the code


def test_gradients_shrink_as_far_as_promised_also_among_zeros(code):
    dice, n = np.random.default_rng(0), 15_000
    kinds = [
        (0.35, autocast(dice, n)),
        (0.85, dice.standard_normal(n).astype("f4")),
        (0.55, sum(autocast(dice, n) for _ in range(4)) / 4),
        (0.45, dice.standard_normal(n).astype("f2").astype("f4")),
    ]
    for most, values in kinds:
        for zeros in 0, 0.001, 0.02, 0.3, 0.99:
            masked = values * (dice.random(n) >= zeros)  # leaves zeros of both signs
            left = len(code.pack("float32", masked)) / masked.nbytes
            assert left < most * (1 - zeros) + min(0.07, 0.002 + zeros / 2), (most, zeros)
    for dtype, most in ("bfloat16", 0.70), ("float16", 0.89):
        assert len(code.pack(dtype, bits(dice.standard_normal(n), dtype))) < most * 2 * n


@pytest.mark.parametrize("dtype", DTYPES)
def test_random_bits_are_given_up_after_one_block(code, dtype):
    noise = np.random.default_rng(0).bytes(4 * BLOCK)
    assert code.pack(dtype, noise + bytes(40 * BLOCK)) is None
    assert code.pack(dtype, bytes(4 * BLOCK) + noise) is not None


def test_a_wrong_length_is_refused(code):
    for dtype, raw, coded in cases()[::7]:
        for wrong in (b"", coded[:1], coded[: len(coded) // 2], coded[:-1], coded + b"\0") if coded else ():
            with pytest.raises(ValueError, match=f"these {len(wrong)} bytes are not the code of {len(raw)} bytes"):
                code.unpack(dtype, wrong, bytearray(len(raw)))


@pytest.mark.parametrize(("dtype", "n"), [("float64", 8), ("float32", 6), ("bfloat16", 3)])
def test_other_dtypes_and_parts_of_elements_are_refused(code, dtype, n):
    for call in lambda: code.pack(dtype, bytes(n)), lambda: code.unpack(dtype, b"", bytearray(n)):
        with pytest.raises(ValueError, match=f"float32, bfloat16 or float16, got {n} bytes of {dtype}"):
            call()


def decoded(code, dtype, coded, n):
    try:
        code.unpack(dtype, coded, raw := bytearray(n))
    except ValueError:
        return None
    return raw


def test_both_decoders_read_damaged_codes_in_the_same_way():
    dice, verdicts = np.random.default_rng(0), set()
    for dtype, raw, coded in cases():
        for _ in range(3 if coded else 0):
            damaged = bytearray(coded)
            damaged[dice.integers(len(coded))] = dice.integers(dice.choice([5, 256]))
            found = decoded(native(), dtype, damaged, len(raw))
            assert found == decoded(coding_twin, dtype, damaged, len(raw))
            verdicts.add(found is None)
    assert verdicts == {False, True}


def test_endless_steps_are_refused(code):
    assert decoded(code, "float32", bytes([coding_twin.SPARSE]) * 1_000_000, 4 * BLOCK) is None


def build(folder, compiler, *flags):
    """Compile coding_fuzz.c. Of arithmetic.c it needs only the list of instruction sets, which -O0 builds fastest."""
    usual = re.findall(r'"(-[\w=+-]+)"', re.search(r"extra_compile_args=\[.*", (ROOT / "setup.py").read_text())[0])
    sources = [Path(__file__).with_name("coding_fuzz.c"), KERNEL / "coding.c", folder / "sets.o"]
    subprocess.run([compiler, "-O0", "-w", "-c", KERNEL / "arithmetic.c", "-o", sources[-1]], check=True)
    line = [compiler, *usual, "-Wall", "-Wextra", "-Werror", *flags, f"-I{KERNEL}", *sources, "-o", folder / "fuzz"]
    subprocess.run(line, check=True)
    return folder / "fuzz"


def fuzz(*program, mutations, seed=0):
    given = b"".join(
        np.array([DTYPES.index(dtype), len(raw), len(coded) if coded else -1], "<i8").tobytes() + raw + (coded or b"")
        for dtype, raw, coded in cases(seed)
    )
    done = subprocess.run([*program, str(seed), str(mutations)], input=given, capture_output=True)
    assert done.returncode == 0, done.stderr.decode()[:3000]
    count, refused, accepted = map(int, done.stdout.split())
    assert count == len(cases(seed)) and min(refused, accepted) > 20 * mutations


@pytest.mark.exhaustive
@pytest.mark.skipif(not CAN_COMPILE, reason="there is no C compiler")
def test_no_input_makes_the_code_leave_its_buffers(tmp_path, monkeypatch):
    if not Path(subprocess.check_output(["cc", "-print-file-name=libasan.so"], text=True).strip()).exists():
        pytest.skip("the compiler has no libasan.so")
    monkeypatch.setenv("ASAN_OPTIONS", "detect_leaks=0:verify_asan_link_order=0")  # conftest.py preloads a library
    fuzz(build(tmp_path, "cc", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"), mutations=60)


@pytest.mark.exhaustive
@pytest.mark.skipif(
    not (shutil.which("aarch64-linux-gnu-gcc") and shutil.which("qemu-aarch64")),
    reason="apt-get install gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user",
)
def test_the_code_for_aarch64_gives_the_bytes_of_numpy(tmp_path):
    fuzz("qemu-aarch64", build(tmp_path, "aarch64-linux-gnu-gcc", "-static"), mutations=3)
