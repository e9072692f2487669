"""What all ranks should have alike: objects, parameters, optimiser state, metrics."""

from __future__ import annotations

import copy
import math
from functools import partial
from typing import Any

import numpy as np
import pytest
from mpi4py import MPI

from hpcdl.errors import MismatchError

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402

from hpcdl.torch import packing  # noqa: E402
from hpcdl.torch.objects import (  # noqa: E402
    SHORT_BYTES,
    allgather_object,
    average_metrics,
    broadcast_object,
    broadcast_optimizer_state,
    broadcast_parameters,
    check_consistent,
)
from hpcdl.torch.sampler import ExactSampler  # noqa: E402

pytestmark = [pytest.mark.ranks(3), pytest.mark.thorough(only="np1")]


def refusal(comm: MPI.Intracomm, kind: type[Exception], act: Any, *arguments: Any, **named: Any) -> str:
    """What all ranks are told alike."""
    with pytest.raises(kind) as raised:
        act(*arguments, comm=comm, **named)
    return alike(comm, str(raised.value))


def alike(comm: MPI.Intracomm, value: Any) -> Any:
    """The value, which all ranks have."""
    assert len(set(comm.allgather(str(value)))) == 1
    return value


# ---- objects -------------------------------------------------------------------------------------------------------


class Fragile:
    def __reduce__(self):
        return int, ("not a number",)


@pytest.mark.ranks(1, 3)
def test_objects_of_any_length_arrive_as_by_mpi4py(comm: MPI.Intracomm) -> None:
    for length in 0, 5, SHORT_BYTES - 30, SHORT_BYTES:
        for make in str, list, lambda text: np.frombuffer(bytearray(text.encode()), np.uint8):
            mine = make(str(comm.rank) * (length + comm.rank))
            root = length % comm.size
            found = [broadcast_object(mine, comm, root=root), *allgather_object(mine, comm)]
            for ours, theirs in zip(found, [comm.bcast(mine, root), *comm.allgather(mine)], strict=True):
                assert type(ours) is type(theirs)
                np.testing.assert_array_equal(ours, theirs, strict=True)
    assert (
        broadcast_object(np.zeros(2), comm).flags.writeable and allgather_object(np.zeros(2), comm)[0].flags.writeable
    )


def test_one_ranks_mistake_with_an_object_is_raised_by_all(comm: MPI.Intracomm) -> None:
    is_last = comm.rank == 2
    for call in allgather_object, partial(broadcast_object, root=2):
        assert "cannot be pickled" in refusal(comm, TypeError, call, (lambda: 0) if is_last else 1)
        assert "cannot be rebuilt" in refusal(comm, TypeError, call, Fragile() if is_last else 1)
    assert "same root: rank 2 has 1" in refusal(comm, MismatchError, broadcast_object, 1, root=int(is_last))
    assert "root 3 is not a rank" in refusal(comm, ValueError, broadcast_object, 1, root=3)
    assert "same collective" in refusal(comm, MismatchError, allgather_object if is_last else broadcast_object, 1)
    assert "got -1.0 (on rank 2" in refusal(comm, ValueError, average_metrics, {"a": 1}, weights=-1 if is_last else 1)
    assert allgather_object(comm.rank, comm) == [0, 1, 2]


# ---- parameters ----------------------------------------------------------------------------------------------------


