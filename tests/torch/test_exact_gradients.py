"""One training, one result: the same bits on any number of ranks."""

from __future__ import annotations

import random
from contextlib import nullcontext
from pathlib import Path
from time import sleep
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from training import build, flat, make_run, noise, same, train  # noqa: E402

import hpcdl  # noqa: E402
from hpcdl.compress import Compression, PowerSGD  # noqa: E402
from hpcdl.errors import FaultyRankError, RankFailedError  # noqa: E402
from hpcdl.sgd import Pace  # noqa: E402
from hpcdl.survive.survivors import Lost  # noqa: E402
from hpcdl.torch import DistributedDataParallel  # noqa: E402
from hpcdl.torch.exact import ExactGradients, allot  # noqa: E402
from hpcdl.torch.exact.audit import faulty_ranks  # noqa: E402
from hpcdl.torch.exact.sums import HostSums  # noqa: E402
from hpcdl.train import Callback, Recipe, Run, TrainConfig  # noqa: E402
from hpcdl.train.config import SameResultConfig, SurviveConfig  # noqa: E402
from hpcdl.train.strategies.survive import SurviveStrategy  # noqa: E402

pytestmark = [pytest.mark.ranks(2, 3), pytest.mark.thorough(only="np1")]


@pytest.fixture(autouse=True)
def some_gradients_are_long(monkeypatch: pytest.MonkeyPatch) -> None:
    """So that small networks have both kinds, and several pieces."""
    monkeypatch.setattr("hpcdl.torch.exact.gradients.MAX_DEFERRED", 20)
    monkeypatch.setattr("hpcdl.kernel.fixed_point_twin.AT_ONCE", 512)


def network() -> nn.Module:
    """With all that a part of a batch may change beside gradients."""
    torch.manual_seed(0)
    norm = nn.Conv2d(1, 4, 3), nn.BatchNorm2d(4), nn.ReLU(), nn.Dropout(0.3)
    return nn.Sequential(nn.Unflatten(1, (1, 8)), *norm, nn.Flatten(), nn.Linear(4 * 36, 10))


def trained(comm: MPI.Intracomm, kind: str = "sgd", audit: float = 0.0, **options: Any) -> Run:
    options |= {"recipe": Recipe(optimizer=kind, epochs=3), "mode": SameResultConfig(audit=audit)}
    return make_run(noise(50, torch.float32), comm, network(), batch_size=20, allow="batch-norm", **options)


def state(trainer: Run) -> bytes:
    return b"".join(each.numpy().tobytes() for each in trainer.model.state_dict().values())


@pytest.mark.parametrize("kind", ["sgd", "adam", "lars"])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="sgd-np3")
def test_any_number_of_ranks_comes_to_the_bits_of_one(comm: MPI.Intracomm, kind: str) -> None:
    """With batch norm and dropout, a last batch that is short, and a slow rank."""
    alone = trained(MPI.COMM_SELF, kind, clip_norm=1.0)
    several = trained(comm, kind, clip_norm=1.0, pace=Pace(0.002, slow_rank=1, slow_factor=4))
    before = state(alone)
    for trainer in (alone, several):
        list(trainer.train())
    assert state(several) == state(alone) != before
    assert several.history[-1].loss == pytest.approx(alone.history[-1].loss)


@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_more_or_fewer_ranks_go_on_to_the_same_bits(comm: MPI.Intracomm, folder: Path) -> None:
    whole, begun, alone = trained(comm), trained(comm), trained(MPI.COMM_SELF)
    list(whole.train())
    train(begun, None, lambda _: begun.progress.step == 4)  # of 3 an epoch
    begun.save(folder)
    assert alone.resume(folder) is not None
    list(alone.train())
    assert state(alone) == state(whole)


@pytest.mark.exhaustive(only="np2")
def test_gradients_are_those_of_the_whole_batch_and_grow_and_shrink_at_will(comm: MPI.Intracomm) -> None:
    """The grid of the step before does not suit, so the parts come once more."""
    model, x = build(), noise(24, torch.float32).train(torch.arange(24).numpy())[0]
    exact, tries = ExactGradients(model, comm), []
    for factor in (1.0, 1e6, 1e-9, 1e-9):
        tries.append(0)
        for part in exact.parts(x.chunk(6)):
            tries[-1] += 1
            (factor * model(part).square().sum()).backward()
        ours = flat(nn.ParameterList([each.grad for each in model.parameters()]))
        model.zero_grad()
        (factor * model(x).square().sum()).backward()
        theirs = flat(nn.ParameterList([each.grad for each in model.parameters()]))
        assert torch.allclose(ours, theirs, rtol=1e-3, atol=1e-5 * float(theirs.abs().max()))
        assert same(comm, ours)
    assert [comm.allreduce(each) for each in tries] == [12, 12, 12, 6]


