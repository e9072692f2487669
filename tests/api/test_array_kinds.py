"""What counts as an array, in what layout, of what type; and what is refused on every rank before any data moves."""

from __future__ import annotations

import array
import re
import warnings
from collections.abc import Callable
from itertools import product
from random import Random
from typing import Any

import numpy as np
import pytest
from cases import FORMS, call
from mpi4py import MPI

import hpcdl
from hpcdl import collectives

torch = pytest.importorskip("torch", reason="torch is not installed")
pytestmark = [pytest.mark.ranks(2), pytest.mark.thorough(only=["np1", "np4", "np7"])]


# ---- layouts -------------------------------------------------------------------------------------------------------


def test_views_of_any_shape_and_stride(comm: MPI.Intracomm) -> None:
    """What lies between their elements is left alone; the same ones on all ranks."""
    dice = Random(0)
    for number in range(100):
        axes = [(dice.randrange(5), dice.choice([-2, -1, 1, 2, 3])) for _ in range(dice.randrange(5))]
        base = np.full([length * abs(step) for length, step in axes], -5)
        x = base[(*(slice(None, None, step) for _, step in axes), ...)]
        x = x.transpose(dice.sample(range(x.ndim), x.ndim))
        values = np.arange(x.size).reshape(x.shape)
        x[...] = values + comm.rank
        hpcdl.allreduce(torch.from_numpy(x) if number % 2 and min(x.strides, default=0) >= 0 else x, comm)
        assert (x == 2 * values + 1).all(), axes
        assert (base == -5).sum() == base.size - x.size, axes


def test_elements_meet_by_index_whatever_their_order_in_memory(comm: MPI.Intracomm) -> None:
    values = np.arange(6).reshape(2, 3)
    x = np.asfortranarray(values) if comm.rank % 2 == 0 else values.copy()
    out = np.zeros((2, 3), int, order="F")
    hpcdl.allreduce(x, comm, out=out)
    assert (out == values * 2).all()
    hpcdl.allreduce(x, comm)
    assert (x == values * 2).all()


@pytest.mark.ranks(1, 2)
def test_arrays_whose_elements_share_memory_may_be_sent_and_take_no_result(comm: MPI.Intracomm) -> None:
    ones, out = torch.ones(()).expand(4), torch.empty(4)  # such is the gradient of a sum
    assert hpcdl.allreduce(ones, comm, out=out).tolist() == [comm.size] * 4
    diagonal = np.lib.stride_tricks.as_strided(np.arange(10.0), (3, 3), (8, 8))
    for wrong in (ones, np.broadcast_to(np.ones(1), 4), diagonal):
        with pytest.raises(TypeError, match=r"share memory|read-only"):
            hpcdl.allreduce(wrong, comm)


def test_a_read_only_array_may_be_sent_but_not_written(comm: MPI.Intracomm) -> None:
    x, out = np.ones(3), np.empty(3)
    x.flags.writeable = False
    assert hpcdl.allreduce(x, comm, out=out) is out
    assert out.tolist() == [2] * 3
    for mine, options in ((x, {}), (np.ones(3), {"out": x})):
        with pytest.raises(hpcdl.UnsupportedArrayError, match=r"read-only.*np\.array\(x\)"):
            hpcdl.allreduce(mine, comm, **options)
    hpcdl.reduce(x if comm.rank else np.ones(3), comm)  # only the root's is written to


def test_who_follows_the_advice_gets_the_sum_of_a_scalar(comm: MPI.Intracomm) -> None:
    x, out = np.float64(1.5), np.empty(())
    with pytest.raises(hpcdl.UnsupportedArrayError) as caught:
        hpcdl.allreduce(x, comm)
    advice = re.search(r"pass (.*), or an out= array", str(caught.value))
    assert advice and hpcdl.allreduce(eval(advice[1]), comm) == hpcdl.allreduce(x, comm, out=out) == out == 3


def test_an_alias_is_in_place_and_an_overlap_is_refused(comm: MPI.Intracomm) -> None:
    x, t = np.ones(8), torch.ones(4, dtype=torch.bfloat16)
    assert hpcdl.allreduce(x, comm, out=x) is x
    assert hpcdl.allreduce(x, comm, out=x[:])[0] == 4
    x[...] = 1
    for a, b in ((x[:-1], x[1:]), (x[:4], x[3:7]), (x[3:7], x[:4]), (x, x[::-1]), (t[:3], t[1:])):
        with pytest.raises(ValueError, match="overlaps x"):
            hpcdl.allreduce(a, comm, out=b)
    assert (x == 1).all()


