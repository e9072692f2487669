"""--shard model with --same-result has the bits of the unsharded run, and with --overlap on those of --overlap off."""

import threading
from dataclasses import replace

import pytest
from limits import HANG_S
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from oracle import assert_same_model, generate, plain_loop  # noqa: E402
from pretended import on_nodes  # noqa: E402
from shard_tasks import Stop, awkward, loaded, train  # noqa: E402
from torch import nn  # noqa: E402

from hpcdl.torch.exact.shards import ShardSums  # noqa: E402
from hpcdl.train import Callback, Recipe  # noqa: E402
from hpcdl.train.config import SameResultConfig, SyncConfig  # noqa: E402
from hpcdl.train.layouts.sharded_model import layout as sharded_model  # noqa: E402
from hpcdl.train.layouts.sharded_model.prefetch import AsyncAllGather  # noqa: E402
from hpcdl.train.ranks.consistency import hash_line  # noqa: E402

pytestmark = [pytest.mark.ranks(3), pytest.mark.usefixtures("world"), pytest.mark.thorough]
EXACT = SameResultConfig(shard="model")


class Centred(nn.Module):
    """Has a moving average of its own, and a parameter that only some micro-batches use."""

    def __init__(self):
        super().__init__()
        self.layer, self.rare = nn.Linear(71, 71), nn.Parameter(torch.zeros(71))
        self.register_buffer("centre", torch.ones(71))
        self.exact_state = {"centre": "mean"}

    def forward(self, x):
        y = self.layer(x) - self.centre.clone()
        if self.training:
            self.centre.lerp_(y.detach().mean(0), 0.1)
        return (y + self.rare if x[0, 0] > 0 else y).tanh()


def uneven(width=2051):
    """No shard ends at a multiple of a vector's length, and the last rank has no row of a long tensor."""
    layers = [nn.Linear(4, 71), nn.BatchNorm1d(71), nn.Dropout(0.2), Centred(), nn.Linear(71, width), nn.Tanh()]
    return nn.Sequential(*layers, nn.Linear(width, 2))


class Hashed(Callback):
    def on_end(self, run, *_):
        self.line = run.strategy.layout.hash_line()


def fused(parameters):
    return torch.optim.AdamW(parameters, fused=True)


@pytest.mark.parametrize(
    ("make", "optimizer", "precision", "mode"),
    [
        (uneven, fused, "fp32", EXACT),
        (awkward(torch.float32).make, "lars", "fp32", replace(EXACT, audit=0.5, algorithm="ring")),
        (lambda: uneven(5), "adam", "fp16", replace(EXACT, algorithm="native")),
    ],
    ids=["fused", "lars", "fp16"],
)
@pytest.mark.exhaustive
def test_same_result_has_the_unsharded_bits_also_when_resumed_on_other_ranks(
    comm, folder, make, optimizer, precision, mode
):
    own, name = (optimizer, None) if callable(optimizer) else (None, optimizer)
    task = replace(awkward(torch.float32), make=make, optimizer=own)
    options = {"batch_size": 16, "micro_batch": 4, "clip_norm": 0.1, "precision": precision}
    options["recipe"] = Recipe(epochs=3, optimizer=name, schedule="cosine", weight_decay=None if own else 0.1)
    options["allow"] = "loss"  # `Centred` chooses a branch by a batch's first sample
    expected = train(task, MPI.COMM_SELF, SameResultConfig(), **options).model
    options |= {"checkpoint": folder / "saved", "resume": True}
    train(task, comm, mode, [Stop(2)], **options)
    if comm.rank == 0:
        train(task, MPI.COMM_SELF, SameResultConfig(), [Stop(3)], **options)
    comm.Barrier()
    train(task, comm, mode, [hashed := Hashed()], output=folder, **options)
    assert hashed.line == hash_line(expected) == hash_line(loaded(make(), folder))


def test_same_result_is_the_plain_loop(comm, folder):
    case = generate(12)
    train(case.task(), comm, EXACT, output=folder, **case.options())
    assert_same_model(loaded(case.model(), folder), plain_loop(case).model, 1e-5)


def chain(dtype=torch.float32):
    def make():
        return nn.Sequential(*(nn.Linear(4, 4) for _ in range(4)), nn.Linear(4, 2)).to(dtype)

    return replace(awkward(dtype), make=make, test=None)


