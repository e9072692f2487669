"""The rows of a large embedding travel apart from their table, and the steps are still those of a plain loop."""

import random
import time
from contextlib import nullcontext, suppress
from functools import partial

import pytest
from pretended import on_nodes

torch = pytest.importorskip("torch", reason="torch is not installed")

from sharding import FUSED, SGD, Network, Twins, act, close, words  # noqa: E402
from torch import nn  # noqa: E402
from torch.utils.checkpoint import checkpoint  # noqa: E402

from hpcdl.torch import ShardedOptimizer, check_consistent  # noqa: E402
from hpcdl.torch.calls import Call  # noqa: E402
from hpcdl.torch.ddp.optimizer_overlap import MOST_MISSES  # noqa: E402
from hpcdl.torch.sharded.block import Block  # noqa: E402
from hpcdl.torch.sharded.drop_in.pending_parameters import Incoming, wait_for_all  # noqa: E402
from hpcdl.train import Recipe, Task, TrainConfig, fit  # noqa: E402
from hpcdl.train.config import SyncConfig  # noqa: E402
from hpcdl.tuning.streaming import streamed_choice  # noqa: E402

pytestmark = [pytest.mark.ranks(3, 4), pytest.mark.thorough(only="np4")]
ROWS, SPREAD = 331, 33
"""The words then lie in all shards, and row 165 in two of them."""


class Wide(Network):
    def __init__(self, seed=0, dtype=torch.float64, tied=True):
        super().__init__(seed, dtype)
        self.embedding, self.head = nn.Embedding(ROWS, 6, dtype=dtype), nn.Linear(6, ROWS, dtype=dtype)
        if tied:
            self.head.weight = self.embedding.weight

    def forward(self, words, expert=True):
        return super().forward(words * SPREAD, expert)


@pytest.fixture
def nodes(comm, monkeypatch):
    """Three nodes of one rank or two of two, on which a table of any length counts as long."""
    monkeypatch.setattr("hpcdl.torch.sharded.overlap.streamed_choice", lambda *_: "stream")
    monkeypatch.setattr("torch._dynamo.convert_frame.FRAME_COUNTER", 0)
    monkeypatch.setattr(torch.jit._state, "_python_cu", torch._C.CompilationUnit())
    with on_nodes(comm, "2+2" if comm.size == 4 else "+".join("1" * comm.size)) as own:
        yield own
        wait_for_all()


@pytest.fixture
def events(monkeypatch):
    """What is sent of the table's gradient."""
    found, whole, rows = [], Block.reduce_overlapped, Block.reduce_rows
    monkeypatch.setattr(Block, "reduce_overlapped", lambda b: (found.extend(["whole"] * is_table(b)), whole(b))[1])
    monkeypatch.setattr(Block, "reduce_rows", lambda b, numbers: (found.append("rows"), rows(b, numbers))[1])
    return found


class Held(Call):
    """Stands for a transfer that lasts until the test ends it, or until the rank waits for it."""

    is_over = False

    def make(self, form=""):
        return self

    def go_on(self, _):
        return Held.is_over

    def wait(self):
        Held.is_over = True


@pytest.fixture
def slow_table(monkeypatch):
    """The table is not gathered until a rank waits for it, so a lookup of old rows shows."""
    publish = Block.allgather_overlapped

    def held(block):
        if is_table(block):
            Held.is_over = False
            yield Held("", (), {})
        yield from publish(block)

    monkeypatch.setattr(Block, "allgather_overlapped", held)


def is_table(block):
    return block.entries[0].name.endswith("embedding.weight")


def twins_on(nodes, make=SGD, **options):
    return Twins(nodes, make, partial(Wide, **options), overlap=True, bucket_cap_mb=400 / 2**20)


def stepped(twins):
    """Take a step, and return once the table's all-gather is the only one left."""
    twins.train(1)
    for each in twins.ours.parameters():
        if each is not twins.ours.embedding.weight:
            each.detach()
    return twins