@pytest.mark.ranks(1, 2, 3)
@pytest.mark.thorough(but="np3")
def test_0_dim_and_empty_arrays_keep_their_shape(comm: MPI.Intracomm) -> None:
    for collective in ("allreduce", "reduce", "broadcast", "reduce_scatter", "allgather"):
        for make in (np.ones, torch.ones):
            for shape in ((), (0,), (1, 0, 2), (3, 0)):
                x = make(shape)
                result = call(collective, "plain", x, comm)
                assert result is x or collective in ("reduce", "reduce_scatter")
                assert tuple(x.shape) == shape
                assert collective != "allreduce" or shape or float(x) == comm.size


@pytest.mark.filterwarnings("ignore:the matrix subclass:PendingDeprecationWarning")
def test_whatever_shows_its_memory_is_an_array(comm: MPI.Intracomm) -> None:
    assert list(hpcdl.allreduce(array.array("d", [1, 2]), comm)) == [2, 4]
    assert bytes(hpcdl.allreduce(bytearray(b"\1\xc8"), comm)) == bytes([2, 2 * 200 % 256])
    assert hpcdl.allreduce(memoryview(array.array("i", [3])), comm)[0] == 6
    for order in "=<" if np.little_endian else "=>":
        assert hpcdl.allreduce(np.ones(2, f"{order}f8"), comm)[0] == 2

    class Lender:
        """Something that knows DLPack and nothing else."""

        def __init__(self) -> None:
            self.own = np.ones(3)

        def __dlpack__(self, **options: Any) -> Any:
            return self.own.__dlpack__(**options)

        def __dlpack_device__(self) -> Any:
            return self.own.__dlpack_device__()

    mine = hpcdl.reduce_scatter(np.matrix([1.0, 2, 3, 4]), comm)
    assert mine.tolist() == ([6, 8] if comm.rank else [2, 4])
    lender = Lender()
    assert hpcdl.allreduce(lender, comm) is lender
    assert lender.own.tolist() == [2] * 3


def test_a_numpy_array_meets_a_torch_tensor(comm: MPI.Intracomm) -> None:
    for dtype in ("float32", "float16"):
        x = np.arange(5).astype(dtype) if comm.rank else torch.arange(5).to(getattr(torch, dtype))
        hpcdl.allreduce(x, comm)
        assert x.tolist() == [0, 2, 4, 6, 8]
        out = torch.zeros(5, dtype=getattr(torch, dtype)) if comm.rank else np.zeros(5, dtype)
        hpcdl.allreduce(x, comm, out=out)
        assert out.tolist() == [0, 4, 8, 12, 16]


def test_autograd_notices_that_a_saved_tensor_has_changed(comm: MPI.Intracomm) -> None:
    x = torch.ones(37, requires_grad=True)  # no other test has this length: a cached plan takes another path
    y = x.exp()  # saves its result for backward
    hpcdl.allreduce(y, comm)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        y.sum().backward()
    assert hpcdl.allreduce(x, comm) is x  # a leaf may be averaged, as in torch.distributed
    with torch.inference_mode():
        assert hpcdl.allreduce(torch.ones(2), comm).tolist() == [2, 2]


def test_the_version_of_a_tensor_that_the_kernel_declines_rises_too(comm: MPI.Intracomm) -> None:
    class Subclass(torch.Tensor):
        pass

    for form, x in product(FORMS, [torch.ones(5).as_subclass(Subclass), torch.ones(5, dtype=torch.complex64)]):
        before = x._version
        assert call("allreduce", form, x, comm)._version > before, (form, x)


def test_tensors_made_in_inference_mode_serve_outside_it(comm: MPI.Intracomm) -> None:
    """Where torch itself refuses to write to them; in every form, to be written to and to be read."""
    for form, dtype in product(FORMS, (torch.float32, torch.float16, torch.bfloat16)):
        with torch.inference_mode():
            x, y = torch.ones(1003, dtype=dtype), torch.ones(6, 5, dtype=dtype).T
        out = torch.zeros_like(x)
        assert call("allreduce", form, x, comm, out=out) is out and (out == 2).all() and (x == 1).all()
        assert call("allreduce", form, out, comm, out=x) is x and (x == 4).all() and (out == 2).all()
        for each in (x, y):
            before = each.clone()
            assert call("allreduce", form, each, comm) is each and (each == 2 * before).all()
        assert call("broadcast", form, x, comm) is x and x.is_inference()


