"""A replayed graph runs no hook and keeps its addresses. A ShardedOptimizer still follows one process, or refuses."""

from functools import partial

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from torch.nn.utils import clip_grad_norm_  # noqa: E402
from torch.utils._python_dispatch import TorchDispatchMode  # noqa: E402
from torch.utils._pytree import tree_leaves, tree_map_only  # noqa: E402

from hpcdl.torch import GradScaler, ShardedOptimizer  # noqa: E402
from hpcdl.torch.sharded import graphs  # noqa: E402

pytestmark = pytest.mark.ranks(2)


class Graph(TorchDispatchMode):
    """Stands for a CUDA graph: the recorded operations run again on the same memory, and change no version counter."""

    def __init__(self):
        super().__init__()
        self.operations = []

    def __torch_dispatch__(self, operation, types, args=(), options=None):
        result = operation(*args, **(options or {}))
        recorded = tree_map_only(torch.Tensor, lambda each: each.data, (args, options or {}, result))
        self.operations.append((operation, *recorded))
        return result

    def replay(self):
        for operation, args, options, result in self.operations:
            for old, new in zip(tree_leaves(result), tree_leaves(operation(*args, **options)), strict=True):
                if isinstance(old, torch.Tensor) and old.data_ptr() != new.data_ptr():
                    old.copy_(new)


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(4, 6), nn.Tanh(), nn.Linear(6, 2))


def trained(comm, loop, options=None):
    """Train by replays on this rank's batches, or without `options` as one process on those of all ranks."""
    model = network()
    batches = torch.randn(6, comm.size, 3, 4)
    batches[3, 0, 0, 0] = torch.nan if loop in ("skip", "scaler") else 0
    batches = batches.flatten(1, 2) if options is None else batches[:, comm.rank]
    x, optimizer = batches[0].clone(), torch.optim.SGD(model.parameters(), 0.1)
    scaler = torch.amp.GradScaler("cpu", 4.0, enabled=loop == "scaler")
    if options is not None:
        optimizer = ShardedOptimizer(optimizer, model, comm=comm, **options)
        scaler = GradScaler(comm, init_scale=4.0, enabled=loop == "scaler")

    def both_passes():
        scaler.scale(model(x).square().mean()).backward()

    def update():
        if loop in ("clip", "skip"):
            clip = optimizer.clip_grad_norm_ if options is not None else partial(clip_grad_norm_, model.parameters())
            if not clip(0.1).isfinite():
                return
        scaler.step(optimizer)
        scaler.update()

    for _ in range(2):
        both_passes()
        update()
        optimizer.zero_grad(set_to_none=loop != "zeros")
    with Graph() as graph:
        both_passes()
    for batch in batches[1:]:
        x.copy_(batch)
        if loop == "zeros":
            optimizer.zero_grad(set_to_none=False)
        graph.replay()
        update()
    return model.state_dict()


@pytest.mark.thorough
@pytest.mark.parametrize("loop", ["plain", "zeros", "clip", "skip", "scaler"])
@pytest.mark.parametrize(
    "options", [{}, {"share_parameters": False}, {"share_parameters": False, "overlap": True}], ids=str
)
def test_a_step_reduces_what_a_replay_has_left_in_the_gradients(comm, loop, options):
    torch.testing.assert_close(trained(comm, loop, options), trained(comm, loop))


def refused(model, comm):
    with pytest.raises(ValueError, match="make the ShardedOptimizer before you capture a graph"):
        ShardedOptimizer(torch.optim.SGD(model.parameters()), model, comm=comm)


def test_a_graph_from_before_the_optimiser_is_refused(comm):
    model = network()
    with Graph() as graph:
        model(torch.ones(4)).sum().backward()
    refused(model, comm)
    graph.operations.clear()
    ShardedOptimizer(torch.optim.SGD(model.parameters()), model, comm=comm)


def test_a_graphed_module_is_refused(comm):
    def forward(x):
        return x

    model = network()
    forward.__module__ = torch.cuda.make_graphed_callables.__module__  # which puts such a function on the instance
    model[2].forward = forward
    refused(model, comm)


@pytest.mark.parametrize("pool", [(0, 0), (0, 1), (1, 0)])
def test_a_gradient_is_captured_if_it_lies_in_a_private_pool(monkeypatch, pool):
    parameter = nn.Parameter(torch.ones(3))
    parameter.sum().backward()
    segment = {"address": parameter.grad.data_ptr() - 64, "total_size": 512, "segment_pool_id": pool}
    monkeypatch.setattr(torch.cuda, "memory_snapshot", lambda: [segment])
    assert graphs._has_captured_gradient(parameter, graphs._private_pools()) == any(pool)
