"""How long vectors are cut between nodes: by the kind of network, the same on all ranks, and to the same bits."""

import numpy as np
import pytest
from cases import call
from native_kernel import awkward
from pretended import on_nodes

import hpcdl
from hpcdl.comm import peer_info
from hpcdl.kernel.lines import Post
from hpcdl.runtime.compile.pipeline import pipelined

pytestmark = pytest.mark.ranks(2, 3)


@pytest.mark.parametrize("collective", ["allreduce", "reduce_scatter", "allgather"])
@pytest.mark.thorough(only=["allreduce", "np3"])
def test_segments_need_no_rendezvous_unless_all_ranks_have_rdma(comm, monkeypatch, collective):
    lengths, longest, results = [], [], []

    def noting(script, *more):
        lengths.extend(line.hi - line.lo for line in script.lines if isinstance(line, Post))
        return pipelined(script, *more)

    monkeypatch.setattr("hpcdl.runtime.compile.link.pipelined", noting)
    for has_rdma in (False, comm.rank == 0, True):
        monkeypatch.setattr(peer_info, "_has_rdma", lambda has_rdma=has_rdma: has_rdma)
        x = np.random.default_rng(comm.rank).normal(size=1_700_001).astype("f4")
        with on_nodes(comm, "+".join("1" * comm.size)) as nodes:
            results.append(call(collective, "plain", x, nodes, algorithm="ring").tobytes())
        longest.append(max(lengths))
        lengths.clear()
    assert [each < 64 << 10 for each in longest] == [True, True, False]
    assert results[0] == results[1] == results[2]


@pytest.mark.parametrize("dtype", ["f2", "f4"])
def test_short_sums_and_their_plans_have_the_same_bits_on_a_fabric(comm, monkeypatch, dtype):
    x, results = awkward(np.random.default_rng(comm.rank), np.dtype(dtype).name, 4096), []
    for has_rdma in (False, True):
        monkeypatch.setattr(peer_info, "_has_rdma", lambda has_rdma=has_rdma: has_rdma)
        with on_nodes(comm, "+".join("1" * comm.size)) as nodes:
            for op in ("mean", "min"):
                results.append(hpcdl.allreduce(x.copy(), nodes, op=op).tobytes())
                assert hpcdl.plan_allreduce(x.copy(), nodes, op=op)().tobytes() == results[-1]
    assert results[:2] == results[2:]
