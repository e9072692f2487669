"""A worker's residual in a checkpoint, and servers that hold whole parameters."""

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402

from hpcdl.compress import UpdateCompression  # noqa: E402
from hpcdl.sgd.server.flat import Flat  # noqa: E402
from hpcdl.sgd.server.pushes import Pushes  # noqa: E402


@pytest.mark.parametrize("unused", range(4))
def test_a_checkpoint_keeps_all_but_the_last_gradient_if_pushes_are_under_way(unused):
    flat = Flat(nn.Linear(50, 8, bias=False).double(), whole_parameters=True)
    (where,), own = flat.slices(1), UpdateCompression("topk")
    pushes, gradients = Pushes(own, flat, [where], 1), torch.randn(4, 400, dtype=torch.float64)
    messages = [pushes.encode(each, torch.ones(1, dtype=torch.uint8))[0][0] for each in gradients]
    found = {"weight": pushes.state_dict(unused)["residuals"]["weight"].clone()}
    for message in messages[: 4 - unused]:
        own.add(message, found)
    torch.testing.assert_close(found["weight"].view(-1), gradients[: 3 if unused else 4].sum(0))


@pytest.mark.parametrize("sizes", [(100, 1, 1, 1), (1, 1, 0, 1, 100), (5, 5, 5, 5, 5, 5)])
def test_each_server_gets_whole_parameters_and_at_least_one(sizes):
    flat, tensors = Flat(nn.ParameterList(torch.zeros(n) for n in sizes), whole_parameters=True), sum(map(bool, sizes))
    for count in range(1, tensors + 1):
        shards = [flat.views_by_name(flat.values[where], where) for where in flat.slices(count)]
        assert len(shards) == count
        assert all(shards)
        assert [len(each) for shard in shards for each in shard.values()] == [n for n in sizes if n]
    with pytest.raises(ValueError, match=f"number of parameter tensors \\({tensors}\\)"):
        flat.slices(tensors + 1)
