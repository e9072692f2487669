"""torch's own ways to train on several ranks: over the backend hpcdl they compute what they do over gloo.

The last file of its ranks, by its name: gloo's groups and their threads stay (see `over_both`), and what the kernel
does with processes that yield is another thing behind them. With 3 ranks on 2 cores one of 1,500 bare MPI barriers was
seen to take 0.9 s, and a test with many barriers 40 s instead of 2; behind groups of this backend alone, none took more
than 5 ms.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
import torch.distributed.checkpoint as dcp  # noqa: E402
from torch import Tensor, nn  # noqa: E402
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook  # noqa: E402
from torch.distributed.algorithms.join import Join  # noqa: E402
from torch.distributed.device_mesh import init_device_mesh  # noqa: E402
from torch.distributed.optim import ZeroRedundancyOptimizer  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

from hpcdl.compress import Compression, TopK  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.filterwarnings("ignore")]

kept: list[Any] = []
State = dict[str, Tensor]
Both = Callable[..., None]


@pytest.fixture
def over_both(begin: Callable[[str], Any]) -> Both:
    """What training gives over either backend is the same; of float64's 16 digits a few are lost, by other orders."""

    def over_both(train: Callable[[], State], tolerance: float = 1e-12) -> None:
        results = []
        for backend in ("hpcdl", "gloo"):
            # One of gloo's must not end on its own thread, where the last callback of a future may have held it.
            kept.append(begin(backend))
            torch.manual_seed(dist.get_rank())  # so that all must first be given rank 0's
            results.append(train())
            dist.destroy_process_group()
        ours, theirs = results
        assert ours.keys() == theirs.keys()
        for name, each in ours.items():
            assert torch.allclose(each, theirs[name], rtol=tolerance, atol=tolerance), name

    return over_both


def network() -> nn.Module:
    return nn.Sequential(nn.Linear(6, 9), nn.Tanh(), nn.Linear(9, 8), nn.Tanh(), nn.Linear(8, 2)).double()


def backward(model: nn.Module, step: int) -> None:
    """From this rank's batch."""
    x = torch.randn(5, 6, generator=torch.Generator().manual_seed(100 * step + dist.get_rank()))
    x = x.to(next(model.parameters()).dtype)
    (model(x) - x[:, :2] * 2).square().mean().backward()


def steps(model: nn.Module, optimizer: Any, n: int = 4) -> State:
    """Train, and give what was learnt."""
    for step in range(n):
        optimizer.zero_grad()
        backward(model, step)
        optimizer.step()
    return {name: each.detach().clone() for name, each in model.state_dict().items()}


# ---- DistributedDataParallel ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"bucket_cap_mb": 1e-4},  # many buckets
        {"gradient_as_bucket_view": True},
        {"static_graph": True},
        {"find_unused_parameters": True},
    ],
    ids=lambda options: next(iter(options), "plain"),
)
@pytest.mark.thorough(but="plain")
def test_ddp_learns_the_same(over_both: Both, options: dict[str, Any]) -> None:
    def train() -> State:
        model = DistributedDataParallel(network(), **options)
        return steps(model, torch.optim.Adam(model.parameters(), lr=0.01))

    over_both(train)


def test_ddp_accumulates_without_synchronising(over_both: Both) -> None:
    def train() -> State:
        model = DistributedDataParallel(network())
        for step in range(4):
            with model.no_sync() if step < 3 else nullcontext():
                backward(model, step)
        return {name: each.grad.clone() for name, each in model.named_parameters()}

    over_both(train)


def test_ddp_adds_up_sparse_gradients(over_both: Both) -> None:
    def train() -> State:
        table = nn.Embedding(12, 3, sparse=True)
        model = DistributedDataParallel(nn.Sequential(table, nn.Linear(3, 1)))
        model(torch.tensor([dist.get_rank(), 3, 3])).sum().backward()
        assert table.weight.grad.is_sparse
        return {"table": table.weight.grad.to_dense()}

    over_both(train, tolerance=1e-6)


def power() -> Any:
    return powerSGD_hook.PowerSGDState(None, matrix_approximation_rank=2, start_powerSGD_iter=2)


def bf16(state, bucket):  # type: ignore[no-untyped-def] # torch refuses annotations that are strings
    """DDP refuses torch's own by its name on a CPU, whatever the backend."""
    return default_hooks.bf16_compress_hook(state, bucket)


