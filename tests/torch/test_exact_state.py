"""Exact sums with models that change their own state: the result of one rank, or an error that names the tensor."""

from contextlib import nullcontext

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402

import hpcdl  # noqa: E402
from hpcdl.errors import FaultyRankError  # noqa: E402
from hpcdl.torch import DistributedDataParallel, ExactGradients, check_consistent  # noqa: E402
from hpcdl.torch.checksums import checksum  # noqa: E402
from hpcdl.torch.exact.model_state import FULL_CHECK_STEPS  # noqa: E402

pytestmark = pytest.mark.ranks(2, 3)
WAYS = pytest.mark.parametrize("way", ["parts", "ddp"])


class Net(nn.Linear):
    """Calls `change(self, x)` in forward. x[0, 0] is the number of the micro-batch."""

    def __init__(self, change, **buffers):
        torch.manual_seed(0)
        super().__init__(4, 4)
        self.change = change
        for name, value in buffers.items():
            self.register_buffer(name, None if value is None else value.clone())

    def forward(self, x):
        with torch.no_grad():
            self.change(self, x)
        return super().forward(x)


def train(model, comm, way, parts=6, steps=2, between=lambda step: None, **options):
    model = nn.Sequential(model)
    optimizer, batches = torch.optim.SGD(model.parameters(), 0.01), torch.Generator().manual_seed(1)
    if way == "parts":
        exact = ExactGradients(model, comm, **options)
    else:
        wrapped = DistributedDataParallel(model, comm, same_result=True, **options)
    for step in range(steps):
        between(step)
        batch = torch.randn(parts, 3, 4, generator=batches)
        batch[:, 0, 0] = torch.arange(parts)
        if way == "parts":
            for x in exact.parts(batch):
                model(x).square().mean().backward()
        else:
            mine = batch[comm.rank :: comm.size]
            for number, x in enumerate(mine, 1):
                with nullcontext() if number == len(mine) else wrapped.no_sync():
                    wrapped(x).square().mean().backward()
            if not len(mine):
                wrapped.reducer.reduce()
        optimizer.step()
    return model


def assert_equal(one, other):
    torch.testing.assert_close(one.state_dict(), other.state_dict(), rtol=0, atol=0)


class Renormed(nn.Embedding):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(6, 4, max_norm=0.1)

    def forward(self, x):
        return super().forward(x[0, :1].long())


ZEROS = torch.zeros(4)
REFUSED = {
    "calls": lambda: Net(lambda m, x: m.calls.add_(x[0, 0] == 1), calls=torch.tensor(0)),
    "ema": lambda: Net(lambda m, x: m.ema.lerp_(x.mean(0), 0.1), ema=ZEROS),
    "seen": lambda: Net(lambda m, x: m.seen.data.add_(len(x)), seen=torch.tensor(0.0)),
    "queue": lambda: Net(lambda m, x: setattr(m, "queue", torch.cat([x[1, :1], m.queue[:-1]])), queue=ZEROS),
    "flag": lambda: Net(lambda m, x: x[0, 0] == 1 and m.flag.fill_(True), flag=torch.tensor(False)),
    "grown": lambda: Net(lambda m, x: setattr(m, "grown", torch.arange(9.0)), grown=ZEROS),
    "running_mean": lambda: Net(lambda m, x: x[0, 0] == 1 and m.running_mean.resize_(9), running_mean=ZEROS),
    "running_var": lambda: Net(lambda m, x: setattr(m, "running_var", None), running_var=ZEROS),
    "retyped": lambda: Net(lambda m, x: setattr(m, "retyped", m.retyped.int()), retyped=ZEROS),
    "unset": lambda: Net(lambda m, x: setattr(m, "unset", x[1]), unset=None),
    "registered": lambda: Net(lambda m, x: x[0, 0] == 1 and m.register_buffer("registered", ZEROS)),
    "bias": lambda: Net(lambda m, x: m.bias.data.mul_(0.9)),
    "extra": lambda: Net(lambda m, x: setattr(m, "extra", nn.Parameter(ZEROS))),
    "weight": Renormed,
}


