"""Collectives give the same under torch.inference_mode(), and on tensors made there, as they do outside."""

from __future__ import annotations

import time
from itertools import product

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402

import hpcdl  # noqa: E402
import hpcdl.horovod as hvd  # noqa: E402
import hpcdl.torch  # noqa: E402

pytestmark = [
    pytest.mark.ranks(2),
    pytest.mark.filterwarnings("ignore::FutureWarning", "ignore:Sparse invariant checks:UserWarning"),
]

KINDS = {
    "plain": lambda x: x.float(),
    "transposed": lambda x: x.float().t(),
    "integers": lambda x: x,
    "bfloat16": lambda x: x.bfloat16(),
}


def tensors(comm, kind, inference):
    with torch.inference_mode(inference):
        return [KINDS[kind](torch.arange(16).view(4, 4) + 2 * comm.rank + 4 * each) for each in range(4)]


def compare(comm, calls):
    """Each call takes four tensors. The first run is in inference mode, so that whatever is cached is made there."""
    for (name, call), kind in product(calls.items(), KINDS):
        results = []
        for made_inside, called_inside in product((True, False), repeat=2):
            given = tensors(comm, kind, made_inside)
            with torch.inference_mode(called_inside):
                result = call(*given)
            assert called_inside or made_inside or not isinstance(result, torch.Tensor) or not result.is_inference()
            results.append(repr([result, given]))
        assert len(set(results)) == 1, (name, kind, results)


def on_the_thread(work):
    """Leave it to the backend's thread, which is never in inference mode."""
    future = work.get_future()
    while not future.done():
        time.sleep(1e-4)
    work.wait()


@pytest.mark.parametrize("wait", [lambda work: work.wait() and None, on_the_thread], ids=["waited", "thread"])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="waited")
def test_the_backend(world, comm, wait):
    root, other, later = comm.rank == 0, 1 - comm.rank, {"async_op": True}
    calls = {
        "all_reduce": lambda a, *_: dist.all_reduce(a, **later),
        "mean": lambda a, *_: dist.all_reduce(a, dist.ReduceOp.AVG, **later),
        "coalesced": lambda a, b, *_: world.allreduce_coalesced([a, b]),
        "reduce": lambda a, *_: dist.reduce(a, 1, **later),
        "broadcast": lambda a, *_: dist.broadcast(a, 1, **later),
        "all_gather": lambda a, b, c, _: dist.all_gather([b, c], a, **later),
        "uneven": lambda a, b, c, _: dist.all_gather([b[:1], c[:2]], a[: 1 + comm.rank], **later),
        "into one": lambda a, b, *_: dist.all_gather_into_tensor(b, a[:2], **later),
        "reduce_scatter": lambda a, b, c, _: dist.reduce_scatter(a, [b, c], **later),
        "from one": lambda a, b, *_: dist.reduce_scatter_tensor(a[:2], b, **later),
        "uneven parts": lambda a, b, c, _: dist.reduce_scatter(a[: 1 + comm.rank], [b[:1], c[:2]], **later),
        "gather": lambda a, b, c, _: dist.gather(a, [b, c] if root else None, 0, **later),
        "scatter": lambda a, b, c, _: dist.scatter(a, [b, c] if root else None, 0, **later),
        "all_to_all": lambda a, b, c, d: dist.all_to_all([a, b], [c, d], **later),
        "all_to_all_single": lambda a, b, *_: dist.all_to_all_single(a, b, **later),
        "message": lambda a, *_: (dist.isend if root else dist.irecv)(a, other),
    }
    compare(comm, {name: lambda *given, call=call: wait(call(*given)) for name, call in calls.items()})
    for made_inside, called_inside in product((True, False), repeat=2):
        with torch.inference_mode(made_inside):
            sparse = torch.eye(2)[comm.rank].to_sparse()
        with torch.inference_mode(called_inside):
            wait(dist.all_reduce(sparse, **later))
            objects = [None, None]
            dist.all_gather_object(objects, comm.rank)
        assert sparse.to_dense().tolist() == [1, 1] and objects == [0, 1]
        assert made_inside or not sparse._values().is_inference()