def learn_by(hook: Any, state: Any, cap_mb: float = 25) -> State:
    model = DistributedDataParallel(network().float(), bucket_cap_mb=cap_mb)
    model.register_comm_hook(state, hook)
    return steps(model, torch.optim.SGD(model.parameters(), lr=0.1), 5)


@pytest.mark.parametrize(
    ("state", "hook", "tolerance"),
    [
        (lambda: None, default_hooks.allreduce_hook, 1e-5),
        # Rounded to 16 bits before the sum and, over hpcdl, once behind it: by a few parts in a thousand.
        (lambda: None, default_hooks.fp16_compress_hook, 2e-3),
        (lambda: None, bf16, 2e-2),
        (power, powerSGD_hook.powerSGD_hook, 1e-5),
        (power, default_hooks.fp16_compress_wrapper(powerSGD_hook.powerSGD_hook), 5e-2),
    ],
    ids=["allreduce", "fp16", "bf16", "PowerSGD", "PowerSGD in fp16"],
)
@pytest.mark.thorough(but="allreduce")
def test_ddps_communication_hooks(over_both: Both, state: Callable[[], Any], hook: Any, tolerance: float) -> None:
    over_both(lambda: learn_by(hook, state()), tolerance)


def test_powersgd_on_several_buckets_is_the_same_each_time_and_on_all_ranks(begin: Callable[[], Any]) -> None:
    """It calls collectives from callbacks, which in gloo meet those of the next bucket, and end the program."""
    results = []
    for _ in range(2):
        world = begin()
        torch.manual_seed(0)
        results.append(learn_by(powerSGD_hook.powerSGD_hook, power(), 2e-4))
        for each in results[-1].values():
            every = [torch.empty_like(each) for _ in range(world.size())]
            dist.all_gather(every, each)
            assert all(torch.equal(one, each) for one in every)
        dist.destroy_process_group()
    assert all(torch.equal(each, results[1][name]) for name, each in results[0].items())


def test_join_lets_ranks_have_different_numbers_of_batches(over_both: Both) -> None:
    def train() -> State:
        model = DistributedDataParallel(network())
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.SGD, lr=0.1)
        with Join([model, optimizer]):
            state = steps(model, optimizer, 3 + dist.get_rank())
        dist.barrier()
        for each in state.values():
            dist.broadcast(each, dist.get_world_size() - 1)
        return state

    over_both(train)


def test_the_zero_redundancy_optimizer(over_both: Both) -> None:
    def train() -> State:
        model = DistributedDataParallel(network())
        optimizer = ZeroRedundancyOptimizer(model.parameters(), torch.optim.Adam, lr=0.01)
        state = steps(model, optimizer)
        optimizer.consolidate_state_dict(to=0)
        if dist.get_rank() == 0:
            moments = optimizer.state_dict()["state"]
            state |= {f"moment {number}": each["exp_avg"] for number, each in moments.items()}
        return state

    over_both(train)


# ---- sharded -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("reshard", "reduced"), [(True, None), (False, None), (True, torch.bfloat16)])
@pytest.mark.thorough
def test_fully_sharded_parameters(over_both: Both, reshard: bool, reduced: Any) -> None:
    from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard

    policy = MixedPrecisionPolicy(param_dtype=reduced, reduce_dtype=reduced and torch.float32)

    def train() -> State:
        model = network().float() if reduced else network()
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        for layer in (model[0], model[2], model):
            fully_shard(layer, mesh=mesh, reshard_after_forward=reshard, mp_policy=policy)
        state = steps(model, torch.optim.SGD(model.parameters(), lr=0.1))
        return {name: each.full_tensor() for name, each in state.items()}

    over_both(train, tolerance=1e-5 if reduced else 1e-12)


@pytest.mark.thorough
def test_tensor_parallel_layers(world: Any) -> None:
    from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

    torch.manual_seed(0)
    alone = nn.Sequential(nn.Linear(6, 12), nn.ReLU(), nn.Linear(12, 2)).double()
    model = copy.deepcopy(alone)
    mesh = init_device_mesh("cpu", (world.size(),))
    parallelize_module(model, mesh, {"0": ColwiseParallel(), "2": RowwiseParallel()})
    x = torch.randn(5, 6).double()
    result, expected = model(x), alone(x)
    result.square().mean().backward()
    expected.square().mean().backward()
    assert torch.allclose(result, expected, rtol=1e-12)
    for mine, theirs in zip(model.parameters(), alone.parameters(), strict=True):
        assert torch.allclose(mine.grad.full_tensor(), theirs.grad, rtol=1e-10)