@pytest.mark.exhaustive(only="np2")
def test_what_is_no_number_is_none_on_all_ranks(comm: MPI.Intracomm) -> None:
    model = build()
    exact = ExactGradients(model, comm)
    for part in exact.parts([1.0, 1.0, float("inf"), 1.0]):
        (model(torch.ones(1, 8, 8)).sum() * part).backward()
    assert all(each.grad.isnan().all() for each in model.parameters())


@pytest.mark.exhaustive(only="np2")
def test_an_overflow_in_backward_spares_the_running_statistics(comm: MPI.Intracomm) -> None:
    """Loss scaling leaves such a step out, and goes on."""
    model = network()
    for part in ExactGradients(model, comm).parts([1.0, float("inf")]):
        (model(torch.randn(2, 8, 8)).sum() * part).backward()
    assert all(each.isfinite().all() for each in model.buffers())


@pytest.mark.parametrize(("value", "parts"), [(2.0**-95, 4), (2.0**100, 4), (3.0, 3000)])
@pytest.mark.thorough(but="2.524354896707238e-29-4")
@pytest.mark.exhaustive(only=["np2", "3.0-3000"])
def test_tiny_huge_and_many_gradients_add_up(comm: MPI.Intracomm, value: float, parts: int) -> None:
    model = nn.ParameterList([torch.zeros(length) for length in (0, 3, 5000)])
    for part in ExactGradients(model, comm).parts([value] * parts):
        (part * sum(each.sum() for each in model)).backward()
    assert all((each.grad == value * parts).all() for each in model)


@pytest.mark.parametrize("constant", [[1e6, 1e-6], [0.0, -float("inf")], [True, False], [2**60 + 1, 0]])
@pytest.mark.thorough(but="constant0")
@pytest.mark.exhaustive(only="np2")
def test_a_buffer_that_nobody_changes_stays_as_it_is(comm: MPI.Intracomm, constant: list[Any]) -> None:
    model = nn.Linear(2, 1)
    model.register_buffer("constant", torch.tensor(constant))
    for part in ExactGradients(model, comm).parts(torch.ones(3, 2).split(1)):
        model(part).backward()
    assert torch.equal(model.constant, torch.tensor(constant)) and (model.weight.grad == 3).all()


@pytest.mark.parametrize("kind", ["float64", "bfloat16", "sparse", "channels_last"])
@pytest.mark.thorough(but="float64")
@pytest.mark.exhaustive(only="np2")
def test_a_gradient_has_the_type_and_the_layout_of_its_parameter(comm: MPI.Intracomm, kind: str) -> None:
    if kind == "sparse":
        model, x = nn.Embedding(4, 2, sparse=True), torch.arange(4)
    else:
        how = {"memory_format" if kind == "channels_last" else "dtype": getattr(torch, kind)}
        model, x = nn.Conv2d(2, 2, 2).to(**how), torch.arange(8.0).view(1, 2, 2, 2).to(**how)
    (one,) = torch.autograd.grad(model(x).sum(), model.weight)
    for part in ExactGradients(model, comm, audit=1).parts([x] * 3):
        model(part).sum().backward()
    assert torch.equal(model.weight.grad, 3 * one.to_dense()) and model.weight.grad.stride() == model.weight.stride()


@pytest.mark.parametrize("library", ["torch", "numpy", "random"])
@pytest.mark.thorough(but="torch")
@pytest.mark.exhaustive(only="np2")
def test_random_numbers_follow_from_seed_and_part_and_go_on_outside(comm: MPI.Intracomm, library: str) -> None:
    start, draw = {
        "torch": (torch.manual_seed, lambda: float(torch.rand(()))),
        "numpy": (np.random.seed, np.random.rand),
        "random": (random.seed, random.random),
    }[library]

    def drawn(among: MPI.Intracomm, seed: int) -> set[float]:
        mine = [draw() for _ in ExactGradients(nn.ReLU(), among, seed=seed).parts(range(6))]
        return set(among.allreduce(mine))

    start(comm.rank)
    outside = draw()
    start(comm.rank)
    first, alone, other = drawn(comm, 0), drawn(MPI.COMM_SELF, 0), drawn(comm, 1)
    assert first == alone and len(first | other) == 12 and draw() == outside


