"""GradScaler tells where a non-finite gradient began, and keeps it out of hooks."""

import copy
import logging
import pickle
from collections.abc import Callable
from typing import Any

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import Tensor, nn  # noqa: E402
from training import WIDTH, flat, loss_of, same  # noqa: E402

from hpcdl.torch import Culprit, DistributedDataParallel, DistributedOptimizer, GradScaler  # noqa: E402
from hpcdl.torch.ddp.hooks import GradBucket, allreduce_hook  # noqa: E402
from hpcdl.torch.ddp.reducer import Reducer  # noqa: E402

pytestmark = pytest.mark.ranks(2)

SMALL = {"bucket_cap_mb": 1e-4}  # MiB: several buckets
INF, NAN = float("inf"), float("nan")


def network() -> Any:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(WIDTH, 7), nn.Tanh(), nn.Linear(7, 6), nn.Tanh(), nn.Linear(6, 1))


def data(step: int, rank: int) -> Tensor:
    return torch.randn(4, WIDTH, generator=torch.Generator().manual_seed(100 * step + rank))


def poison(parameter: Any, value: float = INF) -> None:
    """Have a gradient become not finite in the next backward pass, as the loss of that rank alone would."""
    handle = parameter.register_hook(lambda gradient: (handle.remove(), torch.full_like(gradient, value))[1])


def layer(comm: Any, model: Any, scaler: Any) -> tuple[Any, Any]:
    ddp = DistributedDataParallel(model, comm, overlap=False, scaler=scaler, **SMALL)
    return ddp, torch.optim.SGD(ddp.parameters(), lr=0.1, momentum=0.9)


def overlapping(comm: Any, model: Any, scaler: Any) -> tuple[Any, Any]:
    ddp = DistributedDataParallel(model, comm, overlap=True, scaler=scaler, **SMALL)
    return ddp, torch.optim.AdamW(ddp.parameters(), lr=0.1, fused=True)


def hooked(comm: Any, model: Any, scaler: Any) -> tuple[Any, Any]:
    ddp = DistributedDataParallel(model, comm, scaler=scaler, **SMALL)
    ddp.register_comm_hook(comm, allreduce_hook)
    return ddp, torch.optim.SGD(ddp.parameters(), lr=0.1)


def optimiser(comm: Any, model: Any, scaler: Any) -> tuple[Any, Any]:
    own = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    return model, DistributedOptimizer(own, model.named_parameters(), comm=comm, bucket_cap_mb=1e-4)


def training(
    comm: MPI.Intracomm, way: Any, steps: range | list[int], scaler: Any = None, at: dict[int, int] | None = None
) -> Any:
    """The parameters behind some steps; in step `at` the rank given there has an inf in its gradient of 2.weight."""
    model = network()
    wrapped, stepping = way(comm, model, scaler)
    for step in steps:
        wrapped.zero_grad()
        if at is not None and at.get(step) == comm.rank:
            poison(model[2].weight)
        loss = loss_of(wrapped, data(step, comm.rank))
        if scaler is None:
            loss.backward()
            stepping.step()
        else:
            scaler.scale(loss).backward()
            scaler.step(stepping)
            scaler.update()
    return flat(model)


@pytest.mark.parametrize("way", [layer, overlapping, hooked, optimiser])
@pytest.mark.thorough(but="layer")
def test_an_inf_on_one_rank_has_all_skip_and_scale_alike_and_is_named(comm: MPI.Intracomm, way: Any) -> None:
    bad = comm.size - 1
    scaler = GradScaler(comm, init_scale=1024.0)
    skipping = training(comm, way, range(5), scaler, at={2: bad})
    assert scaler.get_scale() == 512.0
    assert scaler.culprit == Culprit(2, bad, "2.weight")
    assert torch.equal(skipping, training(comm, way, [0, 1, 3, 4]))
    assert same(comm, skipping)