class Mixture(nn.Module):
    """Parameters of all sorts of types and layouts, with a BatchNorm's buffers."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        torch.manual_seed(seed)
        self.conv = nn.Conv2d(3, 4, 2).to(memory_format=torch.channels_last)
        self.linear = nn.Linear(3, 2)
        self.linear.weight = nn.Parameter(torch.randn(3, 2).t())
        self.norm = nn.BatchNorm2d(4)
        self.norm.num_batches_tracked += seed
        kinds = (torch.float16, torch.float64, torch.bfloat16, torch.float32, torch.complex64, torch.float64)
        for place, kind in enumerate(kinds):
            self.register_parameter(f"p{place}", nn.Parameter(torch.randn(place, 3).to(kind)))
        self.register_buffer("flags", torch.randn(5) > 0)
        self.register_buffer("eighths", torch.randn(5).to(torch.float8_e5m2))
        self.register_buffer("conjugate", torch.randn(3, dtype=torch.complex64).conj())


@pytest.mark.ranks(1, 3)
def test_all_ranks_get_the_roots_parameters_of_any_type_and_layout(comm: MPI.Intracomm) -> None:
    root = comm.size - 1
    expected = Mixture(root)
    for form in (
        lambda model: model,
        lambda model: model.state_dict(),
        lambda model: [*model.named_parameters(), *model.named_buffers()],
        lambda model: (tensor for tensor in [*model.parameters(), *model.buffers()]),
    ):
        model = Mixture(comm.rank)
        strides = [tensor.stride() for tensor in model.state_dict().values()]
        assert (check_consistent(model, comm) is None) == (comm.size == 1)
        broadcast_parameters(form(model), comm, root=root)
        assert check_consistent(model, comm) is check_consistent(model.state_dict(), comm) is None
        for (name, ours), theirs in zip(model.state_dict().items(), expected.state_dict().values(), strict=True):
            assert torch.equal(ours.to(torch.complex128), theirs.to(torch.complex128)), name
        assert [tensor.stride() for tensor in model.state_dict().values()] == strides


@pytest.mark.ranks(2)
@pytest.mark.parametrize("in_inference_mode", [False, True])
def test_autograd_notices_that_parameters_were_overwritten(comm, in_inference_mode):
    weights = [torch.ones(3, requires_grad=True) for _ in range(2)]
    loss = (weights[0] * weights[1]).sum()
    with torch.inference_mode(in_inference_mode):
        broadcast_parameters(weights, comm)
    if comm.rank:
        with pytest.raises(RuntimeError, match="modified by an inplace operation"):
            loss.backward()


@pytest.mark.ranks(2)
def test_parameters_of_any_length_travel_in_batches(comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    for limit in (1, 16, 1000):
        monkeypatch.setattr(packing, "BATCH_BYTES", limit)
        monkeypatch.setattr(packing, "ALONE_BYTES", 20)
        kinds = (torch.float32, torch.int8)
        tensors = [torch.full((n,), n * (1 - comm.rank), dtype=kind) for n in (1, 5, 0, 3, 2) for kind in kinds]
        broadcast_parameters(tensors, comm)
        assert all((tensor == len(tensor)).all() for tensor in tensors)


@pytest.mark.ranks(2)
def test_a_long_tensor_travels_where_it_lies_also_if_a_peer_has_another_layout(comm, monkeypatch):
    monkeypatch.setattr(packing, "ALONE_BYTES", 24)
    values = torch.arange(6.0).reshape(2, 3)
    for root in range(2):
        long = values.t().contiguous().t() if comm.rank else values.clone()
        with monkeypatch.context() as patch:
            if not comm.rank:
                patch.setattr(torch, "cat", None)
            broadcast_parameters([long.mul_(comm.rank == root), torch.ones(1)], comm, root=root)
        assert long.equal(values)


def test_parameters_that_differ_between_ranks_are_refused_by_all(comm: MPI.Intracomm) -> None:
    a, b = torch.ones(2, 3), torch.ones(4)
    for wrong, message in [
        ({"b": b, "a": a}, "rank 2 has 'b' where rank 0 has 'a': all ranks must have the same order"),
        ({"a": a}, "'b' is missing on rank 2, but rank 0 has it"),
        ({"a": a, "b": b, "c": b}, "'c' is missing on rank 0, but rank 2 has it"),
        ({"a": a.t(), "b": b}, "rank 2 has float32 (3, 2) on cpu, but rank 0 has float32 (2, 3) on cpu"),
        ({"a": a, "b": b.double()}, "'b' differs between ranks: rank 2 has float64 (4,) on cpu, but rank 0 has"),
    ]:
        given = wrong if comm.rank == 2 else {"a": a, "b": b}
        said = refusal(comm, MismatchError, broadcast_parameters, given)
        assert message in said and check_consistent(given, comm) == said
    for what, message in [
        ({"a": None}, "'a' is of type NoneType, not a tensor"),
        ([a, b.expand(3, 4)], "'tensor 1' is expanded"),
        ([a.to_sparse()], "'tensor 0' is not a dense tensor"),
        (nn.LazyLinear(3), "'weight' is not initialised yet"),
    ]:
        for call in (broadcast_parameters, check_consistent):
            said = refusal(comm, TypeError, call, what if comm.rank == 2 else [a, b])
            assert message in said and "(on rank 2 of 3)" in said


def test_the_first_parameter_that_is_not_bit_for_bit_the_same_is_named(comm: MPI.Intracomm) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.BatchNorm1d(4), nn.Linear(4, 2))
    assert check_consistent(model, comm) is None

    def answer_with(**values: float) -> str:
        """When rank 1 or 2 has this as the first number of a tensor."""
        changed = copy.deepcopy(model)
        for place, (name, value) in enumerate(values.items()):
            if comm.rank == 2 - place:
                changed.state_dict()[name].view(-1)[0] = value
        return str(alike(comm, check_consistent(changed, comm)))

    for name in ("0.weight", "2.bias", "1.running_var", "1.num_batches_tracked"):
        assert answer_with(**{name: 7}) == f"'{name}' on rank 2 is not bitwise equal to rank 0's"
    assert "'0.weight' on rank 1" in answer_with(**{"2.bias": 7, "0.weight": 7})
    assert "1.running_mean" in answer_with(**{"1.running_mean": -0.0})
    with torch.no_grad():
        model[0].weight[0, 0] = math.nan
    assert check_consistent(model, comm) is None
    assert "0.weight" in answer_with(**{"0.weight": -math.nan})
    if comm.rank == 2:  # only the layout is another
        model[0].weight.data = model[0].weight.data.t().contiguous().t()
    assert check_consistent(model, comm) is None


# ---- optimisers ----------------------------------------------------------------------------------------------------


def stepped(optimizer: Any, steps: int = 2) -> Any:
    for _ in range(steps):
        for group in optimizer.param_groups:
            for number, parameter in enumerate(group["params"]):
                parameter.grad = torch.full_like(parameter, number + 1.0)
        optimizer.step()
    return optimizer


def network(seed: int = 0) -> Any:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Conv2d(3, 4, 2), nn.Linear(2, 2)).to(memory_format=torch.channels_last)


def described(value: Any) -> Any:
    """The value with every type in it, and of tensors the bits."""
    if isinstance(value, torch.Tensor):
        return str(value.dtype), tuple(value.shape), value.tolist()
    if isinstance(value, dict):
        return {key: described(entry) for key, entry in value.items()}
    if isinstance(value, (list, tuple)):
        return type(value).__name__, [described(entry) for entry in value]
    return type(value).__name__, value


@pytest.mark.ranks(2)  # torch.optim takes seconds to import
@pytest.mark.parametrize(
    ("make", "have_state"),
    [
        (lambda parameters: torch.optim.SGD(parameters, lr=0.1), {0, 1}),
        (lambda parameters: torch.optim.SGD(parameters, lr=0.1, momentum=0.9), set()),
        (lambda parameters: torch.optim.SGD(parameters, lr=0.1, momentum=0.9), {0}),
        (lambda parameters: torch.optim.Adam(parameters, lr=0.1, betas=(0.5, 0.25), foreach=None), {1}),
        (lambda parameters: torch.optim.AdamW(parameters, lr=torch.tensor(0.1), amsgrad=True), {0, 1}),
        (lambda parameters: torch.optim.AdamW(parameters, lr=0.1, fused=True), {1}),
        (lambda parameters: torch.optim.LBFGS(parameters, lr=0.1), {1}),
    ],
    ids=["sgd", "momentum of nobody", "momentum of the others", "adam", "rate in a tensor", "fused", "lbfgs"],
)
@pytest.mark.thorough(but="sgd")
def test_all_ranks_get_the_roots_state_with_all_types(comm: MPI.Intracomm, make: Any, have_state: set[int]) -> None:
    model = network()
    optimizer = make(model.parameters())
    if isinstance(optimizer, torch.optim.LBFGS):  # which takes no other layout
        model.to(memory_format=torch.contiguous_format)
        step, optimizer.step = optimizer.step, lambda: step(lambda: (model[0].weight ** 2).sum())
    if comm.rank in have_state:
        stepped(optimizer, steps=comm.rank + 1)
    if comm.rank == 1:  # options of a checkpoint that it alone has loaded
        optimizer.param_groups[0].update(lr=0.001, extra=("nested", (1, None, True, 2.5)), initial_lr=0.5)
    broadcast_optimizer_state(optimizer, comm, root=1)
    alike(comm, described(optimizer.state_dict()))
    group = optimizer.param_groups[0]
    assert (group["lr"], group["extra"]) == (0.001, ("nested", (1, None, True, 2.5)))
    broadcast_parameters(model, comm, root=1)
    stepped(optimizer)
    assert check_consistent(model, comm) is None


@pytest.mark.ranks(2)
def test_optimisers_that_do_not_fit_are_refused_by_all(comm: MPI.Intracomm) -> None:
    parameters = list(network().parameters())
    for wrong, message in [
        (torch.optim.Adam(parameters), "the same class of optimiser: rank 1 has Adam, rank 0 has SGD"),
        (torch.optim.SGD(parameters[:2]), "'group 0, parameter 2' is missing on rank 1, but rank 0 has it"),
        (torch.optim.SGD([{"params": parameters[:2]}, {"params": parameters[2:]}]), "'group 0, parameter 2' is miss"),
        (torch.optim.SGD(parameters[::-1]), "'group 0, parameter 0' differs between ranks: rank 1 has float32 (2,)"),
    ]:
        optimizer = wrong if comm.rank else torch.optim.SGD(parameters)
        assert message in refusal(comm, MismatchError, broadcast_optimizer_state, optimizer)


# ---- metrics -------------------------------------------------------------------------------------------------------


@pytest.mark.ranks(1, 3)
def test_metrics_are_weighed_by_samples(comm: MPI.Intracomm) -> None:
    rank, ranks = comm.rank, range(comm.size)
    plain = average_metrics({"loss": 6.0 * rank, "hits": torch.tensor([12 * rank])}, comm)
    assert plain == {"loss": 3.0 * (comm.size - 1), "hits": 6.0 * (comm.size - 1)}
    samples = rank * 2  # none on rank 0, where the mean over them is nan
    mine = {"loss": 3.0 if samples else math.nan, "accuracy": np.float32(rank)}
    if rank % 2:
        mine = dict(reversed(mine.items()))
    means = average_metrics(mine, comm, weights=samples)
    assert list(means) == list(mine)
    if comm.size > 1:
        assert means == {"loss": 3, "accuracy": sum(rank * rank for rank in ranks) / sum(ranks)}
    assert math.isnan(average_metrics({"none": 1}, comm, weights=0)["none"])
    assert average_metrics({}, comm) == {}


def test_metrics_that_differ_are_refused_by_all(comm: MPI.Intracomm) -> None:
    mine = {"loss": 1} if comm.rank == 2 else {"acc": 1, "loss": 1}
    words = "the same metrics: rank 2 has ['loss'], rank 0 has ['acc', 'loss']"
    assert words in refusal(comm, MismatchError, average_metrics, mine)


def test_an_evaluation_does_not_depend_on_the_number_of_ranks(comm: MPI.Intracomm) -> None:
    sampler = ExactSampler(10, comm)
    right = [sample % 3 == 0 for sample in sampler]  # 0, 3, 6, 9
    accuracy = average_metrics({"accuracy": sum(right) / len(right)}, comm, weights=len(sampler))["accuracy"]
    assert accuracy == pytest.approx(0.4, 1e-15)
    empty = average_metrics({"accuracy": 1.0 if comm.rank == 0 else math.nan}, comm, weights=len(ExactSampler(0, comm)))
    assert math.isnan(empty["accuracy"])


@pytest.mark.ranks(2)
def test_nested_float32_state_beside_bfloat16_parameters_is_broadcast_unrounded(comm):
    weight, moments = nn.Parameter(torch.zeros(3, dtype=torch.bfloat16)), torch.tensor([1.001, 2.001, 3.001])
    optimizer = torch.optim.SGD([weight], lr=0.1, foreach=comm.rank == 0)
    if comm.rank == 0:
        optimizer.state[weight]["moments"] = {"first": [moments]}
    broadcast_optimizer_state(optimizer, comm)
    (got,) = optimizer.state[weight]["moments"]["first"]
    assert got.dtype == torch.float32 and got.equal(moments) and optimizer.param_groups[0]["foreach"]