@pytest.mark.exhaustive(only="np2")
def test_an_audit_takes_the_share_that_was_asked_for(comm: MPI.Intracomm) -> None:
    exact = ExactGradients(nn.Linear(1, 1), comm, audit=0.25)
    assert comm.allreduce(sum(exact.again for _ in exact.parts(range(20)))) == 5


@pytest.mark.exhaustive(only="np2")
def test_ranks_that_cut_a_batch_differently_are_told(comm: MPI.Intracomm) -> None:
    with pytest.raises(hpcdl.MismatchError, match="into 4 to 5 parts"):
        list(ExactGradients(nn.Linear(1, 1), comm).parts(range(4 + bool(comm.rank))))


@pytest.mark.parametrize("parts", [2, 5])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_under_ddp_each_backward_is_a_micro_batch(comm: MPI.Intracomm, parts: int) -> None:
    """With batch norm and dropout; ranks have different numbers of them, or none."""

    def train(among: MPI.Intracomm, *, same_result: bool = True) -> Any:
        model = DistributedDataParallel(network(), among, same_result=same_result)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1 if same_result else 0.1 / parts, momentum=0.9)
        model(torch.full((2, 8, 8), 1.0 + among.size))  # a try that no backward follows
        model.module[2].running_mean.fill_(7.0)
        model.module.load_state_dict(network().state_dict())
        mine = range(among.rank, parts, among.size)
        for step in range(3):
            optimizer.zero_grad(set_to_none=False)
            for number in mine:
                torch.manual_seed(step * parts + number)
                with nullcontext() if number == mine[-1] else model.no_sync():
                    model(torch.randn(4, 8, 8)).square().mean().backward()
            if not mine:
                model.reducer.reduce()
            optimizer.step()
        return model

    several, alone, floats = train(comm), train(MPI.COMM_SELF), train(MPI.COMM_SELF, same_result=False)
    torch.testing.assert_close(several.state_dict(), alone.state_dict(), rtol=0, atol=0)
    assert several.module[2].num_batches_tracked == 3 and several.module[2].running_mean.all()
    torch.testing.assert_close(flat(several), flat(floats), rtol=0, atol=1e-5)  # 20 bits of gradients near 1


@pytest.mark.exhaustive(only="np2")
def test_what_would_change_the_bits_under_ddp_is_refused(comm: MPI.Intracomm) -> None:
    with pytest.raises(ValueError, match="leave out wire_dtype"):
        DistributedDataParallel(network(), comm, same_result=True, wire_dtype=torch.bfloat16)
    with pytest.raises(ValueError, match="whole gradients"):
        Compression(DistributedDataParallel(network(), comm, same_result=True), PowerSGD())


@pytest.mark.thorough
@pytest.mark.exhaustive(only="np2")
def test_16_bits_and_a_growing_batch_come_to_the_bits_of_one(comm: MPI.Intracomm) -> None:
    def train(among: MPI.Intracomm) -> bytes:
        recipe = Recipe(optimizer="sgd", epochs=3, schedule="step", milestones=(1,), gamma=0.5, grow_batch=40)
        options: dict[str, Any] = {"recipe": recipe, "batch_size": 20, "precision": "fp16", "allow": "batch-norm"}
        trainer = make_run(noise(50, torch.float32), among, network(), mode=SameResultConfig(), **options)
        assert [epoch.batch for epoch in trainer.train()] == [20, 40, 40] and np.isfinite(trainer.history[-1].test_loss)
        return state(trainer)

    assert train(comm) == train(MPI.COMM_SELF)


@pytest.mark.exhaustive(only="np2")
def test_who_computes_wrong_numbers_is_named(comm: MPI.Intracomm) -> None:
    """A bit flips in a gradient, always on that rank; of two ranks nobody can know which one errs."""
    model = build()

    def flip(gradient: Any) -> Any:
        if comm.rank == 1 and exact.steps >= 10:
            gradient = gradient.clone()
            gradient.view(-1)[3:4].view(torch.int32).bitwise_xor_(1 << 20)
        return gradient

    dict(model.named_parameters())["1.weight"].register_hook(flip)
    exact = ExactGradients(model, comm, audit=0.05)

    def train() -> None:
        for _ in range(110):
            for part in exact.parts(torch.ones(8, 8, 8).split(2)):
                model(part).square().mean().backward()

    who = r"rank 0 on \S+, or another one," if comm.size == 2 else r"rank 1 on \S+"
    with pytest.raises(
        FaultyRankError, match=rf"^{who} has silent data corruption: .* gradients of 1.weight differed \("
    ):
        train()
    assert 10 <= exact.steps < 110