def test_a_conjugate_or_negative_view_counts_as_what_it_shows(comm: MPI.Intracomm) -> None:
    base = torch.tensor([1 + 2j, 3 - 1j])
    hpcdl.allreduce(base.conj(), comm)
    assert base.tolist() == [2 + 4j, 6 - 2j]
    one = torch.tensor([1 + 2j])
    hpcdl.allreduce(one.conj() if comm.rank else one, comm)
    assert one.tolist() == [2]
    minus = base.conj().imag
    assert minus.is_neg()
    out = torch.zeros(2)
    hpcdl.allreduce(minus, comm, out=out)
    assert out.tolist() == [-8, 4]


# ---- numbers -------------------------------------------------------------------------------------------------------


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_16_bit_floats_are_added_in_float32_and_rounded_once(comm: MPI.Intracomm) -> None:
    for algorithm in (*collectives.names(3), "shared"):
        for dtype, values, small in (
            (torch.float16, (30000, 6e-8), 2.0**-11),
            (torch.bfloat16, (3e37, 2e-38), 2.0**-8),
        ):
            for value in values:  # whose sum, or a third of which, the type does not have
                x = torch.full((7,), value, dtype=dtype)
                assert (hpcdl.allreduce(x.clone(), comm, op="mean", algorithm=algorithm) == x).all()
            # Each small addend would be rounded away on its own.
            x = torch.full((5,), small if comm.rank else 1.0, dtype=dtype)
            assert (hpcdl.allreduce(x, comm, algorithm=algorithm) == 1 + 2 * small).all()
        x = np.full(4, 30000, np.float16)
        assert np.isinf(hpcdl.allreduce(x, comm, algorithm=algorithm)).all()


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_a_nan_reaches_every_rank(comm: MPI.Intracomm) -> None:
    for algorithm in (*collectives.names(3), "shared", "native"):
        for op in ("sum", "mean", "prod", "min", "max"):
            x = np.arange(5.0)
            x[3] = np.nan if comm.rank == 2 else 1
            hpcdl.allreduce(x, comm, op=op, algorithm=algorithm)
            assert np.isnan(x).tolist() == [False, False, False, True, False], (algorithm, op)


def test_an_overflow_is_no_error_whatever_numpy_has_been_told(comm: MPI.Intracomm) -> None:
    """It would be one of the rank that adds alone."""
    for algorithm, form in product((*collectives.names(2), "shared", "native"), ("plain", "plan")):
        with warnings.catch_warnings(), np.errstate(all="raise" if comm.rank else "warn"):
            warnings.simplefilter("error")
            x = np.full(1003, 3e38, np.float32)
            assert np.isinf(call("allreduce", form, x, comm, algorithm=algorithm)).all()
            x[...] = -np.inf if comm.rank else np.inf
            assert np.isnan(call("allreduce", form, x, comm, op="mean", algorithm=algorithm)).all()