@pytest.mark.parametrize(("make", "tied"), [(SGD, True), (FUSED, False)], ids=["tied", "untied"])
@pytest.mark.parametrize("seeds", [range(1), pytest.param(range(1, 8), marks=pytest.mark.exhaustive)], ids=str)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="tied-np3")
def test_any_loop_follows_the_plain_one(nodes, make, tied, seeds):
    for seed in seeds:
        twins, dice = twins_on(nodes, make, tied=tied), random.Random(f"{seed} {nodes.size} {tied}")
        for _ in range(12):
            twins.train(dice.randrange(3))
            for _, optimizer in twins.both if dice.random() < 0.7 else ():
                optimizer.zero_grad()
            for _ in range(3):
                time.sleep(0.003 * (dice.randrange(nodes.size) == nodes.rank))
                act(twins, dice)
        twins.train(2).check()
        assert check_consistent(twins.ours, nodes) is None


# ---- the reduce-scatter ----------------------------------------------------------------------------------------------


@pytest.mark.thorough
def test_a_tied_table_starts_with_the_output_layers_part_and_only_rows_follow(nodes, events):
    twins = twins_on(nodes).train(1)
    twins.ours.convolution.bias.register_hook(lambda _: events.append("first layer"))
    for _ in range(2):
        events.clear()
        twins.train(1)
        assert events == ["whole", "first layer", "rows"]
    twins.check()


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_the_bits_do_not_depend_on_which_ranks_start_with_a_part(nodes, events, dtype):
    def trained(is_late):
        model = Wide(dtype=dtype)
        optimizer = ShardedOptimizer(SGD(model.parameters()), model, comm=nodes, overlap=True)
        for step in range(4):
            optimizer.zero_grad()
            with optimizer.no_sync() if is_late(step) else nullcontext():
                model(words(step, nodes.rank)).backward()
            optimizer.step()
        return optimizer.state_dict()["state"]  # the momentum shows what a parameter would round away

    wanted = trained(lambda _: True)
    assert "rows" not in events
    close(trained(lambda step: (step, nodes.rank) == (2, 1)), wanted, 0)
    assert events.count("rows") == 3


@pytest.mark.thorough
def test_a_table_whose_part_does_not_come_soon_stops_holding_up_the_other_blocks(nodes):
    twins, started = twins_on(nodes).train(2), []
    early = twins.optimizer._coordinator.early
    twins.ours.convolution.bias.register_hook(lambda _: started.append(len(early._started_versions)))
    for _ in range(MOST_MISSES + 1):
        for _, optimizer in twins.both:
            optimizer.zero_grad(set_to_none=False)
        twins.backward()
        twins.step()
    assert [*map(bool, started)] == [False] * MOST_MISSES + [True]
    twins.check()


@pytest.mark.thorough
def test_a_table_of_which_most_rows_change_is_soon_sent_only_once(nodes, events):
    twins, counts = twins_on(nodes), []
    for model, _ in twins.both:
        model.embedding.weight.register_hook(lambda gradient: 0.5 * gradient)
    for _ in range(MOST_MISSES + 3):
        events.clear()
        twins.train(1)
        counts.append(events.count("whole"))
    assert counts == [1, *[2] * MOST_MISSES, 1, 1]
    twins.check()


@pytest.mark.parametrize("then", ["step", "backward", "autograd.grad"])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_a_part_is_no_gradient_if_the_rest_does_not_come(nodes, then):
    twins = twins_on(nodes).train(1).train(1, idle=[1])
    for _, optimizer in twins.both:
        optimizer.zero_grad()
    if nodes.rank == 1 and then == "autograd.grad":
        torch.autograd.grad(twins.ours(words(9, 9)), twins.ours.embedding.weight)
    elif nodes.rank == 1:
        with twins.ours.convolution.bias.register_hook(lambda _: 1 / 0), suppress(ZeroDivisionError):
            twins.ours(words(9, 9)).backward()
        twins.ours.zero_grad()
    twins.backward(idle=[1] * (then != "backward"))
    twins.step()
    twins.check()


