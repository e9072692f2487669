"""LARS moves each layer by what You et al. write, and is an optimiser of torch like any other."""

import copy
import math
import pickle
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor, nn  # noqa: E402

from hpcdl.torch.optim import lars  # noqa: E402
from hpcdl.torch.optim.lars import LARS  # noqa: E402


@pytest.fixture(autouse=True)
def one_thread() -> Iterator[None]:
    """Several only wait for each other, on so little work."""
    before = torch.get_num_threads()
    torch.set_num_threads(1)
    yield
    torch.set_num_threads(before)


def never(_: Tensor) -> bool:
    return False


def parameter(values: Any, gradient: Any = None, dtype: torch.dtype = torch.float64) -> nn.Parameter:
    made = nn.Parameter(torch.as_tensor(values).to(dtype, copy=True))
    if gradient is not None:
        made.grad = torch.as_tensor(gradient, dtype=dtype)
    return made


def network(dtype: torch.dtype = torch.float64) -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 4), nn.LayerNorm(4), nn.Tanh(), nn.Linear(4, 3)).to(dtype)


def backward(net: nn.Module, step: int) -> Tensor:
    generator = torch.Generator().manual_seed(step)
    images = torch.randn(7, 5, generator=generator, dtype=torch.float64).to(next(net.parameters()).dtype)
    net.zero_grad()
    loss: Tensor = net(images).square().mean()
    loss.backward()
    return loss


def by_hand(w: list[float], steps: list[tuple[float, list[float]]], m: float, decay: float, eps: float) -> list[float]:
    """You et al. 2017, algorithm 1, in plain Python: a layer's weights behind these rates and gradients."""
    w, v = list(w), [0.0] * len(w)
    for rate, g in steps:
        of_w, of_g = math.hypot(*w), math.hypot(*g)
        ratio = 0.125 * of_w / (of_g + decay * of_w + eps) if of_w > 0 and of_g > 0 else 1.0
        v = [m * each + rate * ratio * (a + decay * b) for each, a, b in zip(v, g, w, strict=True)]
        w = [each - moving for each, moving in zip(w, v, strict=True)]
    return w


@pytest.mark.parametrize(
    ("momentum", "weight_decay", "eps", "long"),
    [(0.9, 0.5, 0.5, 1), (0.9, 0.0, 0.0, 10**6), (0.0, 0.5, 0.0, 1), (0.0, 0.0, 0.5, 10**6)],
)
@pytest.mark.thorough(but="0.9-0.5-0.5-1")
def test_many_layers_at_once_move_as_each_would_by_hand(
    monkeypatch: pytest.MonkeyPatch, momentum: float, weight_decay: float, eps: float, long: int
) -> None:
    monkeypatch.setattr(lars, "LONG", long)
    torch.manual_seed(1)

    def layers() -> list[Tensor]:
        shapes = [(3, 4), (1, 1), (5,), (2, 3, 2, 2), (), (7, 1), (0, 3), (2, 2), (2, 3)]
        return [torch.randn(shape, dtype=torch.float64) for shape in shapes] + [torch.randn(4, 6).double().t()]

    starts, gradients, rates = layers(), [layers() for _ in range(4)], [0.3, 0.1, 0.2, 0.05]
    starts[-2].zero_()  # where a norm is 0 the ratio is 1
    gradients[0][-3].zero_()
    weights = [nn.Parameter(each.clone()) for each in starts]
    optimiser = LARS(
        weights, 1, momentum=momentum, weight_decay=weight_decay, trust_coefficient=0.125, eps=eps, exclude=never
    )
    for rate, given in zip(rates, gradients, strict=True):
        optimiser.param_groups[0]["lr"] = rate
        for weight, gradient in zip(weights, given, strict=True):
            weight.grad = gradient.clone()
        optimiser.step()
        assert all(torch.equal(weight.grad, gradient) for weight, gradient in zip(weights, given, strict=True))
    assert bool(optimiser.state) == (momentum > 0)
    for place, (weight, start) in enumerate(zip(weights, starts, strict=True)):
        steps = [(rate, given[place].flatten().tolist()) for rate, given in zip(rates, gradients, strict=True)]
        expected = by_hand(start.flatten().tolist(), steps, momentum, weight_decay, eps)
        assert weight.flatten().tolist() == pytest.approx(expected, rel=1e-12)