@WAYS
@pytest.mark.parametrize("name", REFUSED)
@pytest.mark.thorough(but="calls")
@pytest.mark.exhaustive(only=["np2", "ddp", "queue", "running_mean"])
def test_undeclared_state_that_changes_is_refused_by_name(comm, way, name):
    for ranks, parts in ((MPI.COMM_SELF, 6), (comm, 6), (comm, comm.size), (comm, 2)):
        with pytest.raises(
            (hpcdl.HpcdlError, RuntimeError) if name == "extra" else hpcdl.HpcdlError, match=rf"^0\.{name} "
        ):
            train(REFUSED[name](), ranks, way, parts)


def declaring(model, **rules):
    model.exact_state = rules
    return model


def averaging(change, **buffers):
    return declaring(Net(change, **buffers), **dict.fromkeys(buffers, "mean"))


def normed(how):
    torch.manual_seed(0)
    return how(nn.Linear(4, 4))


ACCEPTED = {
    "moving average": lambda: averaging(lambda m, x: m.ema.lerp_(x.mean(0), 0.1), ema=ZEROS),
    "assigned average": lambda: averaging(lambda m, x: setattr(m, "c", 0.9999 * m.c + 1e-4 * x[1]), c=ZEROS + 5),
    "average of 16 bits": lambda: averaging(lambda m, x: m.c.lerp_(x[1].bfloat16(), 0.1), c=ZEROS.bfloat16()),
    "cumulative average": lambda: averaging(lambda m, x: m.c.lerp_(x[1], 1 / m.n.add_(1)), c=ZEROS, n=torch.tensor(0)),
    "step counter": lambda: averaging(lambda m, x: m.calls.add_(1), calls=torch.tensor(0.0)),
    "flag": lambda: averaging(lambda m, x: m.flag.fill_(True), flag=torch.tensor(False)),
    "fake quantisation": lambda: nn.Sequential(normed(lambda each: each), torch.ao.quantization.FakeQuantize()),
    "spectral norm": lambda: normed(nn.utils.spectral_norm),
    "parametrized spectral norm": lambda: normed(nn.utils.parametrizations.spectral_norm),
    "built once": lambda: Net(lambda m, x: setattr(m, "table", torch.arange(5)), table=None),
    "masked": lambda: Net(lambda m, x: m.weight.data.mul_(m.mask), mask=torch.eye(4)),
    "clamped": lambda: Net(lambda m, x: m.weight.clamp_(-0.1, 0.1)),
    "rewritten": lambda: Net(lambda m, x: setattr(m, "ones", torch.ones(2)), ones=torch.ones(2)),
}


@WAYS
@pytest.mark.parametrize("kind", ACCEPTED)
@pytest.mark.thorough(but="moving average")
@pytest.mark.exhaustive(only=["np2", "ddp", "flag"])
def test_other_state_gets_the_bits_of_one_rank(comm, way, kind):
    assert_equal(train(ACCEPTED[kind](), comm, way), train(ACCEPTED[kind](), MPI.COMM_SELF, way))


@pytest.mark.parametrize("parts", [1, 2, 3])
@pytest.mark.thorough(but="1")
@pytest.mark.exhaustive(only="np2")
def test_a_masked_weight_reaches_ranks_with_one_micro_batch_or_none(comm, parts):
    assert_equal(*(train(ACCEPTED["masked"](), ranks, "parts", parts) for ranks in (comm, MPI.COMM_SELF)))


@pytest.mark.exhaustive(only="np2")
def test_a_moving_average_moves_as_for_the_whole_batch(comm):
    model, batch = ACCEPTED["moving average"](), torch.arange(48.0).view(12, 4)
    for x in ExactGradients(model, comm).parts(batch.chunk(4)):
        model(x).sum().backward()
    torch.testing.assert_close(model.ema, 0.1 * batch.mean(0), rtol=1e-5, atol=0)  # 20 bits