# ---- the all-gather --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("tied", [True, False])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="np3")
def test_a_lookup_gets_the_new_rows_ahead_of_the_table(nodes, slow_table, tied):
    twins = twins_on(nodes, tied=tied).train(1)
    for tokens in (
        torch.tensor([[0, 165], [ROWS - 1, SPREAD * nodes.rank]]).t(),
        torch.tensor(165, dtype=torch.int32),
        torch.arange(0, ROWS, SPREAD)[: 11 * nodes.rank],
    ):
        stepped(twins)
        close(twins.ours.embedding(tokens), twins.plain.embedding(tokens))
        assert not nodes.allreduce(Held.is_over)
        close(twins.ours.embedding(tokens + 0), twins.plain.embedding(tokens))
        assert Held.is_over
    twins.check()


@pytest.mark.thorough
def test_one_rank_may_look_up_rows_while_the_others_are_in_mpi(nodes):
    twins, tokens = twins_on(nodes).train(1), torch.arange(0, ROWS, SPREAD)
    found = nodes.bcast(None if nodes.rank else twins.ours.embedding(tokens).detach())
    close(found, twins.plain.embedding(tokens))


@pytest.mark.thorough
def test_a_lookup_that_fails_or_writes_to_the_table_is_torchs(nodes, slow_table):
    twins = stepped(twins_on(nodes))
    with pytest.raises(IndexError):
        twins.ours.embedding(torch.tensor([ROWS]))
    close(*(nn.functional.embedding(torch.arange(9), each.embedding.weight, max_norm=0.1) for each, _ in twins.both))
    twins.train(1).check()


@pytest.mark.parametrize("count", [3, ROWS])
@pytest.mark.thorough(but="3")
def test_a_lookup_may_be_recomputed_by_a_checkpoint(nodes, slow_table, count):
    twins, gradients = stepped(twins_on(nodes)), []
    for model, _ in twins.both:
        loss = checkpoint(
            lambda x, model=model: model.embedding(x).sin().sum(), torch.arange(count), use_reentrant=False
        )
        gradients.append((loss, torch.autograd.grad(loss, model.embedding.weight)))
    close(*gradients)


@pytest.mark.thorough
def test_a_table_that_is_needed_whole_is_soon_gathered_first(nodes, slow_table):
    twins, is_last = twins_on(nodes), []
    for _ in range(MOST_MISSES + 1):
        stepped(twins)
        is_last.append(not Held.is_over)
        nodes.Barrier()
        close(twins.ours.embedding(torch.arange(ROWS)), twins.plain.embedding.weight)
    assert is_last == [True] * MOST_MISSES + [False]


def test_a_table_is_an_ordinary_parameter_after_the_forward_pass(nodes):
    twins = twins_on(nodes).train(1)
    assert type(twins.ours.embedding.weight) is Incoming
    twins.ours(words(0, 0))
    assert type(twins.ours.embedding.weight) is nn.Parameter


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_the_trainer_sends_rows_apart_by_default(nodes, events, slow_table, monkeypatch):
    monkeypatch.setattr("hpcdl.torch.sharded.overlap.streamed_choice", streamed_choice)
    model, is_ahead = nn.Sequential(), []
    model.embedding, model.head = nn.Embedding(9000, 32), nn.Linear(32, 9000, bias=False)
    model.head.weight = model.embedding.weight
    model.embedding.register_forward_hook(lambda *_: is_ahead.append(not nodes.allreduce(Held.is_over)))
    data = torch.utils.data.DataLoader(torch.arange(0, 9000, 25), 12)
    task = Task("tied", lambda: model, train=data, loss=lambda model, x: nn.functional.cross_entropy(model(x), x))
    assert fit(task, TrainConfig(mode=SyncConfig(shard="optimizer"), recipe=Recipe(max_steps=6)), nodes).status == 0
    assert events[-4:] == ["whole", "rows"] * 2
    assert is_ahead[-2:] == [True, True]