@pytest.mark.thorough
def test_horovod(comm):
    calls = {
        "allreduce": lambda a, *_: hvd.allreduce(a),
        "scaled": lambda a, *_: hvd.allreduce(a, op=hvd.Sum, prescale_factor=2, postscale_factor=0.5),
        "compressed": lambda a, *_: hvd.allreduce(a, compression=hvd.Compression.fp16),
        "in place": lambda a, *_: hvd.synchronize(hvd.allreduce_async_(a)),
        "grouped": lambda a, b, *_: hvd.grouped_allreduce([a, b]),
        "grouped in place": lambda a, b, *_: hvd.grouped_allreduce_([a, b]),
        "allgather": lambda a, b, *_: hvd.grouped_allgather([a, b[: comm.rank]]),
        "broadcast": lambda a, b, *_: (hvd.broadcast(a, 1), hvd.broadcast_(b, 1)),
        "alltoall": lambda a, *_: hvd.alltoall(a, [1, 3]),
        "reducescatter": lambda a, *_: hvd.reducescatter(a, postscale_factor=2),
        "sparse": lambda a, *_: hvd.sparse_allreduce_async(a.to_sparse(), "s", hvd.Sum)().to_dense(),
        "parameters": lambda a, b, *_: hvd.broadcast_parameters({"a": a, "b": b}, 1),
        "objects": lambda a, *_: (hvd.broadcast_object(a, 1), hvd.allgather_object(a)),
    }
    hvd.init(comm)
    try:
        compare(comm, calls)
    finally:
        hvd.shutdown()


@pytest.mark.parametrize("algorithm", ["auto", "ring"])
@pytest.mark.thorough
def test_hpcdls_own_calls(comm, algorithm):
    by = {"algorithm": algorithm}
    calls = {
        "allreduce": lambda a, b, *_: (hpcdl.allreduce(a, comm, **by), hpcdl.iallreduce(a, comm, out=b, **by).result()),
        "reduce": lambda a, *_: hpcdl.reduce(a, comm, root=1),
        "broadcast": lambda a, *_: hpcdl.broadcast(a, comm, root=1),
        "allgather": lambda a, b, *_: hpcdl.allgather(a[:2], comm, out=b, **by),
        "reduce_scatter": lambda a, *_: hpcdl.reduce_scatter(a, comm, **by),
        "gather": lambda a, *_: hpcdl.gather(a, comm),
        "scatter": lambda a, *_: hpcdl.scatter(a, comm),
        "alltoall": lambda a, *_: (hpcdl.alltoall(a, comm), hpcdl.alltoallv(a, [1, 3], comm)),
        "allgatherv": lambda a, *_: hpcdl.allgatherv(a[: 1 + comm.rank], comm),
        "grouped": lambda a, b, *_: hpcdl.torch.grouped_allreduce([a, b], comm, **by),
        "parameters": lambda a, b, *_: hpcdl.torch.broadcast_parameters([a, b], comm),
        "metrics": lambda a, *_: hpcdl.torch.average_metrics({"a": a[0, 0]}, comm),
    }
    compare(comm, calls)


@pytest.mark.parametrize("algorithm", ["auto", "ring"])
@pytest.mark.thorough(but="auto")
def test_a_call_may_begin_in_one_mode_and_end_in_the_other(comm, algorithm):
    for kind, (made_inside, begun_inside) in product(KINDS, product((True, False), repeat=2)):
        a, b, total, _ = tensors(comm, kind, made_inside)
        with torch.inference_mode(begun_inside):
            plan = hpcdl.plan_allreduce(a, comm, algorithm=algorithm)
            work = hpcdl.iallreduce(b, comm, algorithm=algorithm)
        with torch.inference_mode(not begun_inside), plan:
            plan()
            work.wait()
        total = 2 * (total - 2 * comm.rank - 8) + 2
        assert torch.equal(a, total) and torch.equal(b, total + 8), kind