@WAYS
@pytest.mark.parametrize("name", ["running_mean", "queue", "running_total"])
@pytest.mark.thorough(but="running_mean-parts")
@pytest.mark.exhaustive(only="np2")
def test_an_average_and_a_counter_of_any_name_move_as_those_of_batch_norm(comm, way, name):
    def change(m, x):
        m.norm(x)
        getattr(m, name).mul_(0.9).add_(x.mean(0), alpha=0.1)
        m.ticks += 1

    model = averaging(change, **{name: ZEROS, "ticks": torch.tensor(0)})
    model.norm = nn.BatchNorm1d(4, affine=False)
    train(model, comm, way, steps=3)
    torch.testing.assert_close(getattr(model, name), model.norm.running_mean, rtol=0, atol=1e-6)
    assert model.ticks == model.norm.num_batches_tracked == 3


@WAYS
@pytest.mark.thorough(but="parts")
@pytest.mark.exhaustive(only="np2")
def test_a_declared_buffer_costs_no_further_pass_and_the_error_shows_the_declaration(comm, way):
    calls = []

    def change(m, x):
        m.ema.lerp_(x[1], 0.1)
        calls.append(x)

    train(averaging(change, ema=ZEROS), MPI.COMM_SELF, way)
    assert len(calls) == 2 * 6
    with pytest.raises(hpcdl.HpcdlError, match=r'exact_state = \{"ema": "mean"\}'):
        train(Net(change, ema=ZEROS), comm, way)


@WAYS
@pytest.mark.thorough(but="parts")
@pytest.mark.exhaustive(only="np2")
def test_a_buffer_that_is_resized_between_steps_may_stay_but_not_change(comm, way):
    def grow(step):
        model.table = torch.ones(4 + step)

    train(model := Net(lambda m, x: None, table=ZEROS), comm, way, between=grow)
    with pytest.raises(hpcdl.HpcdlError, match=r"^0\.table is changed"):
        train(model := Net(lambda m, x: m.table.lerp_(x[1, 0], 0.1), table=ZEROS), comm, way, between=grow)


@WAYS
@pytest.mark.skipif(not hasattr(torch.jit, "script"), reason="this torch has no TorchScript")
@pytest.mark.filterwarnings("ignore:.*torch.jit.script")
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_scripted_batch_norm_is_averaged_like_the_plain_one(comm, way):
    assert_equal(train(torch.jit.script(nn.BatchNorm1d(4)), comm, way), train(nn.BatchNorm1d(4), comm, way))


@pytest.mark.exhaustive(only="np2")
def test_a_lazy_module_is_refused_by_name(comm):
    with pytest.raises(ValueError, match=r"^0\.weight is not initialised"):
        ExactGradients(nn.Sequential(nn.LazyLinear(4)), comm)


@pytest.mark.exhaustive(only="np2")
def test_the_state_has_a_version_and_that_of_the_releases_loads(comm):
    exact, old = ExactGradients(nn.Linear(1, 1), comm), {"steps": 7, "grids": [3, 4], "seconds": {0: 0.5}}
    exact.load_state_dict(old)
    assert exact.state_dict() == old | {"version": 2}
    with pytest.raises(ValueError, match="ExactGradients has format version 3"):
        exact.load_state_dict(old | {"version": 3})
    with pytest.raises(ValueError, match=r"with 1 trainable .* this one has 2"):
        exact.load_state_dict(old | {"grids": [3]})


@WAYS
@pytest.mark.thorough(but="parts")
@pytest.mark.exhaustive(only="np2")
def test_a_local_cache_may_grow_on_each_rank(comm, way):
    def model():
        return declaring(Net(lambda m, x: setattr(m, "own", torch.arange(x[0, 0] + 9)), own=ZEROS), own="local")

    assert torch.equal(*(train(model(), ranks, way)[0].weight for ranks in (comm, MPI.COMM_SELF)))