@pytest.mark.parametrize("momentum", [0.0, 0.9])
@pytest.mark.thorough(but="0.0")
def test_16_bit_weights_move_as_in_float32_also_where_types_are_mixed(momentum: float) -> None:
    """Their norm, 300 * sqrt(300,000) = 164,000, is beyond float16, as is its square beyond anything close to it."""
    torch.manual_seed(0)
    start, gradient = 300 * torch.sign(torch.randn(300, 1000)), 1e-5 * torch.randn(300, 1000)
    types = [torch.float32, torch.bfloat16, torch.float64, torch.float16, torch.float32]
    together = [parameter(start, gradient.half(), each) for each in types]
    optimiser = LARS(together, lr=20.0, momentum=momentum, weight_decay=1e-4)
    optimiser.step()
    assert all(state["momentum_buffer"].dtype == weight.dtype for weight, state in optimiser.state.items())
    for narrow in (together[1], together[3]):
        wide = parameter(start, narrow.grad, torch.float32)
        LARS([wide], lr=20.0, momentum=momentum, weight_decay=1e-4).step()
        assert narrow.isfinite().all() and not torch.equal(narrow, start.to(narrow.dtype))
        assert torch.equal(narrow, wide.to(narrow.dtype))
    assert torch.equal(together[0], together[4])


def test_the_norm_of_ten_million_elements_is_right_to_six_digits() -> None:
    x = torch.randn(2500, 4000, generator=torch.Generator().manual_seed(0))
    found = lars._norms([x, x[:2, :3]]).double()
    for norm, of in zip(found, (x, x[:2, :3]), strict=True):
        assert norm.item() == pytest.approx(torch.linalg.vector_norm(of, dtype=torch.float64).item(), rel=1e-6)


# Groups and rates


def test_biases_have_plain_momentum_without_decay_at_a_hundredth_of_the_rate() -> None:
    w, b = parameter([[3.0, 4.0]], [[0.0, 5.0]]), parameter([8.0, 2.0], [4.0, -2.0])
    optimiser = LARS([b, w], lr=50.0, momentum=0.5, weight_decay=0.5)
    adapted, excluded = optimiser.param_groups
    assert adapted["params"] == [w] and excluded["params"] == [b]
    assert (adapted["lr"], adapted["weight_decay"], adapted["trust_coefficient"]) == (50.0, 0.5, 0.001)
    assert (excluded["lr"], excluded["weight_decay"], excluded["trust_coefficient"]) == (0.5, 0, None)
    optimiser.step()
    assert b.tolist() == [6.0, 3.0]
    optimiser.step()  # v = 0.5 (2, -1) + 0.5 (4, -2)
    assert b.tolist() == [3.0, 4.5]
    (only,) = LARS([b], lr=1.0, exclude_lr=0.0).param_groups
    assert (only["lr"], only["trust_coefficient"]) == (0.0, None)


def test_groups_set_what_they_like() -> None:
    w, v, b, c = (parameter([[1.0]]), parameter([[1.0]]), parameter([1.0]), parameter([1.0]))
    groups = [
        {"params": [w, b], "lr": 2.0, "exclude_lr": 0.5, "momentum": 0.1},
        {"params": iter([v, c]), "exclude": lambda each: each is v, "weight_decay": 0.25, "eps": 1, "initial_lr": 40.0},
    ]
    optimiser = LARS(groups, lr=10.0, weight_decay=0.125)
    keys = ("lr", "momentum", "weight_decay", "eps", "initial_lr")
    assert [(group["params"], *map(group.get, keys)) for group in optimiser.param_groups] == [
        ([w], 2.0, 0.1, 0.125, 1e-8, None),
        ([b], 0.5, 0.1, 0, 1e-8, None),
        ([c], 10.0, 0.9, 0.25, 1, 40.0),
        ([v], 0.1, 0.9, 0, 1, 0.4),
    ]
    assert not any("exclude" in group or "exclude_lr" in group for group in optimiser.param_groups)
    assert "exclude" in groups[1] and "lr" not in groups[1]  # as it was given: for another optimiser


def test_a_group_that_is_not_adapted_stays_as_it_is_given() -> None:
    w, b = parameter([[4.0]], [[1.0]]), parameter([8.0], [1.0])
    optimiser = LARS([{"params": [w, b], "trust_coefficient": None}], lr=0.5, weight_decay=0.25)
    assert len(optimiser.param_groups) == 1
    optimiser.step()
    assert w.tolist() == [[3.0]] and b.tolist() == [6.5]
    again = LARS(LARS([w, b], lr=50.0).param_groups, lr=7.0)  # the groups of one make another
    assert [group["lr"] for group in again.param_groups] == [50.0, 0.5]


def test_names_stay_with_their_parameters() -> None:
    net = network()
    try:
        optimiser = LARS(net.named_parameters(), lr=1.0)
    except TypeError:
        pytest.skip("this torch takes no named parameters")
    named = dict(net.named_parameters())
    assert [len(group["params"]) for group in optimiser.param_groups] == [2, 4]
    for group in optimiser.param_groups:
        assert [id(named[name]) for name in group["param_names"]] == list(map(id, group["params"]))


def test_parameters_can_be_added_later_whole_or_not_at_all() -> None:
    w, b, v = parameter([[1.0]]), parameter([1.0]), parameter([[2.0]])
    optimiser = LARS([w, b], lr=3.0)
    optimiser.add_param_group({"params": [v], "lr": 5.0})
    assert [(group["params"], group["lr"]) for group in optimiser.param_groups] == [([w], 3.0), ([b], 0.03), ([v], 5.0)]
    for wrong in {"params": [parameter([[1.0]]), b]}, {"params": [parameter([[1.0]])], "momentum": 1.5}:
        with pytest.raises(ValueError, match=r"more than one|momentum is 1.5"):
            optimiser.add_param_group(wrong)
        assert len(optimiser.param_groups) == 3