@pytest.mark.thorough
@pytest.mark.exhaustive(only="np2")
def test_who_was_slow_once_is_given_parts_again(comm: MPI.Intracomm) -> None:
    model, mine = build(), 0
    exact = ExactGradients(model, comm)
    while not comm.bcast(mine, 1) and exact.steps < 2000:
        for part in exact.parts(torch.ones(comm.size, 8, 8).split(1)):
            mine += exact.steps > 1
            sleep(0.02 if comm.rank == 1 and exact.steps < 2 else 0.0)
            model(part).sum().backward()
    assert 2 < exact.steps < 2000


@pytest.mark.ranks(3)
def test_an_audit_does_not_mind_what_is_not_always_used(comm: MPI.Intracomm) -> None:
    """Of three ranks other two look at each part."""
    model = nn.ModuleList([nn.Linear(3, 1), nn.Linear(3, 1)])
    exact = ExactGradients(model, comm, audit=0.25)
    for step in range(12):
        exact.load_state_dict(exact.state_dict() | {"seconds": {}})  # so that all have parts
        for part in exact.parts(torch.ones(4, 3).split(1)):
            model[0 if step % 3 else 1](part).sum().backward()
    assert exact.steps == 12


@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_an_audit_changes_no_bit_and_finds_nothing_where_nothing_is(comm: MPI.Intracomm) -> None:
    alone, audited = trained(MPI.COMM_SELF), trained(comm, audit=0.1)
    for trainer in (alone, audited):
        list(trainer.train())
    assert state(audited) == state(alone)
    assert audited.history[-1].loss == pytest.approx(alone.history[-1].loss)


class Gone(Exception):
    """This rank is lost."""


class Played:
    """Survivors under any MPI, of three ranks, of whom rank 0 leaves the others in that all-reduce."""

    has_quorum = True

    def __init__(self, comm: MPI.Intracomm, lost_in: int) -> None:
        self.comm, self.lost_in, self.calls = comm, lost_in, 0
        self.rank, self.members, self.size, self.lost = comm.rank, (0, 1, 2), 3, list[Any]()

    def allreduce(self, x: Any, op: str) -> None:
        self.calls += 1
        if self.calls == self.lost_in:
            self.comm, self.members, self.size = self.comm.Split(self.rank == 0, self.rank), (1, 2), 2
            self.lost.append(Lost(0, self.calls, None))
            raise Gone if self.rank == 0 else RankFailedError("rank 0 failed", [0])
        hpcdl.allreduce(x, self.comm, op=op)


@pytest.mark.ranks(3)
@pytest.mark.parametrize("lost_in", [1, 4, 5, 12, 13])
@pytest.mark.thorough
@pytest.mark.exhaustive(but=["1", "5"])
def test_where_a_rank_is_lost_the_others_come_to_the_bits_of_one(comm: MPI.Intracomm, lost_in: int) -> None:
    """In the search for a grid, over the sums of a step, and behind an epoch of three."""
    alone, changes = trained(MPI.COMM_SELF), list[Any]()
    list(alone.train())

    class Changes(Callback):
        def on_change(self, run: Any, change: Any) -> None:
            changes.append(change)

    task = noise(50, torch.float32)
    config = TrainConfig(
        recipe=Recipe(optimizer="sgd", epochs=3), mode=SurviveConfig(), batch_size=20, device="cpu", allow="batch-norm"
    )
    strategy = SurviveStrategy(task, config, Played(comm, lost_in))  # type: ignore[arg-type]
    several = Run(task, config, model=network(), callbacks=[Changes()], strategy=strategy)
    try:
        list(several.train())
    except Gone:
        assert comm.rank == 0
        return
    assert state(several) == state(alone) and strategy.spread() == 0
    (change,) = map(str, changes)
    assert change.startswith("rank 0 was lost in ") and change.endswith("; 2 ranks continue")


@pytest.mark.ranks(1)
@pytest.mark.parametrize(
    ("two", "every", "found"),
    [
        ({0: [5, 6], 1: [5, 7]}, {0: [5, 6], 1: [5, 6]}, {1: 1}),  # once, and not again
        ({0: [5, 6], 1: [5, 7]}, {0: [5, 6], 1: [5, 7], 2: [5, 6]}, {1: 1}),
        ({0: [5, 6], 2: [4, 6]}, {0: [5, 6], 1: [5, 6], 2: [4, 7], 3: [5, 6]}, {2: 0}),
        ({0: [5, 6], 1: [5, 7]}, {0: [5, 6], 1: [5, 7]}, {0: 1, 1: 1}),  # nobody knows
        ({0: [5, 6], 1: [5, 7]}, {0: [5, 6], 2: [5, 6]}, {1: 1}),  # who was lost since
    ],
)
def test_the_one_who_errs_has_not_what_most_have(two: Any, every: Any, found: Any) -> None:
    assert faulty_ranks(two, every) == found


