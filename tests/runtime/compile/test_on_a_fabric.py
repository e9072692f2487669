"""On a fabric, messages are long and go from array to array."""

from itertools import product

import pytest

from hpcdl.collectives.radix import COLLECTIVES
from hpcdl.comm.position import Position
from hpcdl.kernel.instructions import Move
from hpcdl.kernel.lines import Isend
from hpcdl.runtime.compile.compiler import compile_call
from hpcdl.runtime.compile.script import X
from hpcdl.runtime.compile.signature import Signature
from hpcdl.runtime.proof.cases import signatures_of
from hpcdl.runtime.proof.prove import prove
from hpcdl.tuning.model import Shape


def call(collective, sizes, n, *, dtype="float32", has_out=True, over_tcp=False):
    template = Signature(collective, dtype, (n,), None, "mean", "auto", 0, None, "private")
    positions = [Position(rank, Shape(sizes, True).nodes, over_tcp=over_tcp) for rank in range(sum(sizes))]
    return signatures_of(template, sum(sizes), has_out=has_out), positions


def code_of(*arguments, **options):
    signatures, positions = call(*arguments, **options)
    return compile_call(signatures[0], positions[0])


@pytest.mark.parametrize(("sizes", "mib"), [((1, 1), 1), ((4, 4), 4), ((32, 32), 25), ((8,) * 4, 25), ((4,) * 16, 25)])
def test_a_fabric_gets_the_same_algorithm_in_far_fewer_messages(sizes, mib):
    tcp, fabric = (code_of("allreduce", sizes, mib << 18, over_tcp=each) for each in (True, False))
    assert fabric.algorithm.name == tcp.algorithm.name and 3 * fabric.script.messages < tcp.script.messages


@pytest.mark.parametrize("collective", ["allgather", "alltoall"])
@pytest.mark.parametrize("n", [1 << 15, 1 << 20])
def test_a_long_piece_is_sent_from_the_input_before_the_only_copy(collective, n):
    send, copy = (line for line in code_of(collective, (1, 1), n).script.lines if isinstance(line, Isend | Move))
    assert (type(send), send.buffer, type(copy)) == (Isend, X, Move)


@pytest.mark.thorough
@pytest.mark.parametrize("collective", COLLECTIVES)
def test_calls_on_both_sides_of_the_threshold_are_compiled_right(collective):
    for size, n, dtype, has_out in product((2, 3), (0, 1, 4001, 12_001), ("float32", "bfloat16"), (False, True)):
        assert prove(*call(collective, (1,) * size, n, dtype=dtype, has_out=has_out))


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("collective", "sizes", "kib", "name"),
    [("reduce", (32,) * 9, 24, "by_master:bisection"), ("allreduce", (2,) * 13, 800, "by_node:circulant")],
)
def test_the_calls_that_avoid_a_cliff_are_compiled_right(collective, sizes, kib, name):
    assert code_of(collective, sizes, kib << 8).algorithm.name == name
    assert prove(*call(collective, sizes, kib << 8))