@pytest.mark.ranks(3, 4, 7)
@pytest.mark.thorough
def test_the_bits_of_zeros_of_both_signs_are_the_same_on_all_ranks(comm: MPI.Intracomm) -> None:
    zeros = np.resize(np.array([0.0, -0.0]), 101) * (-1) ** comm.rank
    for name in (*collectives.names(comm.size), "shared", "native"):
        for op in ("min", "max", "sum", "prod"):
            bits = hpcdl.allreduce(zeros.copy(), comm, op=op, algorithm=name).tobytes()
            assert len(set(comm.allgather(bits))) == 1, (name, op)


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough
def test_messages_longer_than_the_limit_are_cut(comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpcdl.runtime.compile.messages.MESSAGE_BYTES", 1024)
    for name in collectives.names(comm.size):
        for n in (128 * comm.size, 128 * comm.size + 1, 5003):  # at the limit, one element over it, and far above
            for dtype in ("float64", "float16", "int8"):
                x = (np.arange(n) % 3 + comm.rank).astype(dtype)
                hpcdl.allreduce(x, comm, algorithm=name)
                assert (x == sum(np.arange(n) % 3 + rank for rank in range(comm.size))).all(), (name, n, dtype)


# ---- refused -------------------------------------------------------------------------------------------------------

REFUSED: dict[str, Callable[[], Any]] = {
    "object": lambda: np.array([None, 1]),
    "<U4|str": lambda: np.array(["a", "bcde"]),
    "void": lambda: np.zeros(3, [("a", "f4")]),
    "datetime64": lambda: np.zeros(3, "datetime64[s]"),
    "longdouble|float128|float96": lambda: np.zeros(3, np.longdouble),
    "complex256|clongdouble|complex192": lambda: np.zeros(3, np.clongdouble),
    ">f8 is not in this machine's byte order": lambda: np.arange(4, dtype=">f8"),
    ">c16": lambda: np.zeros(4, ">c16"),
    "masked": lambda: np.ma.array([1.0, 2], mask=[0, 1]),
    "a list": lambda: [1.0, 2.0],
    "a float": lambda: 3.0,
    "read-only": lambda: np.float32(3),
    "a str": lambda: "hello",
    "NoneType": lambda: None,
    "sparse": lambda: torch.eye(3).to_sparse(),
    "meta": lambda: torch.ones(3, device="meta"),
    "float8": lambda: torch.zeros(3, dtype=torch.float8_e4m3fn),
}


def test_what_cannot_be_served_is_refused_everywhere(comm: MPI.Intracomm) -> None:
    """By all ranks, by one alone, and the communicator can be used afterwards."""
    good = np.ones(3)
    for what, make in REFUSED.items():
        for mine in (make(), make() if comm.rank else good):
            with pytest.raises(hpcdl.UnsupportedArrayError, match=what):
                hpcdl.allreduce(mine, comm)
    assert (good == 1).all()
    assert hpcdl.allreduce(good, comm)[0] == 2


def test_an_operation_that_a_type_does_not_have_is_refused(comm: MPI.Intracomm) -> None:
    for op, dtypes in {"mean": ("bool", "int8", "uint64"), "max": ("complex64",), "bxor": ("float32",)}.items():
        for dtype in dtypes:
            with pytest.raises(hpcdl.UnsupportedArrayError, match=dtype):
                hpcdl.allreduce(np.ones(3, dtype), comm, op=op)


class Foreign(np.ndarray):  # type: ignore[type-arg]
    """An array of a type that another package has taught NumPy, as ml_dtypes its bfloat16."""

    class Type:
        kind, name, itemsize, isnative = "V", "bfloat16", 2, True

    dtype = property(lambda _: Foreign.Type)  # type: ignore[assignment]


def test_a_type_of_numpys_that_numpy_cannot_add_is_refused_each_time(comm: MPI.Intracomm) -> None:
    x = np.zeros(3, "V2").view(Foreign)
    for form, _ in product(FORMS, range(3)):
        with pytest.raises(hpcdl.UnsupportedArrayError, match="pass it as a torch tensor, or convert it"):
            call("allreduce", form, x, comm)


def test_a_bad_argument_says_what_would_be_right(comm: MPI.Intracomm) -> None:
    x = np.ones(4)
    for name, options, message in (
        (
            "allreduce",
            {"op": "summe"},
            "op must be one of sum, mean, min, max, prod, band, bor, bxor, land, lor, lxor, or MPI.SUM.*; got 'summe'",
        ),
        ("allreduce", {"op": MPI.MAXLOC}, "op must be one of sum, .* or MPI.SUM.*; got MPI.MAXLOC"),
        ("allreduce", {"algorithm": "rnig"}, "no algorithm is called 'rnig'; did you mean ring"),
        ("allreduce", {"out": np.ones(5)}, r"out has the shape \(5,\), x \(4,\)"),
        ("allreduce", {"out": np.ones(4, np.float32)}, "out is of type float32 and x of type float64"),
        ("broadcast", {"root": 7}, "root 7"),
        ("broadcast", {"algorithm": "native"}, "native supports allreduce only; for broadcast use one of ring"),
        ("reduce_scatter", {"out": np.ones(9)}, "this rank's share of x has"),
    ):
        with pytest.raises((ValueError, TypeError), match=message):
            getattr(hpcdl, name)(x, comm, **options)


@pytest.mark.ranks(2)
def test_out_may_lie_between_the_elements_of_x(comm):
    both = np.arange(10.0) * (comm.rank + 1)
    hpcdl.allreduce(both[::2], comm, out=both[1::2])
    assert both[1::2].tolist() == [0, 6, 12, 18, 24]
    assert (both[::2] == np.arange(0, 10, 2) * (comm.rank + 1)).all()
