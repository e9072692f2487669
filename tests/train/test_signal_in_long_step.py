"""A signal abandons a step or a round of many passes within a few of them; the resumed run equals an unbroken one."""

import os
import signal
from collections import Counter
from dataclasses import replace

import pytest
from pretended import on_nodes

torch = pytest.importorskip("torch")

from torch import nn  # noqa: E402

from hpcdl.errors import HpcdlError  # noqa: E402
from hpcdl.torch.exact import gradients  # noqa: E402
from hpcdl.torch.local_shards import local  # noqa: E402
from hpcdl.train import Strategy, Task, long_steps  # noqa: E402
from hpcdl.train.callbacks import Callback  # noqa: E402
from hpcdl.train.config import CustomConfig  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402
from hpcdl.train.loop import fit  # noqa: E402
from hpcdl.train.progress import StepResult  # noqa: E402
from hpcdl.train.strategies.sync import SyncStrategy  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.thorough]
BATCH = 98
"""49 micro-batches, so that the ranks have unequally many."""
PIPELINE = {"mode": "pipeline", "stages": 2}
FEDERATED = {"mode": "federated", "clients": 3, "fraction": 1.0, "skew": "sizes", "batch_size": 4, "max_steps": None}
FEDERATED |= {"epochs": 3, "schedule": "cosine"}
MODES = {
    "plain": {},
    "dgc": {"compress": "dgc"},
    "optimizer": {"shard": "optimizer"},
    "model": {"shard": "model"},
    "exact": {"same_result": True},
    "exact model": {"same_result": True, "shard": "model"},
    "1f1b": PIPELINE,
    "gpipe": PIPELINE | {"pipeline_schedule": "gpipe"},
    "exact pipeline": PIPELINE | {"same_result": True},
    "local": {"mode": "local", "every": 2},
    "diloco": {"mode": "diloco", "every": 2},
    "federated": FEDERATED | {"compress": "topk", "precision": "fp16"},
    "exact federated": FEDERATED | {"same_result": True, "audit": 1.0},
}


@pytest.fixture(autouse=True)
def fixed_speeds(monkeypatch):
    """Exact sums deal the last rank the most micro-batches, however busy the machine is."""
    allot = gradients.allot
    monkeypatch.setattr(gradients, "allot", lambda parts, seconds: allot(parts, [1.5] * (len(seconds) - 1) + [1]))


class Counting(nn.Module):
    """Scales its input by the number of its passes, which is extra state."""

    def __init__(self):
        super().__init__()
        self.state = {"passes": 0}

    def forward(self, x):
        self.state["passes"] += self.training
        return x * (1 + self.state["passes"] / 100)

    def get_extra_state(self):
        return self.state

    def set_extra_state(self, state):
        self.state = dict(state)


class Codebook(nn.Linear):
    """Its forward pass changes a parameter in place, and gives a frozen one new memory."""

    def __init__(self):
        super().__init__(6, 6)
        self.bias.requires_grad_(False)

    def forward(self, x):
        if self.training:
            self.weight.data.mul_(0.99)
            self.bias.data = self.bias.data * 0.99
        return super().forward(x)


class Watcher(Callback):
    """Records the steps. `at` is a step or a round, from 0, and the pass in it at which the last rank is signalled."""

    def __init__(self, at=None):
        self.at, self.events, self.passes, self.run = at, [], Counter(), None

    def forward(self, module, inputs):
        if self.run and module.training:
            self.passes[len(self.events)] += 1
            if (len(self.events), self.passes[len(self.events)]) == self.at and self.is_last:
                self.send()

    def send(self):
        os.kill(os.getpid(), signal.SIGTERM)

    def on_start(self, run):
        self.run, self.is_last = run, run.comm.rank == run.comm.size - 1

    def on_step(self, run, result):
        self.events.append((run.progress.step, result.samples, run.last_lr))


def points(count=2 * BATCH):
    generator = torch.Generator().manual_seed(0)
    return torch.randn(count, 4, generator=generator), torch.randint(3, (count,), generator=generator)


