"""Inside torch.compile, a training step and hpcdl's own calls give the eager results, and are compiled once."""

import copy
import inspect
from contextlib import nullcontext

import numpy as np
import pytest
from limits import HANG_S
from pretended import on_nodes

import hpcdl
from hpcdl.testing import run_ranks

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402

from hpcdl.compress import Compression, TopK  # noqa: E402
from hpcdl.torch import DistributedDataParallel, DistributedOptimizer, ShardedOptimizer  # noqa: E402
from hpcdl.torch.norm import convert_sync_batchnorm  # noqa: E402

pytestmark = [pytest.mark.thorough, pytest.mark.filterwarnings("ignore:::torch")]

ROUTES = "wrapper", "overlap", "copy", "same_result", "compression", "norm", "tied", "optimizer", "sharded"


def network(route):
    torch.manual_seed(0)
    middle = nn.BatchNorm1d(4) if route == "norm" else nn.Tanh()
    model = nn.Sequential(nn.Embedding(6, 4), middle, nn.Linear(4, 4), nn.Linear(4, 6))
    if route == "tied":
        model[-1].weight = model[0].weight
    return model.double()


def distributed(model, route, comm):
    """Return what to call in place of the model, and its optimiser."""
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    if route == "optimizer":
        return model, DistributedOptimizer(optimizer, comm=comm)
    if route == "sharded":
        return model, ShardedOptimizer(optimizer, model, comm=comm)
    options = {"overlap": True, "bucket_cap_mb": 0} if route in ("overlap", "tied") else {}
    model = convert_sync_batchnorm(model, comm)
    wrapper = DistributedDataParallel(model, comm, same_result=route == "same_result", **options)
    if route == "copy":
        wrapper = copy.deepcopy(wrapper)
    if route == "compression":
        Compression(wrapper, TopK(1.0))
    return wrapper, torch.optim.SGD(wrapper.parameters(), 0.1)


def step(model, optimizer, tokens):
    optimizer.zero_grad()
    model(tokens).square().mean().backward()
    optimizer.step()


@pytest.mark.ranks(2)
@pytest.mark.parametrize("backend", ["eager", "aot_eager"])
@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.exhaustive(but="wrapper-aot_eager")
def test_a_compiled_step_trains_as_one_process_and_is_not_compiled_again(comm, route, backend):
    torch.compiler.reset()
    alone = network(route)
    plain = torch.optim.SGD(alone.parameters(), 0.1)
    compiled = torch.compile(step, backend=backend)
    with on_nodes(comm, "1+1") if route in ("overlap", "tied", "optimizer") else nullcontext(comm) as nodes:
        model, optimizer = distributed(network(route), route, nodes)
        for number, tokens in enumerate(torch.randint(6, (8, comm.size, 4))):
            with torch.compiler.set_stance("fail_on_recompile" if number >= 4 else "default"):
                compiled(model, optimizer, tokens[comm.rank].clone())
            step(alone, plain, tokens.flatten())
        torch.testing.assert_close(model.state_dict(), alone.state_dict(), rtol=0, atol=1e-6)


@pytest.mark.ranks(2)
def test_the_programs_functions_are_still_compiled_under_a_decorator_that_hpcdl_uses_too(comm):
    @torch.no_grad()
    def double(x):
        return 2 * x

    def in_a_loop(x):
        for _ in range(2):
            torch._dynamo.graph_break()  # so this frame runs uncompiled, and calls the decorator's
            x = double(x)
        return x

    DistributedDataParallel(nn.Linear(1, 1), comm, same_result=True)
    graphs = []
    torch.compile(in_a_loop, backend=lambda graph, _: graphs.append(graph) or graph)(torch.ones(1))
    assert graphs


