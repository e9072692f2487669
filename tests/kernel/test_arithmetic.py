"""The C kernel, by each instruction set, gives the bits of its NumPy twin; and those are right."""

from functools import reduce
from itertools import product

import numpy as np
import pytest
from native_kernel import awkward, native

from hpcdl.arrays.host import HALVES, TYPES
from hpcdl.kernel import twin
from hpcdl.kernel.arithmetic import UFUNCS, stored_as
from hpcdl.kernel.instructions import BARRIER, PLAIN, PREFETCH, STREAM, Move


@pytest.fixture(params=["baseline", "avx2", "avx512"])
def kernel(request):
    module = native()
    if request.param not in module.instruction_sets():
        pytest.skip(f"this processor has no {request.param}")
    module.use(request.param)
    yield module
    module.use(module.instruction_sets()[-1])


def ops_of(dtype):
    ordered = ["sum", "prod"] + ["min", "max"] * ("complex" not in dtype)
    return ordered + ["band", "bor", "bxor", "land", "lor", "lxor"] * ("int" in dtype or dtype == "bool")


def moved(module, terms, dtype, op, divisor=1, *, wide=False, offset=0, into=None, chunk=1 << 20, how=PLAIN):
    """The result of one move. Each buffer ends with its last element, so that a sanitizer sees any access beyond."""
    n, kind = len(terms[0]), np.dtype("float32") if wide else stored_as(dtype)
    arrays = [*terms, np.zeros(n, kind)]
    buffers = tuple(np.frombuffer(b"\xaa" * offset + each.tobytes(), np.uint8).copy() for each in arrays)
    operands = [(number, offset, dtype in HALVES and each.itemsize == 4) for number, each in enumerate(arrays)]
    target = operands[-1 if into is None else into]
    move = Move(target, tuple(operands[:-1]), n, divisor, how)
    module.Routine([move], dtype, op, chunk, n // chunk + 1).run(buffers)
    assert (buffers[target[0]][:offset] == 0xAA).all()
    return np.frombuffer(buffers[target[0]].tobytes()[offset:], arrays[target[0]].dtype)


@pytest.mark.parametrize("dtype", TYPES)
def test_both_paths_give_the_same_bits(kernel, dtype):
    dice = np.random.default_rng(TYPES.index(dtype))
    for op, count, n in product(ops_of(dtype), (1, 2, 3, 5), (0, 1, 33, 515, 8259)):  # AVX-512 takes only the last
        for mixed in (False, True) if dtype in HALVES else (False,):
            terms = [awkward(dice, "float32" if mixed and dice.random() < 0.5 else dtype, n) for _ in range(count)]
            if op.startswith("l"):
                terms = [each * (dice.random(n) < 0.5) for each in terms]
            divides = op == "sum" and ("float" in dtype or "complex" in dtype)
            options = {
                "divisor": int(dice.choice([1, 2, 3, 7])) if divides else 1,
                "wide": mixed and dice.random() < 0.5,
                "offset": int(dice.integers(64)),
                "into": int(dice.integers(count)) if dice.random() < 0.5 else None,
                "chunk": int(dice.choice([200, 9000] if n < 999 else [9000])),
                "how": int(dice.choice([PLAIN, PREFETCH])),
            }
            ours, reference = (moved(module, terms, dtype, op, **options) for module in (kernel, twin))
            assert ours.tobytes() == reference.tobytes(), (op, count, n, options)


def test_a_streaming_copy_of_any_length_and_alignment_is_exact(kernel):
    source = np.random.default_rng(0).integers(1, 256, 5000, np.uint8)
    for offset, n in product(range(65), (0, 1, 15, 63, 64, 65, 127, 128, 200, 5000)):
        assert (moved(kernel, [source[:n]], "uint8", "sum", offset=offset, how=STREAM) == source[:n]).all()


def around_every(dtype):
    """As float32: every 16-bit float, the ties between neighbours, and the numbers next to those."""
    every = moved(twin, [np.arange(1 << 16, dtype=np.uint16).view(stored_as(dtype))], dtype, "sum", wide=True)
    with np.errstate(all="ignore"):
        ties = np.append((every[1:].astype(float) + every[:-1]) / 2, 65520).astype(np.float32)
    return np.concatenate([every, ties, np.nextafter(ties, np.float32(0)), np.nextafter(ties, np.float32(np.inf))])


@pytest.mark.parametrize("dtype", HALVES)
def test_every_16_bit_float_is_widened_and_rounded_alike(kernel, dtype):
    every = np.arange(1 << 16, dtype=np.uint16).view(stored_as(dtype))
    for terms, wide in (([every], True), ([around_every(dtype)], False), ([every, np.roll(every, 777)], False)):
        ours, reference = (moved(module, terms, dtype, "sum", wide=wide) for module in (kernel, twin))
        assert ours.tobytes() == reference.tobytes()


@pytest.mark.parametrize("dtype", HALVES)
def test_16_bit_means_are_those_of_torch_in_float32(dtype):
    torch = pytest.importorskip("torch", reason="torch is not installed")
    kind, dice = getattr(torch, dtype), np.random.default_rng(0)

    def tensor(x):
        return torch.from_numpy(x.copy()) if x.itemsize == 4 else torch.from_numpy(x.view(np.int16).copy()).view(kind)

    for terms in ([around_every(dtype)], [awkward(dice, dtype, 50_000) for _ in range(3)]):
        right = (sum(tensor(each).float() for each in terms) / len(terms)).to(kind)
        ours = tensor(moved(twin, terms, dtype, "sum", len(terms)))
        torch.testing.assert_close(ours, right, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("dtype", [each for each in TYPES if each not in HALVES])
def test_other_types_are_reduced_as_numpy_does(dtype):
    dice = np.random.default_rng(1)
    for op in ops_of(dtype):
        terms = [awkward(dice, dtype, 300) for _ in range(3)]
        if op.startswith("l"):
            terms = [each * (dice.random(300) < 0.5) for each in terms]
        if "complex" in dtype and op == "prod":  # exact, whether or not NumPy fuses
            terms = [(dice.integers(-9, 9, (300, 2)) @ [1, 1j]).astype(dtype) for _ in range(3)]
        with np.errstate(all="ignore"):
            np.testing.assert_array_equal(moved(twin, terms, dtype, op), reduce(getattr(np, UFUNCS[op]), terms))


def test_the_kernel_refuses_what_would_reach_beyond_its_buffers():
    module, copy = native(), Move((0, 0, False), ((1, 4, False),), 2)
    routine = module.Routine([copy], "float32", "sum", 2, 1)
    for buffers in ((bytearray(7), bytes(12)), (bytearray(8), bytes(11)), (bytearray(8),), (bytes(8), bytes(12))):
        with pytest.raises((ValueError, BufferError)):
            routine.run(buffers)
    for wrong in ({"length": -1}, {"length": 1 << 62}, {"target": (0, -4, False)}, {"sources": ()}, {"divisor": 0}):
        with pytest.raises(ValueError, match="not a"):
            module.Routine([copy._replace(**wrong)], "float32", "sum", 2, 1)
    queue = module.Queue(bytearray(8192), 0, 1, 8192, 64)
    for slot in ((~1, 0, False), (~0, 60, False)):
        routine = module.Routine([copy._replace(target=slot), BARRIER], "float32", "sum", 2, 1)
        with pytest.raises(ValueError, match="the queue has 1 of 64"):
            queue.start(0, routine, (None, bytes(12)), 0)
        with pytest.raises(ValueError, match="needs a queue"):
            routine.run((None, bytes(12)))
    with pytest.raises(ValueError, match="do not hold"):
        module.Queue(bytearray(8192), 0, 2, 8192, 64)