class Stream(torch.utils.data.IterableDataset):
    def __init__(self, count, seed=0):
        self.x, self.y = points(count)
        self.x += seed

    def __iter__(self):
        return zip(self.x, self.y, strict=True)


def train(comm, watcher, folder=None, *, layer=nn.Identity, data=None, strategy=None, **options):
    def make():
        first = nn.Linear(4, 6), nn.BatchNorm1d(6), nn.Dropout(0.2)
        model = nn.Sequential(*first, nn.Linear(6, 6), layer(), nn.Dropout(0.2), nn.Linear(6, 3))
        model[-1].register_forward_pre_hook(watcher.forward)
        return model

    options = {"batch_size": BATCH, "micro_batch": 2, "max_steps": 3, "device": "cpu", "lr": 0.01} | options
    config = from_options(options | ({"checkpoint": folder, "resume": True} if folder else {}))
    config = replace(config, mode=CustomConfig(strategy)) if strategy else config
    return fit(Task("points", make, data or points(), None), config, comm, callbacks=[watcher], check=False)


def state_of(result):
    state = result.model.state_dict().items()
    return {name: local(each) if torch.is_tensor(each) else each for name, each in state if not is_meta(each)}


def is_meta(value):
    return getattr(value, "is_meta", False)


def assert_resumes(comm, folder, at, *, is_abandoned=True, within=12, kind=Watcher, **options):
    whole = train(comm, unbroken := kind(), **options)
    assert train(comm, first := kind(at), folder, **options).status == 75
    assert len(first.events) == at[0] + (not is_abandoned)
    assert not (is_abandoned and first.is_last) or first.passes[at[0]] - at[1] <= within
    resumed = train(comm, second := kind(), folder, **options)
    assert first.events + second.events == unbroken.events
    torch.testing.assert_close(state_of(resumed), state_of(whole), rtol=0, atol=0)
    assert [each.loss for each in resumed.history] == [each.loss for each in whole.history]


@pytest.mark.parametrize("mode", MODES)
@pytest.mark.exhaustive(but=["plain", "dgc", "diloco"])
def test_a_long_step_is_abandoned(comm, folder, mode):
    assert_resumes(comm, folder, (1, 3), **MODES[mode])


@pytest.mark.parametrize("mode", ["exact", "exact model", "exact pipeline"])
@pytest.mark.exhaustive
def test_exact_sums_are_abandoned_while_they_repeat_a_step_with_other_scales(comm, folder, mode):
    class Shrinking(Watcher):
        def forward(self, module, inputs):
            super().forward(module, inputs)
            if self.run and self.run.progress.step and inputs[0].requires_grad:
                inputs[0].register_hook(lambda gradient: gradient * 1e-6)

    def wide():  # short gradients are never repeated
        return nn.Sequential(nn.Linear(6, 700), nn.Linear(700, 6))

    assert_resumes(comm, folder, (1, 52 if "pipeline" in mode else 32), kind=Shrinking, layer=wide, **MODES[mode])


def test_a_step_is_abandoned_beside_an_overlapped_all_gather(comm, folder):
    with on_nodes(comm, "1+1") as apart:
        assert_resumes(apart, folder, (1, 3), shard="optimizer", overlap="on")


@pytest.mark.exhaustive
def test_gpipe_is_abandoned_among_its_backward_passes(comm, folder):
    assert_resumes(comm, folder, (1, 49), **MODES["gpipe"])


@pytest.mark.ranks(4)
@pytest.mark.parametrize(
    "options",
    [{"overlap": "on"}, {"stages": 4, "layer": Codebook}, {"split": 2}, {"same_result": True}],
    ids=["replicas", "four stages", "split", "exact"],
)
@pytest.mark.exhaustive
def test_all_stages_and_replicas_abandon_a_step_at_the_same_pass(comm, folder, options):
    assert_resumes(comm, folder, (1, 3), within=14, **PIPELINE | options)