@pytest.mark.skipif(torch.__version__ < "2.10", reason="its stages greet each other with 8 bytes and expect 4")
@pytest.mark.thorough
def test_a_pipeline(world: Any) -> None:
    from torch.distributed.pipelining import PipelineStage, ScheduleGPipe

    torch.manual_seed(0)
    size, me = world.size(), world.rank()
    layers = [nn.Linear(6, 6).double() for _ in range(size)]
    alone = copy.deepcopy(nn.Sequential(*layers))
    stage = PipelineStage(layers[me], me, size, torch.device("cpu"))
    schedule = ScheduleGPipe(stage, 4, loss_fn=nn.functional.mse_loss)
    x, y = torch.randn(8, 6).double(), torch.randn(8, 6).double()
    schedule.step(*([] if me else [x]), **({"target": y} if me == size - 1 else {}))
    nn.functional.mse_loss(alone(x), y).backward()
    assert torch.allclose(layers[me].weight.grad, alone[me].weight.grad, rtol=1e-10)


# ---- checkpoints, and gloo beside it -------------------------------------------------------------------------------


@pytest.mark.thorough
def test_a_distributed_checkpoint_comes_back(world: Any, folder: Path) -> None:
    from torch.distributed.fsdp import fully_shard

    saved, loaded = network(), network()
    for seed, model in enumerate((saved, loaded)):
        torch.manual_seed(seed)
        for parameter in model.parameters():
            nn.init.normal_(parameter)
        fully_shard(model, mesh=init_device_mesh("cpu", (world.size(),)))
    dcp.save({"model": saved.state_dict(), "step": 7}, checkpoint_id=folder / "one")
    state = {"model": loaded.state_dict(), "step": 0}
    dcp.load(state, checkpoint_id=folder / "one")
    loaded.load_state_dict(state["model"])
    assert state["step"] == 7
    for mine, theirs in zip(loaded.parameters(), saved.parameters(), strict=True):
        assert torch.equal(mine.full_tensor(), theirs.full_tensor())
    dcp.async_save({"model": saved.state_dict()}, checkpoint_id=folder / "two").result()
    assert (folder / "two" / ".metadata").exists()


def test_compression_refuses_a_group_that_is_not_mpis(begin: Callable[[str], Any]) -> None:
    kept.append(begin("gloo"))
    with pytest.raises(ValueError, match=r'backend gloo, .*init_process_group\("hpcdl"\)'):
        Compression(DistributedDataParallel(network()), TopK())


def test_it_may_stand_beside_groups_of_gloo(begin: Callable[[str], Any]) -> None:
    size = begin("gloo").size()
    mine = torch.ones(2)
    dist.all_reduce(mine, group=dist.new_group(backend="hpcdl"))
    dist.all_reduce(mine)
    assert mine.tolist() == [size**2] * 2


@pytest.mark.parametrize("how", ["around ddp", "inside ddp", "fully_shard", "fullgraph"])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="fully_shard")
def test_compiled(over_both: Both, how: str) -> None:
    def train() -> State:
        from torch.distributed.fsdp import fully_shard

        torch.compiler.reset()
        compiled, model = partial(torch.compile, backend="aot_eager"), network()
        if how == "fullgraph":

            def summed(x: Tensor) -> Tensor:
                dist.all_reduce(x := x * 2)
                return x + dist.get_world_size()

            return {"sum": compiled(summed, fullgraph=True)(torch.randn(3))}
        if how == "fully_shard":
            wrapped = compiled(fully_shard(model, mesh=init_device_mesh("cpu", (2,))))
        else:
            model.insert(1, nn.BatchNorm1d(9).double())  # whose buffers are broadcast inside forward
            around = how == "around ddp"
            wrapped = compiled(DistributedDataParallel(model)) if around else DistributedDataParallel(compiled(model))
        state = steps(wrapped, torch.optim.SGD(model.parameters(), lr=0.1))
        return {name: each.to_local() if hasattr(each, "to_local") else each for name, each in state.items()}

    over_both(train)
