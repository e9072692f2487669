"""What torch's own tools expect of a backend: selective activation checkpointing, and a timeout that can be changed."""

import time
from datetime import timedelta
from functools import partial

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
