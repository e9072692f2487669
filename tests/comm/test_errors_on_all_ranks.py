"""What one rank raises, all raise: none waits for one that has left."""

from __future__ import annotations

import errno

import pytest
from mpi4py import MPI

from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.data import DataError
from hpcdl.errors import HpcdlError, MismatchError

pytestmark = pytest.mark.ranks(3)

# What is raised on rank 1, and what the others get.
CASES = [
    (ValueError("no such rate"), ValueError, "no such rate"),
    (MismatchError("two models", ["a", "b"]), MismatchError, "two models"),
    (DataError("no images"), DataError, "no images"),
    (OSError(errno.EIO, "no disk", "model.pt"), OSError, "model.pt: no disk"),
    (
        UnicodeDecodeError("ascii", b"\xff", 0, 1, "?"),
        UnicodeError,
        "'ascii' codec can't decode byte 0xff in position 0: ?",
    ),
    (KeyError("rate"), HpcdlError, "KeyError: 'rate'"),
    (type("Strange", (TypeError,), {})("no tensor"), TypeError, "no tensor"),
]


def caught(comm: MPI.Intracomm, errors: dict[int, Exception], kind: type[Exception] | None = None) -> Exception | None:
    """What this rank gets where these ranks raise these errors."""
    try:
        with raise_on_all_ranks(comm, kind):
            if comm.rank in errors:
                raise errors[comm.rank]
    except Exception as error:
        return error
    return None


def test_what_one_rank_raises_all_raise(comm: MPI.Intracomm) -> None:
    for error, kind, text in CASES:
        got = caught(comm, {1: error})
        if comm.rank == 1:
            assert got is error
        else:
            assert (type(got), str(got)) == (kind, f"{text} (on rank 1 of 3)")


def test_of_several_errors_the_first_ranks_is_told(comm: MPI.Intracomm) -> None:
    errors = {1: ValueError("no rate"), 2: TypeError("no tensor")}
    told = ValueError("no rate (on rank 1 of 3; others report something else)")
    assert repr(caught(comm, errors)) == repr(errors.get(comm.rank, told))


def test_with_a_class_of_its_own_it_is_the_same_on_all(comm: MPI.Intracomm) -> None:
    got = caught(comm, {1: KeyError("rate"), 2: KeyError("rate")}, DataError)
    assert repr(got) == repr(DataError("KeyError: 'rate' (on 2 ranks, the first is 1 of 3)"))


def test_where_all_is_well_nothing_is_raised(comm: MPI.Intracomm) -> None:
    assert caught(comm, {}) is None