@pytest.mark.parametrize(("rules", "said"), [({"own": "sum"}, "must map names"), ({"bias": "mean"}, "got 'bias'")])
@pytest.mark.thorough(but="rules0")
@pytest.mark.exhaustive(only="np2")
def test_a_wrong_declaration_is_refused(comm, rules, said):
    with pytest.raises(ValueError, match=said):
        ExactGradients(declaring(Net(None, own=ZEROS), **rules), comm)


@pytest.mark.exhaustive(only="np2")
def test_constants_of_any_kind_stay(comm):
    constants = {"nan": torch.tensor([torch.nan]), "phases": torch.ones(2) * 1j, "edges": torch.eye(2).to_sparse()}
    model = Net(lambda m, x: None, **constants)
    model.register_buffer("expanded", torch.ones(1).expand(3))
    train(model, comm, "parts")
    assert model.nan.isnan() and torch.equal(model.phases, constants["phases"])


@pytest.mark.exhaustive(only="np2")
def test_all_ranks_start_with_the_model_of_rank_0(comm):
    model = Net(lambda m, x: None, order=torch.arange(4).roll(comm.rank))
    model.bias.data += comm.rank
    assert check_consistent(train(model, comm, "parts"), comm) is None
    assert model.order.tolist() == [0, 1, 2, 3]


@WAYS
@pytest.mark.ranks(2)
@pytest.mark.parametrize("when", [0, 2])
@pytest.mark.parametrize("name", ["bias", "table"])
@pytest.mark.thorough(but="bias-0-parts")
@pytest.mark.exhaustive(only="table-2")
def test_ranks_that_drift_apart_are_told(comm, way, when, name):
    model = Net(lambda m, x: None, table=torch.zeros(300_000))

    def between(step):
        if step == when and comm.rank == 1:
            getattr(model, name).data[-1] += 1

    with pytest.raises(hpcdl.MismatchError, match=rf"0\.{name} "):
        train(model, comm, way, 3, FULL_CHECK_STEPS + 1, between)


@WAYS
@pytest.mark.thorough(but="parts")
@pytest.mark.exhaustive(only="np2")
def test_the_comparison_can_be_turned_off(comm, way):
    model = Net(lambda m, x: None)
    train(model, comm, way, between=lambda step: model.bias.data.add_(comm.rank), compare_parameters=False)
    assert check_consistent(model, comm)


@pytest.mark.ranks(3)
def test_an_audit_names_the_rank_whose_model_is_outvoted(comm):
    model = Net(lambda m, x: None)
    with pytest.raises(FaultyRankError, match=r"^rank 1 on .* its 0.bias differed"):
        train(model, comm, "parts", between=lambda step: model.bias.data.add_(step * (comm.rank == 1)), audit=0.01)


@pytest.mark.exhaustive(only="np2")
def test_a_parameter_that_is_unfrozen_later_is_named(comm):
    model = Net(lambda m, x: None)
    model.bias.requires_grad_(False)
    with pytest.raises(hpcdl.HpcdlError, match=r"0\.bias was unfrozen"):
        train(model, comm, "parts", between=lambda step: model.bias.requires_grad_(step > 0))


@pytest.mark.ranks(2)
@pytest.mark.parametrize("dtype", ["uint8", "bfloat16", "float32", "int64"])
@pytest.mark.thorough(but="uint8")
def test_a_checksum_changes_with_any_element_and_with_their_order(comm, dtype):
    random = torch.Generator().manual_seed(comm.rank)
    values = (torch.arange(300_000) % 100).to(getattr(torch, dtype))
    seen = {int(checksum(values))}
    for place in torch.randint(1, len(values), (5,), generator=random).tolist():
        values[[place - 1, place]] = values[[place, place - 1]]
        seen.add(int(checksum(values)))
        values[place] += 101
        seen.add(int(checksum(values)))
    assert len(seen) == 11 and int(checksum(values.clone())) in seen