@pytest.mark.ranks(2)
def test_compiling_a_wrapper_with_exact_sums_compiles_its_module_once(comm):
    class Wave(nn.Linear):
        def forward(self, tokens):
            return (self.weight * tokens).sin()

    torch.compiler.reset()
    model, optimizer = distributed(Wave(4, 1, bias=False), "same_result", comm)
    graphs = []
    compiled = torch.compile(model, backend=lambda graph, _: graphs.append(graph.code) or graph)
    for _ in range(4):
        step(compiled, optimizer, torch.ones(4))
    assert sum(".sin()" in each for each in graphs) == 1


@pytest.mark.ranks(2)
def test_nothing_of_the_gradient_hooks_is_compiled(comm):
    torch.compiler.reset()
    loss = DistributedDataParallel(nn.Linear(1, 1, bias=False), comm)(torch.ones(1)).sum()
    graphs = []
    torch.compile(lambda: loss.backward(), backend=lambda graph, _: graphs.append(graph) or graph)()
    assert not graphs


@pytest.mark.ranks(2)
def test_nothing_of_a_sharded_step_is_compiled(comm):
    torch.compiler.reset()
    model, optimizer = distributed(network("sharded"), "sharded", comm)
    model(torch.arange(4)).sum().backward()
    graphs = []
    torch.compile(lambda: optimizer.step(), backend=lambda graph, _: graphs.append(graph) or graph)()
    assert not graphs


def test_every_public_call_that_sends_arrays_breaks_the_graph():
    functions = {name for name in hpcdl.__all__ if inspect.isfunction(getattr(hpcdl, name))}
    traced = {name for name in functions if not hasattr(getattr(hpcdl, name), "_torchdynamo_disable")}
    assert traced <= {
        *("algorithms", "choose", "explain", "local_rank", "local_size", "preemption", "rank", "sent_bytes"),
        *("share", "size", "zeros"),
    }


def calls(x, peer, comm):
    y = hpcdl.sendrecv(x * 2, peer, peer, comm)
    z = y * 0
    works = hpcdl.irecv(z, peer, comm), hpcdl.isend(y + 1, peer, comm)
    works[0].wait()
    hpcdl.waitall(works)
    total = hpcdl.iallreduce(z * 3, comm).result()
    with hpcdl.plan_allreduce(total, comm) as plan:
        plan()
    return hpcdl.allreduce(total + y, comm) - 1


@pytest.mark.ranks(2)
@pytest.mark.parametrize("library", [torch, np], ids=["torch", "numpy"])
@pytest.mark.exhaustive(only="torch")
def test_messages_and_collectives_give_the_eager_values(comm, library):
    torch.compiler.reset()
    compiled = torch.compile(calls, backend="eager")
    for number in range(4):
        x = library.arange(3.0) + comm.rank + number
        assert compiled(x, 1 - comm.rank, comm).tolist() == calls(x, 1 - comm.rank, comm).tolist()


LATE_TORCH = """
import hpcdl, numpy
peer = 1 - hpcdl.rank()
{before}
import torch
shift = torch.compile(lambda x: hpcdl.sendrecv(x * 2, peer, peer) + 1, backend="eager")
for step in range(3):
    assert shift(torch.ones(2) * (1 - peer + step)).tolist() == [2 * (peer + step) + 1] * 2
assert hpcdl.iallreduce(torch.ones(1)).result() == 2
"""


@pytest.mark.real_start
@pytest.mark.exhaustive
@pytest.mark.parametrize(
    "before",
    ["hpcdl.sendrecv(numpy.ones(1), peer, peer)", "import os; os.environ['TORCH_DEVICE_BACKEND_AUTOLOAD'] = '0'"],
    ids=["after_a_message", "without_the_plugin"],
)
def test_torch_may_be_imported_after_hpcdl(before):
    done = run_ranks(2, "-c", LATE_TORCH.format(before=before), timeout_s=HANG_S)
    assert done.returncode == 0 and "Dynamo" not in done.stderr, done.stderr  # it warns of what it cannot trace