@pytest.mark.ranks(1)
@given(parts=st.integers(0, 40), seconds=st.lists(st.floats(0.01, 10), min_size=1, max_size=6))
def test_parts_are_dealt_such_that_nobody_could_be_done_sooner(parts: int, seconds: list[float]) -> None:
    chosen = allot(parts, seconds)
    assert len(chosen) == parts
    ends = [chosen.count(rank) * each for rank, each in enumerate(seconds)]
    if parts:
        # Whoever ends last would not have ended sooner if another one had taken his last part.
        last = max(range(len(ends)), key=ends.__getitem__)
        assert all(ends[last] <= end + each * 1.000001 for end, each in zip(ends, seconds, strict=True))


@pytest.mark.exhaustive(only="np2")
def test_adams_update_of_a_tied_embedding_is_the_true_one_while_rare_tokens_come_and_go(comm: MPI.Intracomm) -> None:
    """Most rows' gradients are a million times below the largest, and a row jumps when its token appears."""
    torch.manual_seed(0)
    model, prior = nn.Embedding(500, 16), torch.where(torch.arange(500) < 20, 0.0, -14.0)
    model.weight.data *= 0.2
    exact, optimizer, passes = ExactGradients(model, comm), torch.optim.Adam(model.parameters()), 0

    def loss(tokens: Any) -> Any:
        return nn.functional.cross_entropy(model(tokens[:-1]) @ model.weight.T + prior, tokens[1:])

    for step in range(5):
        batch = torch.randint(20, (4, 9), generator=torch.Generator().manual_seed(step))
        batch[step % 4, 3] = 100 + step
        true = sum(torch.autograd.grad(loss(each), model.weight)[0].double() for each in batch)
        for part in exact.parts(batch):
            passes += step > 0
            loss(part).backward()
        ours = model.weight.grad.double()
        assert ((ours - true).norm(dim=1) <= 1e-3 * true.norm(dim=1)).all()
        updates = [(each / (each.abs() + 1e-8)).flatten() for each in (ours, true)]
        assert torch.cosine_similarity(*updates, 0) > 0.99999
        optimizer.step()
    assert comm.allreduce(passes) == 16  # no step was repeated


@pytest.mark.ranks(2)
@pytest.mark.parametrize("parts", [4096, pytest.param(16384, marks=pytest.mark.thorough)])
def test_small_elements_survive_thousands_of_micro_batches(comm: MPI.Intracomm, parts: int) -> None:
    terms = torch.randn(parts, 30, generator=torch.Generator().manual_seed(0)).mul(0.1).clamp(-0.99, 0.99)
    terms[:, 0], terms[0, 1] = 1e-6, 1.0
    sums = HostSums(model := nn.ParameterList([torch.zeros(30)]), comm, float("inf"), in_memory=True)
    for term in terms[comm.rank :: comm.size]:
        sums.add(0, term)
    sums.fit([1.0], parts)
    sums.add_up(lambda x: hpcdl.allreduce(x, comm))
    sums.hand_over()
    assert model[0].grad[0] == pytest.approx(parts * 1e-6, rel=0.01)
    torch.testing.assert_close(model[0].grad[1:], terms.double().sum(0)[1:].float(), rtol=1e-6, atol=2e-6)


@pytest.mark.ranks(1)
def test_an_audit_sends_two_rows_for_a_micro_batch_on_any_number_of_ranks(comm: MPI.Intracomm) -> None:
    model, tables = nn.Linear(1, 1), []
    among = SimpleNamespace(rank=0, members=range(4096), reduce=lambda x, op: x.ndim < 2 or not tables.append(x.shape))
    for _ in ExactGradients(model, comm, audit=0.01, among=among).parts(range(4000)):
        model(torch.ones(1)).backward()
    assert tables == [(2, 3)] * 40


@pytest.mark.exhaustive(only="np2")
def test_weights_are_summed_once_whatever_is_repeated(comm: MPI.Intracomm) -> None:
    model = build()
    exact = ExactGradients(model, comm, audit=0.5)
    for counts in ([3, 0, 2**39 + 1, 0.25], [4095] * 7, [1, -1], [float("nan")], [0]):
        for count in exact.parts(counts):
            exact.weigh(count)
            model(torch.ones(1, 8, 8)).sum().backward()
        np.testing.assert_equal(exact.weight, sum(counts) if min(counts) >= 0 else np.nan)