@pytest.mark.parametrize("shard", [None, "optimizer", "model"])
@pytest.mark.exhaustive(but="optimizer")
def test_a_stream_that_shards_itself_may_have_ended_on_a_rank(comm, folder, shard):
    assert_resumes(comm, folder, (1, 3), data=Stream(BATCH if comm.rank else BATCH // 2, comm.rank), shard=shard)


def test_a_stream_that_all_ranks_read_goes_back_by_a_batch(comm, folder):
    assert_resumes(comm, folder, (1, 3), data=Stream(2 * BATCH))


@pytest.mark.parametrize(("layer", "mode"), [(Counting, "1f1b"), (Counting, "local"), (Codebook, "1f1b")])
@pytest.mark.parametrize("step", [0, 1])
@pytest.mark.exhaustive(but="0-Counting-local")
def test_what_the_passes_have_changed_in_the_model_is_undone(comm, folder, layer, mode, step):
    assert_resumes(comm, folder, (step, 3), layer=layer, **MODES[mode])


@pytest.mark.parametrize("step", [0, 1])
def test_a_large_parameter_is_copied_once_the_first_step_has_changed_it(comm, folder, monkeypatch, step):
    monkeypatch.setattr(long_steps, "COPIED_BYTES", 0)
    assert_resumes(comm, folder, (step, 3), is_abandoned=step > 0, layer=Codebook, batch_size=96)


@pytest.mark.exhaustive
def test_an_abandoned_round_leaves_the_checkpoint_of_a_round_that_was_cut_short_as_it_was(comm, folder):
    options = FEDERATED | {"compress": "topk", "schedule": "constant"}
    whole = train(comm, Watcher(), **options)
    cut = train(comm, Watcher(), folder, **options | {"max_steps": 5})
    stopped = train(comm, watcher := Watcher((0, 3)), folder, **options)
    assert stopped.status == 75 and not watcher.events
    torch.testing.assert_close(state_of(stopped), state_of(cut), rtol=0, atol=0)
    torch.testing.assert_close(state_of(train(comm, Watcher(), folder, **options)), state_of(whole), rtol=0, atol=0)


@pytest.mark.exhaustive
def test_a_rank_without_a_client_abandons_the_round_too(comm, folder):
    class First(Watcher):
        def on_start(self, run):
            self.run, self.is_last = run, True

    options = FEDERATED | {"clients": 1}
    assert train(comm, watcher := First((1, 3)), folder, **options).status == 75 and len(watcher.events) == 1
    ends = [state_of(train(comm, Watcher(), each, **options)) for each in (folder, None)]
    torch.testing.assert_close(*ends, rtol=0, atol=0)


def test_a_client_that_fails_in_a_long_round_ends_it_on_all_ranks(comm, folder):
    class Failing(Watcher):
        def send(self):
            raise KeyError("a bad sample")

    with pytest.raises(HpcdlError, match="a bad sample"):
        train(comm, Failing((0, 3)), folder, **FEDERATED)


class Named(SyncStrategy):
    name = "named"


class Decaying(SyncStrategy):
    """Changes the optimiser before its passes."""

    def step(self, batch):
        self.learner.optimizer.param_groups[0]["lr"] *= 0.9
        return super().step(batch)


class Plain(Strategy):
    """The plainest synchronous SGD, which allows a signal to end its step."""

    can_abandon_step = True

    def step(self, batch):
        self.learner.zero_grad()
        for micro in self.polled(batch.micro_batches):
            self.backward(micro, batch.samples)
        for each in self.model.parameters():
            each.grad = self.comm.allreduce(each.grad)
        for each in self.model.buffers():
            each.copy_(self.comm.bcast(each))
        self.learner.update(1.0)
        return StepResult(batch.samples, {"loss": 1.0, "counted": 1.0}, ends_epoch=batch.ends_epoch)


@pytest.mark.parametrize("kind", [Named, Decaying, Plain])
def test_a_step_that_the_user_has_written_is_abandoned_only_if_it_says_so(comm, folder, kind):
    assert_resumes(comm, folder, (1, 3), is_abandoned=kind is not Decaying, strategy=kind)
