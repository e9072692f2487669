"""An all-gather is told where the whole array is, and never takes a piece for it."""

import numpy as np
import pytest
from cases import FORMS

import hpcdl

pytestmark = pytest.mark.ranks(2, 3)


def allgather(form, x, comm, **options):
    if form == "plan":
        with hpcdl.plan_allgather(x, comm, **options) as plan:
            return plan()
    return hpcdl.iallgather(x, comm, **options).result() if form == "i" else hpcdl.allgather(x, comm, **options)


@pytest.mark.parametrize("form", FORMS)
def test_without_out_all_ranks_raise_also_once_the_call_in_place_is_cached(comm, form):
    for length, omitting in (1, range(comm.size)), (4, range(comm.size)), (4, [1]):
        for _ in range(3):
            allgather(form, whole := np.zeros(length), comm, out=whole)
        piece = np.full(length, comm.rank + 1.0)
        with pytest.raises(TypeError, match=r"allgather\(piece, out=whole\).*allgather\(whole, out=whole\)"):
            allgather(form, piece, comm, out=None if comm.rank in omitting else piece)
        assert (piece == comm.rank + 1).all()


@pytest.mark.parametrize("form", FORMS)
def test_in_place_out_is_x_or_an_equal_view(comm, form):
    for length, step in (0, 1), (1, 1), (7, 1), (7, 2), (100_001, 1):
        for view in lambda x: x, lambda x: x[:]:
            whole = np.full(length * step, -1.0)[::step]
            mine = hpcdl.share(length, comm)
            whole[mine] = np.arange(length)[mine]
            assert allgather(form, view(whole), comm, out=whole) is whole
            assert np.array_equal(whole, np.arange(length))


def test_a_piece_inside_out_is_refused_with_the_spelling_in_place(comm):
    whole = np.zeros(2 * comm.size)
    with pytest.raises(ValueError, match="the whole array as both"):
        hpcdl.allgather(whole[hpcdl.share(whole.size, comm)], comm, out=whole)
