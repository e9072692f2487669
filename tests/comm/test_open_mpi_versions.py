"""A first non-blocking call under later versions of Open MPI, rehearsed by their numbers."""

import warnings

import numpy as np
import pytest
from mpi4py import MPI

import hpcdl
from hpcdl.comm import creation, duplicate


@pytest.mark.ranks(2)
@pytest.mark.parametrize("major", [6, 99])
def test_a_first_call_does_not_disturb_mpis_collectives_in_a_later_open_mpi(comm, monkeypatch, request, major):
    if major == 6 and MPI.get_vendor()[0] != "Open MPI":
        pytest.skip("needs Open MPI's internal function")
    monkeypatch.setattr(MPI, "get_vendor", lambda: ("Open MPI", (major, 0, 0)))
    for cached in (creation.open_mpi_library, duplicate._warn_of_blocking):
        cached.cache_clear()
        request.addfinalizer(cached.cache_clear)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for turn in range(12):
            fresh, ours, theirs = comm.Dup(), np.ones(2), np.ones(7)
            work = hpcdl.iallreduce(ours, fresh)
            for _ in range(40 * ((turn + comm.rank) % 3)):
                work.is_completed()
            fresh.Iallreduce(MPI.IN_PLACE, theirs).Wait()
            work.wait()
            assert {*ours, *theirs} == {comm.size}
            fresh.Free()
    assert ["Open MPI 99.0.0" in str(each.message) for each in caught] == [True] * (major == 99)
