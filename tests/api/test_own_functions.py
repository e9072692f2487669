"""An algorithm of one's own: a function serves wherever a name does; a wrong one is refused on all ranks at once."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import product
from typing import Any

import numpy as np
import pytest
from cases import FORMS, call
from mpi4py import MPI

import hpcdl
from hpcdl.collectives import Reduce, Send, Span, cut

pytestmark = [pytest.mark.ranks(2, 3), pytest.mark.thorough(only=["np1", "np5"])]

NOTHING = Span(0, 0)


def star(group: Sequence[int], me: int, span: Span) -> Iterator[Any]:
    """All to the first."""
    if me:
        yield Send(group[0], span)
        return NOTHING
    yield [Reduce(peer, span) for peer in group[1:]]
    return span


def in_parts(group: Sequence[int], me: int, span: Span, parts: int = 2) -> Iterator[Any]:
    """All to the first, with several messages between two ranks in one round."""
    if me:
        yield [Send(group[0], part) for part in cut(span, parts)]
        return NOTHING
    yield [Reduce(peer, part) for peer in group[1:] for part in cut(span, parts)]
    return span


def by_the_second(group: Sequence[int], me: int, span: Span) -> Iterator[Any]:
    """The first takes the second's numbers ahead of the third's, and the second waits for the third."""
    most, rest = Span(span.lo, span.hi - 1), Span(span.hi - 1, span.hi)
    if me == 2:
        yield Send(group[0], most)
        yield Send(group[1], rest)
        return NOTHING
    if me == 1:
        yield Reduce(group[2], rest)
        yield Send(group[0], span)
        return NOTHING
    yield [Reduce(group[1], span), Reduce(group[2], most)]
    return span


class Hub:
    """Has an algorithm as a method."""

    def star(self, group: Sequence[int], me: int, span: Span) -> Iterator[Any]:
        return star(group, me, span)


@pytest.mark.ranks(1, 2, 3, 5)
def test_a_function_serves_like_a_name(comm: MPI.Intracomm) -> None:
    torch = pytest.importorskip("torch", reason="torch is not installed")
    functions = (star, lambda *where: star(*where), partial(in_parts, parts=3), Hub().star)
    for function, form, dtype in product(functions, FORMS, ("float64", "float16", "bfloat16")):
        for op, right in (("sum", comm.size**2), ("mean", comm.size)):  # of 1, 3, 5, ...
            x = torch.full((1003,), 2.0 * comm.rank + 1, dtype=getattr(torch, dtype))
            assert (call("allreduce", form, x, comm, op=op, algorithm=function) == right).all(), (function, form, dtype)
    bits = hpcdl.allreduce(np.random.default_rng(comm.rank).random(1003), comm, algorithm=star).tobytes()
    assert len(set(comm.allgather(bits))) == 1


@pytest.mark.ranks(2, 3, 5)
@pytest.mark.exhaustive
def test_long_messages_of_one_round_are_kept_apart_and_nobody_waits_in_a_circle(comm: MPI.Intracomm) -> None:
    """What comes from a peer is longer than the scratch that it passes through."""
    for function in (in_parts, by_the_second) if comm.size == 3 else (in_parts,):
        x = np.arange(6 << 20, dtype=np.float32) % 1000 + comm.rank
        hpcdl.allreduce(x, comm, algorithm=function)
        right = np.arange(x.size) % 1000 * comm.size + sum(range(comm.size))
        assert (x == right).all()


def test_ranks_with_different_functions_are_told(comm: MPI.Intracomm) -> None:
    """Also where only what they do tells them apart."""
    x = np.ones(10)
    for one, other in ((star, in_parts), (in_parts, partial(in_parts, parts=3)), (star, "tree")):
        with pytest.raises(hpcdl.MismatchError, match=r"by star|by in_parts \("):
            hpcdl.allreduce(x, comm, algorithm=other if comm.rank else one)
    assert hpcdl.allreduce(x, comm, algorithm=star)[0] == comm.size


def without_an_end(group: Sequence[int], me: int, span: Span) -> Iterator[Any]:
    yield from star(group, me, span)


def without_a_receiver(group: Sequence[int], me: int, span: Span) -> Iterator[Any]:
    yield Send(group[me - 1], span)
    return span


def without_the_others(group: Sequence[int], me: int, span: Span) -> Iterator[Any]:
    yield ()
    return span


def without_long_vectors(group: Sequence[int], me: int, span: Span) -> Iterator[Any]:
    if me == 1 and span.size == 10:
        raise KeyError("ten")
    return (yield from star(group, me, span))


@pytest.mark.parametrize(
    ("function", "told"),
    [
        (without_an_end, "it returns None, not a Span"),
        (without_a_receiver, "the ranks are stuck"),
        (without_the_others, "lacks the ranks"),
        (without_long_vectors, "rank 1: KeyError: 'ten'"),
    ],
)
def test_a_wrong_function_is_refused_on_all_ranks(comm: MPI.Intracomm, function: Any, told: str) -> None:
    """Whoever has it, and before any data moves."""
    x = np.ones(10)
    for form, mine in product(FORMS, (function, function if comm.rank else star)):
        with pytest.raises(ValueError, match=told):
            call("allreduce", form, x, comm, algorithm=mine)
    assert (x == 1).all()
    assert hpcdl.allreduce(x, comm, algorithm=star)[0] == comm.size
