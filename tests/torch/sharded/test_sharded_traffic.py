"""With several ranks on a node, a step of a ShardedOptimizer still sends one all-reduce's bytes between the nodes."""

import pytest
from node_traffic import NodeTraffic
from pretended import on_nodes

from hpcdl import settings

torch = pytest.importorskip("torch", reason="torch is not installed")

from sharding import SGD, WHOLE  # noqa: E402
from torch import nn  # noqa: E402

from hpcdl.torch import ShardedOptimizer  # noqa: E402

PRIVATE = {"share_parameters": False}
OPTIONS = {
    "shared": (SGD, {}),
    "private": (SGD, PRIVATE),
    "overlap": (SGD, PRIVATE | {"overlap": True}),
    "whole": (WHOLE, PRIVATE),
    "narrow": (SGD, PRIVATE | {"wire_dtype": torch.bfloat16}),
    "narrow whole": (WHOLE, PRIVATE | {"wire_dtype": torch.bfloat16}),
}


@pytest.mark.parametrize(("make", "options"), OPTIONS.values(), ids=OPTIONS)
@pytest.mark.ranks(4, 6)
@pytest.mark.thorough
@pytest.mark.exhaustive(only="np6")
def test_a_node_sends_the_model_once_in_a_step(comm, make, options, monkeypatch):
    layout = f"{comm.size // 2}+{comm.size // 2}"
    monkeypatch.setattr(settings, "CODING", False)
    traffic = NodeTraffic(monkeypatch, comm, layout)
    model = nn.ParameterList(torch.ones(rows, 4096) for rows in (150, 90, 70, 60, 50, 40, 30))
    with on_nodes(comm, layout) as on:
        optimizer = ShardedOptimizer(make(model.parameters()), model, comm=on, **options)

        def step():
            optimizer.zero_grad()
            sum(each.sum() for each in model).backward()
            optimizer.step()

        step()
        sent = traffic.of_busiest_node(step) / sum(each.nbytes for each in model)
        assert (0.7 if "wire_dtype" in options else 1) <= sent <= 1.05
