"""What torch's own tools expect of a backend: selective activation checkpointing, and a timeout that can be changed."""

import time
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
import torch.distributed._functional_collectives as functional  # noqa: E402
from torch.utils._python_dispatch import TorchDispatchMode  # noqa: E402
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.filterwarnings("ignore::FutureWarning")]

FUNCTIONAL = {
    "all_to_all_single": lambda x, group: functional.all_to_all_single(x, None, None, group),
    "all_reduce": lambda x, group: functional.all_reduce(x, "sum", group),
    "all_gather_into_tensor": lambda x, group: functional.all_gather_tensor(x, 0, group),
    "reduce_scatter_tensor": lambda x, group: functional.reduce_scatter_tensor(x, "sum", 0, group),
    "broadcast": lambda x, group: functional.broadcast(x, 1, group),
    "all_reduce_coalesced": lambda x, group: functional.all_reduce_coalesced([x, x], "sum", group)[0],
}


def late(comm):
    """Rank 0's call is still in progress when it returns."""
    comm.Barrier()
    time.sleep(0.02 * comm.rank)


@pytest.mark.thorough
def test_selective_checkpointing_may_save_the_result_of_a_collective(world, comm):
    def block(call, x):
        late(comm)
        result = functional.wait_tensor(call(x.detach().sin(), world))
        return x.cos().sum() * result

    x = (torch.arange(4.0) + comm.rank).requires_grad_()
    for name, call in FUNCTIONAL.items():
        contexts = partial(create_selective_checkpoint_contexts, [getattr(torch.ops._c10d_functional, name).default])
        saved = checkpoint(block, call, x, use_reentrant=False, context_fn=contexts)
        got, expected = (torch.autograd.grad(each.sum(), x)[0] for each in (saved, block(call, x)))
        assert torch.equal(got, expected), name


def test_the_version_of_an_asynchronous_output_rises_at_the_call_and_not_later(world, comm):
    one, two, root, other = torch.ones(1), torch.ones(2), comm.rank == 1, 1 - comm.rank
    calls = {
        "all_reduce": lambda x: dist.all_reduce(x, async_op=True),
        "all_gather": lambda x: dist.all_gather([x[:1], x[1:]], one, async_op=True),
        "all_to_all": lambda x: dist.all_to_all([x[:1], x[1:]], [one, one], async_op=True),
        "reduce_scatter": lambda x: dist.reduce_scatter(x, [two, two], async_op=True),
        "scatter": lambda x: dist.scatter(x, [two, two] if root else None, 1, async_op=True),
        "broadcast": lambda x: dist.broadcast(two if root else x, 1, async_op=True),
        "reduce": lambda x: dist.reduce(x, 0, async_op=True),
        "gather": lambda x: dist.gather(one, None if root else [x[:1], x[1:]], 0, async_op=True),
        "recv": lambda x: dist.isend(two, other) if root else dist.irecv(x, other),
    }
    seen = {}
    for name, call in calls.items():
        for x in (torch.full((2,), 5.0), torch.full((4,), 5.0)[::2]):
            late(comm)
            work = call(x)
            at_call = x._version
            work.wait()
            seen[name, x.stride()] = at_call > 0, x._version == at_call, bool((x != 5).all())
    assert root or {key: each for key, each in seen.items() if not all(each)} == {}


def test_a_dispatch_mode_does_not_see_the_backends_own_operators(world, comm):
    class Recorder(TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            seen.append(func)
            return func(*args, **(kwargs or {}))

    seen, x, outputs = [], torch.ones(2), [torch.empty(2), torch.empty(2)]
    with Recorder():
        world.allgather([outputs], [x]).wait()
    assert seen == [] and all(torch.equal(each, x) for each in outputs)


def test_torch_changes_the_timeout_of_a_group(world, comm):
    group = dist.new_group(timeout=timedelta(seconds=20))
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=120))
    assert (world.timeout_s, group.timeout_s) == (120, 20)
    group.set_timeout(timedelta(seconds=0.01))
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=60), group)
    comm.Barrier()
    time.sleep(0.1 * comm.rank)
    dist.all_reduce(x := torch.ones(1), group=group)
    assert x.item() == 2


def test_tensors_need_equal_counts_but_not_equal_shapes(world, comm):
    for shapes in [(), (1,)], [(2, 3), (6,)], [(400, 500), (500, 400)]:
        x = torch.ones(shapes[comm.rank % 2], dtype=torch.int64)
        dist.all_reduce(x)
        dist.all_reduce(x.t(), dist.ReduceOp.AVG, async_op=True).wait()
        dist.reduce(x, 0)
        dist.broadcast(x, 0)
        world.all_gather_single(out := x.new_empty(comm.size, *x.shape), x).wait()
        assert (out == comm.size**2).all()
    with pytest.raises(RuntimeError, match="do not call the same"):
        dist.all_reduce(torch.ones(1 + comm.rank))


@pytest.mark.thorough
@pytest.mark.parametrize("pre_dispatch", [False, True])
def test_make_fx_refuses_what_it_would_drop_and_traces_functional_collectives(world, comm, pre_dispatch):
    from torch.distributed._functional_collectives import all_reduce
    from torch.fx.experimental.proxy_tensor import make_fx

    for call in lambda x: dist.all_reduce(x), lambda x: dist.isend(x, (comm.rank + 1) % comm.size):
        with pytest.raises(RuntimeError, match="make_fx cannot trace"):
            make_fx(call, pre_dispatch=pre_dispatch)(torch.ones(2))
    graph = make_fx(lambda x: all_reduce(x, "sum", world) + 0, pre_dispatch=pre_dispatch)(torch.ones(2))
    assert graph(torch.full([2], 5.0)).tolist() == [5 * comm.size] * 2


def test_a_group_in_place_of_gloo_has_its_attributes_and_one_with_its_own_store_is_gloos(
    begin, comm, folder, monkeypatch
):
    monkeypatch.setenv("HPCDL_REPLACE_GLOO", "1")
    world = begin("gloo")
    before = world._get_sequence_number_for_group()
    dist.barrier()
    assert (world.name(), world._get_backend_name()) == ("hpcdl", "gloo")
    assert world._get_sequence_number_for_group() == before + 1
    limit = world._get_backend(torch.device("cpu")).options._timeout
    assert limit.total_seconds() == world.timeout_s
    store, make = dist.FileStore(str(folder / "bridge"), comm.size), dist.distributed_c10d._new_process_group_helper
    bridge, _ = make(comm.size, comm.size - 1 - comm.rank, [], dist.Backend("gloo"), store, "bridge", timeout=limit)
    dist.all_reduce(x := torch.ones(1), group=bridge)
    assert (bridge.name(), x.item()) == ("gloo", comm.size)


def test_buckets_stay_out_of_a_small_dev_shm(world, monkeypatch):
    for total, is_moved in (64 << 20, False), (4 << 30, True):
        monkeypatch.setattr("shutil.disk_usage", lambda _, total=total: SimpleNamespace(total=total))
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(600, 600), gradient_as_bucket_view=True)
        model(torch.ones(600)).sum().backward()
        assert model.module.weight.grad.is_shared() == is_moved