@pytest.mark.parametrize("given", [False, True])
@pytest.mark.thorough(but="False")
def test_a_gradient_that_is_not_reduced_counts_too(comm: MPI.Intracomm, given: bool) -> None:
    scaler, model = GradScaler(comm), network()
    ddp = DistributedDataParallel(model, comm, ignore=["0.bias"], scaler=scaler if given else None)
    stepping = torch.optim.SGD(ddp.parameters(), lr=0.1)
    before = flat(model)
    scaler.scale(loss_of(ddp, data(0, comm.rank))).backward()
    if comm.rank == comm.size - 1:
        model[0].bias.grad[0] = NAN
    scaler.step(stepping)
    scaler.update()
    assert scaler.skipped and torch.equal(flat(model), before)
    assert scaler.get_scale() == 2.0**15
    assert scaler.culprit == Culprit(0, comm.size - 1, "group 0, parameter 1")


def test_a_rank_may_have_no_gradient_at_all(comm: MPI.Intracomm) -> None:
    scaler, own = GradScaler(comm), nn.Linear(2, 1)
    stepping = torch.optim.SGD(own.parameters(), lr=0.1)
    for value, skipped in ((1.0, False), (INF, True)):
        own.zero_grad()
        if comm.rank == 0:
            scaler.scale(own(torch.ones(1, 2)).sum() * value).backward()
        scaler.step(stepping)
        assert scaler.skipped == skipped
        scaler.update()
    assert scaler.get_scale() == 2.0**15
    assert scaler.culprit == Culprit(1, 0, "group 0, parameter 0")


def test_a_loss_that_nobody_has_scaled_is_refused_on_all(comm: MPI.Intracomm) -> None:
    scaler = GradScaler(comm)
    ddp, stepping = layer(comm, network(), scaler)
    loss_of(ddp, data(0, comm.rank)).backward()
    for _ in range(2):
        with pytest.raises(RuntimeError, match=r"no rank has scaled a loss: call scaler.scale\(loss\)"):
            scaler.step(stepping)
        scaler = GradScaler(comm)


def levels(caplog: pytest.LogCaptureFixture, level: int) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.name == "hpcdl" and each.levelno == level]