# A torch optimiser like any other


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32])
@pytest.mark.thorough(but="dtype0")
def test_what_is_saved_or_copied_goes_on_to_the_same_bits(dtype: torch.dtype, tmp_path: Path) -> None:
    net = network(dtype)
    optimiser = LARS(net.parameters(), lr=30.0, weight_decay=0.01)
    for step in range(3):
        backward(net, step)
        optimiser.step()
    other = copy.deepcopy(net)
    loaded = LARS(other.parameters(), lr=1.0, momentum=0.1)
    torch.save(optimiser.state_dict(), tmp_path / "state")
    loaded.load_state_dict(torch.load(tmp_path / "state", weights_only=True))  # which runs no code
    others = [(loaded, other), copy.deepcopy((optimiser, net)), pickle.loads(pickle.dumps((optimiser, net)))]
    for each, model in [(optimiser, net), *others]:
        for step in range(3, 6):
            backward(model, step)
            each.step()
        assert type(each) is LARS
        assert all(map(torch.equal, net.parameters(), model.parameters()))
        each.add_param_group({"params": [parameter([[1.0]]), parameter([1.0])]})
        assert [group["trust_coefficient"] for group in each.param_groups] == [0.001, None, 0.001, None]


def test_a_closure_is_called_once_with_gradients_and_gives_the_loss() -> None:
    net, losses = network(), []
    before = net[0].weight.detach().clone()
    loss = LARS(net.parameters(), lr=30.0).step(lambda: losses.append(backward(net, 0)) or losses[0])
    assert len(losses) == 1 and loss is losses[0] and not torch.equal(net[0].weight, before)


def test_a_parameter_without_gradient_stays_where_it_is() -> None:
    w, v, b = parameter([[3.0]], [[1.0]]), parameter([[4.0]]), parameter([8.0])
    optimiser = LARS([w, v, b], lr=100.0, weight_decay=0.5)
    assert optimiser.step() is None
    assert v.item() == 4.0 and b.item() == 8.0 and w.item() != 3.0
    assert v not in optimiser.state and b not in optimiser.state


def test_a_gradient_of_another_type_than_its_weight_is_taken() -> None:
    if not hasattr(torch.Tensor, "grad_dtype"):
        pytest.skip("this torch wants one type for both")
    w = nn.Parameter(torch.tensor([[3.0, 4.0]]))
    w.grad_dtype = torch.bfloat16
    w.grad = torch.tensor([[0.0, 5.0]], dtype=torch.bfloat16)
    LARS([w], lr=1.0, trust_coefficient=0.5, eps=0).step()
    assert w.tolist() == [[3.0, 1.5]]


def test_bad_arguments_are_refused_with_what_would_be_right() -> None:
    w = parameter([[1.0]])
    for name, *wrong in (
        ("lr", -0.1, math.nan, math.inf),
        ("momentum", 1.0, -0.5),
        ("weight_decay", -1e-4),
        ("trust_coefficient", 0, -0.001),
        ("eps", -1e-8),
        ("exclude_lr", -1),
    ):
        for value in wrong:
            with pytest.raises(
                ValueError, match=f"^{name} is {value}: LARS takes a number (from 0 on|from 0 to|above 0)"
            ):
                LARS([w], **{"lr": 1.0, name: value})
            with pytest.raises(ValueError, match=f"^{name} is {value}: "):
                LARS([{"params": [w], name: value}], lr=1.0)
    for name, value in (("lr", "0.1"), ("lr", torch.tensor(0.1)), ("lr", None), ("exclude", 1)):
        with pytest.raises(TypeError, match=f"^{name} is .*(LARS takes a number|must be a function)"):
            LARS([w], **{"lr": 1.0, name: value})


def test_nesterov_momentum_is_that_of_sgd_and_a_state_without_the_option_has_none() -> None:
    ours, theirs = network(), network()
    options: dict[str, Any] = {"momentum": 0.8, "weight_decay": 0.1, "nesterov": True}
    optimizer = LARS(ours.parameters(), 0.1, trust_coefficient=None, **options)
    for net, each in ((ours, optimizer), (theirs, torch.optim.SGD(theirs.parameters(), 0.1, **options))):
        for step in range(4):
            backward(net, step)
            each.step()
    torch.testing.assert_close(ours.state_dict(), theirs.state_dict())
    released = optimizer.state_dict()
    del released["param_groups"][0]["nesterov"]
    optimizer.load_state_dict(released)
    assert optimizer.param_groups[0]["nesterov"] is False
    with pytest.raises(ValueError, match="nesterov needs a momentum above 0"):
        LARS(ours.parameters(), 0.1, momentum=0, nesterov=True)
