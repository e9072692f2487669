"""Tests whose verdict depends on the size of the user's own job, which is 3."""

import pytest


@pytest.mark.ranks(2, 4)
def test_other_counts():
    raise AssertionError


@pytest.mark.ranks(2, 3)
def test_several_counts(comm):
    assert comm.size == 3


def test_unmarked(comm):
    assert comm.size == 3


def test_ordinary_fails_on_rank_1():
    from mpi4py import MPI

    assert MPI.COMM_WORLD.rank != 1


@pytest.mark.parametrize("count", [pytest.param(3, marks=pytest.mark.ranks(3))])
def test_marked_parameter(count):
    pass