@pytest.mark.parametrize("way", [layer, optimiser])
@pytest.mark.thorough
def test_sixty_steps_of_inf_end_at_the_floor_with_one_message(
    comm: MPI.Intracomm, way: Any, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "hpcdl")
    bad = comm.size - 1
    scaler, model = GradScaler(comm, init_scale=2.0**10, growth_interval=2, min_scale=4.0), network()
    wrapped, stepping = way(comm, model, scaler)

    def go(steps: range, is_bad: Callable[[int], bool]) -> list[float]:
        scales = []
        for step in steps:
            wrapped.zero_grad()
            if is_bad(step) and comm.rank == bad:
                poison(model[4].bias)
            scaler.scale(loss_of(wrapped, data(step, comm.rank))).backward()
            scaler.step(stepping)
            scaler.update()
            scales.append(scaler.get_scale())
        return scales

    assert go(range(3), lambda step: False)[-1] == 2.0**11
    before = flat(model)
    scales = go(range(3, 63), lambda step: True)
    assert scales[:9] == [2.0**power for power in range(10, 1, -1)] and set(scales[9:]) == {4.0}
    assert torch.equal(flat(model), before)
    notes, warned = levels(caplog, logging.INFO), levels(caplog, logging.WARNING)
    if comm.rank != 0:
        assert not notes and not warned
    else:
        assert len(notes) == 60 and len(warned) == 1
        assert notes[0] == (
            f"step 3 was skipped: rank {bad} had a non-finite gradient of 4.bias; the loss scale was 2048 and is 1024"
        )
        assert "min_scale=4 and steps are still skipped, 10 in a row" in warned[0]
        assert f"In the first of them, step 3, rank {bad} had a non-finite gradient of 4.bias." in warned[0]
    # A finite step between two at the floor does not make the same stay another one.
    assert set(go(range(63, 67), lambda step: step % 2 == 0)) == {4.0}
    assert len(levels(caplog, logging.WARNING)) == (comm.rank == 0)
    assert go(range(67, 71), lambda step: False) == [4.0, 8.0, 8.0, 16.0]
    go(range(71, 75), lambda step: True)
    warned = levels(caplog, logging.WARNING)
    assert len(warned) == 2 * (comm.rank == 0)
    assert not warned or ("3 in a row" in warned[1] and "step 71" in warned[1])


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.thorough(but="False")
def test_the_first_parameter_of_the_first_rank_is_named(comm: MPI.Intracomm, overlap: bool) -> None:
    scaler, model = GradScaler(comm), network()
    ddp = DistributedDataParallel(model, comm, overlap=overlap, scaler=scaler, **SMALL)
    stepping = torch.optim.SGD(ddp.parameters(), lr=0.1)
    for _ in range(3):  # overlap begins once a step has shown what comes
        if comm.rank >= comm.size // 2:
            for parameter in (model[4].bias, model[2].bias, model[2].weight):
                poison(parameter, NAN)
        ddp.zero_grad()
        scaler.scale(loss_of(ddp, data(0, comm.rank))).backward()
        scaler.step(stepping)
        scaler.update()
    assert scaler.culprit == Culprit(2, comm.size // 2, "2.weight")


def test_reductions_added_up_blame_the_rank_of_the_first(comm: MPI.Intracomm) -> None:
    scaler = GradScaler(comm)
    ddp, stepping = layer(comm, network(), scaler)
    for step in range(3):
        if step == 1 and comm.rank == comm.size - 1:
            poison(ddp.module[2].weight)
        scaler.scale(loss_of(ddp, data(step, comm.rank))).backward()
    scaler.step(stepping)
    assert scaler.skipped and scaler.culprit == Culprit(0, comm.size - 1, "2.weight")


@pytest.mark.parametrize("overlap", [False, True])
@pytest.mark.thorough(but="False")
def test_an_overflow_of_the_sum_is_blamed_on_no_rank(
    comm: MPI.Intracomm, overlap: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "hpcdl")
    scaler, model = GradScaler(comm), network()
    ddp = DistributedDataParallel(model, comm, average=False, overlap=overlap, scaler=scaler, **SMALL)
    stepping = torch.optim.SGD(ddp.parameters(), lr=0.1)
    poison(model[2].weight, 3e38)
    scaler.scale(loss_of(ddp, data(0, comm.rank))).backward()
    scaler.step(stepping)
    scaler.update()
    assert scaler.skipped and scaler.culprit == Culprit(0, None, "2.weight")
    told = levels(caplog, logging.INFO)
    assert len(told) == (comm.rank == 0)
    assert not told or "2.weight is not finite, which came from the sum over the ranks" in told[0]


def test_without_the_layers_help_only_the_parameter_is_known(
    comm: MPI.Intracomm, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "hpcdl")
    scaler = GradScaler(comm)
    ddp, stepping = layer(comm, network(), None)
    if comm.rank == 0:
        poison(ddp.module[2].weight)
    scaler.scale(loss_of(ddp, data(0, comm.rank))).backward()
    scaler.step(stepping)
    scaler.update()
    assert scaler.culprit == Culprit(0, 0 if comm.size == 1 else None, "group 0, parameter 2")
    told = "".join(levels(caplog, logging.INFO))
    assert ("scaler=scaler) tells" in told) == (comm.size > 1 and comm.rank == 0)


class Feedback:
    """Sends halves of what it has, and keeps the rest for the next time: exact, and spoilt for ever by one nan."""

    def __init__(self, comm: Any) -> None:
        self.comm, self.kept, self.calls = comm, {}, 0

    def __call__(self, state: object, bucket: GradBucket) -> Tensor:
        self.calls += 1
        buffer = bucket.buffer()
        buffer += self.kept.get(bucket.index(), torch.zeros_like(buffer))
        self.kept[bucket.index()] = buffer / 2
        buffer /= 2
        return allreduce_hook(self.comm, bucket)


def feedback(comm: Any, model: Any, scaler: Any) -> tuple[Any, Any]:
    ddp = DistributedDataParallel(model, comm, scaler=scaler, **SMALL)
    ddp.feedback = Feedback(comm)
    ddp.register_comm_hook(None, ddp.feedback)
    return ddp, torch.optim.SGD(ddp.parameters(), lr=0.1)


@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.thorough(but="True")
def test_nothing_that_is_not_finite_gets_into_a_hooks_state(comm: MPI.Intracomm, set_to_none: bool) -> None:
    results = []
    for scaler, steps in ((GradScaler(comm, init_scale=8.0, backoff_factor=0.999), range(5)), (None, [0, 1, 3, 4])):
        model = network()
        ddp, stepping = feedback(comm, model, scaler)
        for step in steps:
            ddp.zero_grad(set_to_none=set_to_none)
            loss = loss_of(ddp, data(step, comm.rank))
            if step == 2 and comm.rank == comm.size - 1:
                poison(model[0].bias, NAN)  # in the last bucket of all
            # The scale is not halved, so that what is kept has one scale.
            (loss * 8.0 if scaler is None else scaler.scale(loss)).backward()
            if scaler is None:
                for each in ddp.parameters():
                    each.grad /= 8.0
                stepping.step()
                continue
            if step == 2:
                assert all(bool(each.grad.isnan().all()) for each in ddp.parameters())
            scaler.step(stepping)
            scaler.update(8.0)
            assert scaler.skipped == (step == 2)
        assert ddp.feedback.calls == 4 * len(ddp.reducer.buckets)
        assert all(bool(each.isfinite().all()) for each in ddp.feedback.kept.values())
        results.append(flat(model))
    assert torch.equal(*results) and same(comm, results[0])


@pytest.mark.parametrize("hook", [False, True])
@pytest.mark.parametrize("value", [1.0, INF])
@pytest.mark.thorough(but="1.0-False")
def test_sparse_gradients_are_looked_at_too(comm: MPI.Intracomm, hook: bool, value: float) -> None:
    scaler = GradScaler(comm)
    model = nn.Sequential(nn.Embedding(9, 3, sparse=True), nn.Linear(3, 1))
    ddp = DistributedDataParallel(model, comm, scaler=scaler)
    own = Feedback(comm)
    if hook:
        ddp.register_comm_hook(None, own)
    stepping = torch.optim.SGD(ddp.parameters(), lr=0.1)
    scaler.scale(ddp(torch.tensor([comm.rank, 2, 2])).sum()).backward(retain_graph=True)
    own.calls = 0
    ddp.zero_grad()
    output = ddp(torch.tensor([comm.rank, 2, 2]))
    if comm.rank == comm.size - 1:
        handle = model[0].weight.register_hook(lambda gradient: (handle.remove(), gradient * value)[1])
    before = model[0].weight.clone()
    scaler.scale(output.sum()).backward()
    scaler.step(stepping)
    scaler.update()
    assert scaler.skipped == (value == INF) == torch.equal(before, model[0].weight)
    assert scaler.culprit == (Culprit(0, comm.size - 1, "0.weight") if value == INF else None)
    assert own.calls == (hook and value != INF)


@pytest.mark.parametrize("way", [layer, optimiser])
@pytest.mark.parametrize("explicit", [False, True])
@pytest.mark.thorough(but="False-layer")
def test_clipping_acts_on_what_is_averaged_and_unscaled_with_one_reduction(
    comm: MPI.Intracomm, way: Any, explicit: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    reductions = []
    reduce = Reducer.reduce
    monkeypatch.setattr(Reducer, "reduce", lambda self, **options: (reductions.append(self), reduce(self, **options)))
    results = []
    for scaler in (GradScaler(comm), None):
        model = network()
        wrapped, stepping = way(comm, model, scaler)
        reductions.clear()
        for step in range(3):
            model.zero_grad()  # not the optimiser's: it must see for itself that gradients are new
            loss = loss_of(wrapped, data(step, comm.rank))
            (loss if scaler is None else scaler.scale(loss)).backward()
            if way is optimiser and (explicit or scaler is None):
                stepping.synchronize()
            if scaler is not None:
                scaler.unscale_(stepping)
            norm = nn.utils.clip_grad_norm_(model.parameters(), 0.5)
            assert same(comm, norm.detach()) and float(norm) > 0.5
            if scaler is not None:
                scaler.step(stepping)
                scaler.update()
            elif way is optimiser:
                with stepping.skip_synchronize():
                    stepping.step()
            else:
                stepping.step()
        assert len(reductions) == 3
        results.append(flat(model))
    assert torch.equal(*results) and same(comm, results[0])


def test_ranks_with_fewer_batches_keep_the_same_scale_and_parameters(comm: MPI.Intracomm) -> None:
    for hook in (False, True):
        scaler = GradScaler(comm, init_scale=2.0**10, growth_interval=3)
        ddp, stepping = (hooked if hook else layer)(comm, network(), scaler)
        steps = 2 + 2 * comm.rank
        bad = {1: 0, 2 * comm.size - 1: comm.size - 1}
        with ddp.join():
            for step in range(steps):
                ddp.zero_grad()
                if bad.get(step) == comm.rank:
                    poison(ddp.module[4].weight)
                scaler.scale(loss_of(ddp, data(step, comm.rank))).backward()
                scaler.step(stepping)
                scaler.update()
                assert scaler.skipped == (step in bad)
        assert same(comm, flat(ddp.module), scaler.state_dict(), scaler.culprit)
        assert scaler.state_dict()["step"] == 2 * comm.size
        assert scaler.culprit == Culprit(2 * comm.size - 1, comm.size - 1, "4.weight")
        ddp.zero_grad()  # and all go on
        poison(ddp.module[0].bias)
        scaler.scale(loss_of(ddp, data(9, comm.rank))).backward()
        scaler.step(stepping)
        scaler.update()
        assert scaler.culprit == Culprit(2 * comm.size, 0, "0.bias")


def test_copies_of_a_wrapper_have_a_scaler_of_their_own(comm: MPI.Intracomm) -> None:
    scaler = GradScaler(comm, init_scale=64.0)
    ddp, _ = layer(comm, network(), scaler)
    twin, its_scaler = copy.deepcopy((ddp, scaler))
    again, unpickled = pickle.loads(pickle.dumps((ddp, scaler)))
    for wrapper, own in ((ddp, scaler), (twin, its_scaler), (again, unpickled)):
        assert wrapper.scaler is wrapper.reducer.scaler is own
        stepping = torch.optim.SGD(wrapper.parameters(), lr=0.1)
        if comm.rank == comm.size - 1:
            poison(wrapper.module[0].weight)
        own.scale(loss_of(wrapper, data(0, comm.rank))).backward()
        own.step(stepping)
        own.update()
        assert own.get_scale() == 32.0
        assert own.culprit == Culprit(0, comm.size - 1, "0.weight")


def test_the_culprits_step_goes_on_after_a_resume(comm: MPI.Intracomm) -> None:
    scaler, other = GradScaler(comm), GradScaler(comm)
    training(comm, layer, range(4), scaler)
    other.load_state_dict(scaler.state_dict())
    training(comm, optimiser, range(1), other, at={0: 0})
    assert other.culprit == Culprit(4, 0, "2.weight") and other.state_dict()["step"] == 5


def test_a_backward_pass_after_synchronize_on_one_rank_is_reduced_too(comm: MPI.Intracomm) -> None:
    scaler, model = GradScaler(comm), network()
    _, stepping = optimiser(comm, model, scaler)
    scaler.scale(loss_of(model, data(0, comm.rank))).backward()
    stepping.synchronize()
    if comm.rank == 1:
        scaler.scale(loss_of(model, data(1, 1))).backward()
    scaler.step(stepping)
    assert same(comm, flat(model))


def test_wrong_arguments_are_named(comm: MPI.Intracomm) -> None:
    for name, value in {
        "min_scale": -1,
        "init_scale": NAN,
        "growth_factor": 1,
        "backoff_factor": 0,
        "growth_interval": 2.5,
    }.items():
        with pytest.raises(ValueError, match=f"{name} must be .*, got {value}"):
            GradScaler(comm, **{name: value})
