"""No call of MPI's is given more than a limit, as its counts may be C ints. Here the limits are lowered."""

from __future__ import annotations

import numpy as np
import pytest

import hpcdl
from hpcdl.comm.channel import channel

pytestmark = pytest.mark.ranks(2, 3)

LIMIT = 256


class Limited:
    """A communicator that refuses long all-reduces, as Open MPI does beyond 2**31 elements."""

    def __init__(self, comm):
        self._comm, self.calls = comm, 0

    def __getattr__(self, name):
        call = getattr(self._comm, name)
        if "allreduce" not in name.lower():
            return call

        def limited(send, receive, op):
            assert receive[1] * receive[2].size <= LIMIT
            self.calls += 1
            return call(send, receive, op)

        return limited


@pytest.mark.parametrize("n", [0, 1, LIMIT // 8, LIMIT, LIMIT + 1, 1003])
def test_native_reduces_a_long_array_in_pieces_in_every_form(comm, monkeypatch, n):
    monkeypatch.setattr("hpcdl.runtime.native.CALL_BYTES", LIMIT)
    own = channel(comm)
    monkeypatch.setattr(own, "wire", wire := Limited(own.wire))
    for dtype, op in (("uint8", "sum"), ("int32", "max"), ("float64", "mean"), ("complex64", "sum")):
        every = np.array([(np.arange(n) + rank) % 11 * comm.size for rank in range(comm.size)], dtype)
        right, how = getattr(every, op)(0), {"op": op, "algorithm": "native"}
        x, a, b, c, out = (every[comm.rank].copy() for _ in range(5))
        hpcdl.allreduce(x, comm, out=out, **how)
        hpcdl.allreduce(x, comm, **how)
        works = [hpcdl.iallreduce(each, comm, **how) for each in (a, b)]
        for work in works[:: 1 if comm.rank else -1]:
            work.wait()
        with hpcdl.plan_allreduce(c, comm, **how) as plan:
            for _ in range(2):
                c[:] = every[comm.rank]
                plan()
        assert all((each == right).all() for each in (x, a, b, c, out)), dtype
    assert wire.calls or not n
