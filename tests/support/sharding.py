"""A network under a ShardedOptimizer beside its twin in a plain one-process loop."""

from contextlib import contextmanager, nullcontext
from functools import partial

import torch
from pretended import on_nodes
from torch import nn
from torch.nn.utils import clip_grad_norm_

from hpcdl.torch import LARS, ShardedOptimizer

SGD = partial(torch.optim.SGD, lr=0.05, momentum=0.9, weight_decay=0.01)
ADAMW = partial(torch.optim.AdamW, lr=0.01)
FUSED = partial(torch.optim.AdamW, lr=0.01, fused=True)
WHOLE = partial(LARS, lr=0.5, weight_decay=0.01, trust_coefficient=0.02)
WORDS = 11
ROUNDING = 1e-9
"""In float64 only the order of the sum differs."""


class Network(nn.Module):
    """It has tied, frozen, channels_last and 0-dimensional parameters, and `expert` is used only on request."""

    def __init__(self, seed=0, dtype=torch.float64, **embedding):
        super().__init__()
        torch.manual_seed(seed)
        self.embedding = nn.Embedding(WORDS, 6, **embedding)
        self.convolution = nn.Conv2d(6, 17, (3, 2), padding=1)
        self.frozen = nn.Linear(17, 6).requires_grad_(False)
        self.expert = nn.Linear(6, 6)
        self.head = nn.Linear(6, WORDS)
        self.temperature = nn.Parameter(torch.tensor(0.9))
        if not embedding:
            self.head.weight = self.embedding.weight
        self.to(dtype).convolution.to(memory_format=torch.channels_last)

    def forward(self, words, expert=True):
        x = self.convolution(self.embedding(words).permute(0, 3, 1, 2)).tanh().mean((2, 3))
        x = self.expert(self.frozen(x)) if expert else self.frozen(x)
        return nn.functional.cross_entropy(self.head(x) * self.temperature, words[:, 0, 0])


def words(batch, rank):
    return torch.randint(WORDS, (2, 2, 2), generator=torch.Generator().manual_seed(100 * batch + rank))


class Twins:
    """`ours` under a ShardedOptimizer on each rank, and `plain`, which sees the batches of all ranks."""

    def __init__(self, comm, make=SGD, network=Network, device="cpu", **options):
        self.comm, self.device, self.batches = comm, device, 0
        self.ours, self.plain = network(comm.rank).to(device), network(0)
        self.inner, self.reference = make(self.ours.parameters()), make(self.plain.parameters())
        self.optimizer = ShardedOptimizer(self.inner, self.ours, comm=comm, **options)
        self.both = (self.ours, self.optimizer), (self.plain, self.reference)

    def backward(self, idle=(), no_expert=(), scale=1.0):
        self.batches += 1
        for rank in range(self.comm.size):
            if rank not in idle:
                batch = words(self.batches, rank)
                (self.plain(batch, rank not in no_expert) / self.comm.size).backward()
                if rank == self.comm.rank:
                    (self.ours(batch.to(self.device), rank not in no_expert) * scale).backward()

    def step(self):
        for _, optimizer in self.both:
            optimizer.step()

    def train(self, steps=3, **options):
        for _ in range(steps):
            for _, optimizer in self.both:
                optimizer.zero_grad()
            self.backward(**options)
            self.step()
        return self

    def check(self, tolerance=ROUNDING):
        close(self.ours.state_dict(), self.plain.state_dict(), tolerance)


def close(ours, theirs, tolerance=ROUNDING):
    torch.testing.assert_close(ours, theirs, rtol=tolerance, atol=tolerance, check_device=False)


@contextmanager
def placed(comm, placement):
    """Yield a communicator and the optimiser's options: "shared", "private", or "nodes" of two ranks if possible."""
    pairs = [rank % (comm.size // 2) for rank in range(comm.size)] if comm.size > 3 else [0, 1, 1][: comm.size]
    is_apart = placement == "nodes" and comm.size > 1
    with on_nodes(comm, ",".join(map(str, pairs))) if is_apart else nullcontext(comm) as own:
        yield own, {"share_parameters": placement != "private"}


def act(twins, dice, reads=True):
    """Do one thing that loops do, to both twins."""
    ranks, comm = range(twins.comm.size), twins.comm
    what = dice.choice(
        ["backward"] * 4 + ["step"] * 4 + ["zero"] * 3 + ["clip", "read"] * reads + ["write", "freeze", "state"]
    )
    if what == "backward":
        twins.backward(*([rank for rank in ranks if dice.random() < chance] for chance in (0.2, 0.6)))
    elif what == "step":
        twins.step()
    elif what == "zero":
        which, to_none = dice.randrange(2), dice.random() < 0.7
        for pair in twins.both:
            pair[which].zero_grad(set_to_none=to_none)
    elif what == "clip":
        order = dice.choice([1, 2, "inf"])
        ours = twins.optimizer.clip_grad_norm_(0.3, order)
        close(ours, clip_grad_norm_(twins.plain.parameters(), 0.3, order))
    elif what == "read":
        twins.optimizer.synchronize()
        if comm.rank == comm.size - 1:
            close(*([each.grad for each in model.parameters()] for model, _ in twins.both))
    elif what == "write":
        name, how = dice.choice([name for name, _ in twins.plain.named_parameters()]), dice.randrange(3)
        for model, _ in twins.both:
            parameter = model.get_parameter(name)
            if how == 0:
                parameter.data = parameter.data * 0.9
            else:
                (parameter.data if how == 1 else parameter.detach()).mul_(0.9)
    elif what == "freeze":
        name, trainable = dice.choice(["frozen", "expert"]), dice.random() < 0.6
        for model, _ in twins.both:
            getattr(model, name).requires_grad_(trainable)
    else:
        state = twins.optimizer.state_dict()
        close(state["state"], twins.reference.state_dict()["state"])
        twins.optimizer.load_state_dict(state)