def test_same_result_sends_each_block_before_the_next_has_gradients(comm, monkeypatch):
    sent, swap = [], ShardSums._send_to_owners
    monkeypatch.setattr(ShardSums, "_send_to_owners", lambda self, numbers: (sent.append(numbers), swap(self, numbers)))
    train(chain(), comm, EXACT, batch_size=24, micro_batch=8, recipe=Recipe(epochs=1))
    assert sent == [[8, 9], [6, 7], [4, 5], [2, 3], [0, 1]]
    with pytest.raises(ValueError, match="--shard model with --same-result cannot use Adafactor"):
        train(replace(chain(), optimizer=torch.optim.Adafactor), comm, EXACT)


@pytest.mark.parametrize(
    ("dtype", "compress"), [(torch.float32, None), (torch.float64, "bf16"), (torch.float32, "qsgd")], ids=str
)
@pytest.mark.exhaustive(but="torch.float32-None")
def test_overlap_changes_no_bit(comm, folder, dtype, compress):
    task, options = awkward(dtype), {"batch_size": 16, "micro_batch": 4, "recipe": Recipe(epochs=2, optimizer="sgd")}
    task = replace(task, optimizer=None)
    for overlap in "on", "off":
        mode = SyncConfig(shard="model", overlap=overlap, compress=compress)
        train(task, comm, mode, output=folder / overlap, **options)
    assert hash_line(loaded(task.make(), folder / "on")) == hash_line(loaded(task.make(), folder / "off"))


def test_backward_continues_while_a_block_is_reduced(comm, monkeypatch):
    reached, seen, reduce = threading.Event(), [], sharded_model.plain_reduce_scatter

    def held(*arguments):
        seen.append(bool(seen) or reached.wait(HANG_S))
        reduce(*arguments)

    def loss(model, batch):
        hidden = model[:3](batch[0])
        before_last = model[3](hidden)
        if before_last.requires_grad:
            before_last.register_hook(lambda _: reached.set())
        return nn.functional.cross_entropy(model[4](before_last), batch[1])

    monkeypatch.setattr(sharded_model, "plain_reduce_scatter", held)
    mode = SyncConfig(shard="model", overlap="on")
    train(replace(chain(), loss=loss), comm, mode, batch_size=24, recipe=Recipe(epochs=1))
    assert seen == [True] * 5


def test_between_nodes_the_next_block_is_gathered_while_one_computes(comm, monkeypatch):
    events, gather = [], AsyncAllGather.__call__

    def loss(model, batch):
        x = batch[0]
        for layer in model:
            x = layer(x)
            events.append("f")
            if x.requires_grad:
                x.register_hook(lambda _: events.append("b"))
        return nn.functional.cross_entropy(x, batch[1])

    class Start(Callback):
        def on_step(self, run, result):
            self.step = "".join(events)
            events.clear()

    monkeypatch.setattr(AsyncAllGather, "__call__", lambda *a, **k: (events.append("G"), gather(*a, **k))[1])
    with on_nodes(comm, "1+1+1") as nodes:
        train(replace(chain(), loss=loss), nodes, SyncConfig(shard="model"), [seen := Start()], batch_size=24)
    assert seen.step == "GGfGfGfGff" + "GGbGbGbGbb"


def test_a_block_that_was_gathered_in_vain_is_gathered_again_after_it_has_changed(comm, folder):
    def loss(model, batch):
        """Evaluation ends before the block that follows in training, and every second step skips another."""
        if not model.training:
            return nn.functional.cross_entropy(model[:2](batch[0]), batch[1])
        model.passes = getattr(model, "passes", 0) + 1
        hidden = model[:3](batch[0])
        return nn.functional.cross_entropy(model[4](model[3](hidden) if model.passes % 2 else hidden), batch[1])

    class Halve(Callback):
        def on_evaluation(self, run, metrics):
            with torch.no_grad():
                run.model[2].weight.mul_(0.5)

    task = replace(chain(), loss=loss, test=awkward(torch.float32).test)
    for overlap in "on", "off":
        train(task, comm, SyncConfig(shard="model", overlap=overlap), [Halve()], batch_size=8, output=folder / overlap)
    assert hash_line(loaded(task.make(), folder / "on")) == hash_line(loaded(task.make(), folder / "off"))
