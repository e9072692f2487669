"""A plain one-process torch loop, and seeded awkward tasks to compare the trainer with it.

    case = generate(seed)                       # or generate(seed, batches="pair", container="tensors")
    expected = plain_loop(case, epochs=2)       # .model, .losses (by epoch), .metrics, .steps
    result = fit(case.task(), TrainConfig(**case.options(), recipe=Recipe(epochs=2)), comm)
    assert_same_model(result.model, expected.model)

Only `Case.task` imports hpcdl. Models are float64 by default, and an nn.Sequential unless `batches` is "causal".
"""

import random
from dataclasses import dataclass, replace
from types import SimpleNamespace

import numpy as np
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.nn.utils.rnn import pad_sequence
from torch.utils import data as td

VOCABULARY, WIDTH, LENGTH, IGNORED = 11, 6, 7, -100
BATCHES = ("pair", "dict", "causal", "counted", "class weights", "per sample")
"""What a batch is, and how its loss is written."""
INDEXED = ("tensors", "list", "dataset", "getitems", "tensor subclass", "subset")
LOADERS = ("sequential", "generator", "weighted", "subset sampler", "distributed", "batch sampler", "collator")
STREAMS = ("stream", "stream loader")
CONTAINERS = (*INDEXED, *LOADERS, *STREAMS)
CHANGING = (
    "rotating",
    "growing",
    "wrapped",
    "rotating workers",
    "growing loader",
    "rotating sampler",
    "growing stream",
)
"""Containers whose `set_epoch` builds on its last call. `generate` gives one only if it is asked to."""


class TinyForCausalLM(nn.Module):
    """Shifts its labels and returns its loss, as Transformers' models do."""

    def __init__(self, layers):
        super().__init__()
        self.layers = layers

    def forward(self, input_ids, labels):
        logits = self.layers(input_ids)
        return SimpleNamespace(logits=logits, loss=cross_entropy(logits[:, :-1].flatten(0, 1), labels[:, 1:].flatten()))


class TokenNorm(nn.Module):
    """Batch norm over the samples and their positions."""

    def __init__(self):
        super().__init__()
        self.norm = nn.BatchNorm1d(WIDTH)

    def forward(self, x):
        return self.norm(x.transpose(1, 2)).transpose(1, 2)


class Rows(td.Dataset):
    def __init__(self, rows):
        self.rows = rows

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index]


class BatchedRows(Rows):
    def __getitems__(self, indices):
        return [self.rows[-1 - index] for index in indices]


class Reversed(td.TensorDataset):
    """Differs from its tensors, so a reader that bypasses __getitem__ is noticed."""

    def __getitem__(self, index):
        x, y = super().__getitem__(index)
        return self.pack(VOCABULARY - 1 - x, y)


class Stream(td.IterableDataset):
    def __init__(self, rows):
        self.rows = rows

    def __iter__(self):
        return iter(self.rows)


class Changing:
    """Rotates its rows in each epoch, and admits `growth` more of them."""

    def __init__(self, rows, growth=0):
        self.rows, self.growth, self.length = rows, growth, len(rows) - 3 * growth

    def set_epoch(self, epoch):
        self.rows.insert(0, self.rows.pop(-1 - epoch))
        self.length += self.growth

    def __len__(self):
        return min(self.length, len(self.rows))


class ChangingRows(Changing, Rows):
    pass


class ChangingOrder(Changing, td.Sampler):
    def __iter__(self):
        return iter(self.rows[: len(self)])


class ChangingStream(Changing, td.IterableDataset):
    def __iter__(self):
        return iter(self.rows[: len(self)])


@dataclass(frozen=True)
class Case:
    seed: int
    batches: str
    container: str
    samples: int
    batch_size: int
    micro_batch: int | None
    drop_last: bool
    padded: bool
    tied: bool
    frozen: bool
    clip_norm: float | None
    dtype: torch.dtype = torch.float64
    batch_norm: bool = False

    def model(self):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(self.seed)
            hidden = nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH), nn.Tanh()
            layers = nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), *hidden, nn.Linear(WIDTH, VOCABULARY))
        if self.batch_norm:
            layers[2] = nn.Sequential(TokenNorm(), nn.Tanh())
        if self.tied:
            layers[-1].weight = layers[0].weight
        layers[1].weight.requires_grad_(not self.frozen)
        return (TinyForCausalLM(layers) if self.batches == "causal" else layers).to(self.dtype)

    def optimizer(self, parameters):
        return torch.optim.SGD([each for each in parameters if each.requires_grad], lr=0.1, momentum=0.5)

    def pack(self, x, y):
        return {"input_ids": x, "labels": y} if self.batches in ("dict", "causal") else (x, y)

    def tensors(self, count, seed):
        """Inputs and labels. If padded, every fifth sample has no label at all."""
        generator = torch.Generator().manual_seed(2 * self.seed + seed)
        x, y = (torch.randint(VOCABULARY, (count, LENGTH), generator=generator) for _ in range(2))
        lengths = torch.randint(2, LENGTH + 1, (count, 1), generator=generator)
        lengths[3::5] = 0
        return x, y.masked_fill(torch.arange(LENGTH) >= lengths, IGNORED) if self.padded else y

    def collate(self, rows):
        """Pads to the longest sample of the batch."""
        pairs = [tuple(row.values()) if isinstance(row, dict) else row for row in rows]
        lengths = [max(2, int((y != IGNORED).sum())) for _, y in pairs]
        xs, ys = ([pair[at][:length] for pair, length in zip(pairs, lengths, strict=True)] for at in range(2))
        return self.pack(pad_sequence(xs, True), pad_sequence(ys, True, IGNORED))

    def train(self):
        """The training set as a task's data() would return it."""
        count, size = self.samples, self.batch_size
        x, y = self.tensors(count, 0)
        rows = [self.pack(*row) for row in zip(x, y, strict=True)]
        generator = torch.Generator().manual_seed(self.seed)
        reversed_ = Reversed(x, y)
        reversed_.pack = self.pack

        def loader(dataset=rows, **options):
            return td.DataLoader(dataset, size, drop_last=self.drop_last, **options)

        return {
            "tensors": lambda: self.pack(x, y),
            "list": lambda: rows,
            "dataset": lambda: Rows(rows),
            "getitems": lambda: BatchedRows(rows),
            "tensor subclass": lambda: reversed_,
            "subset": lambda: td.Subset(Rows(rows), range(count - 1, 1, -1)),
            "sequential": loader,
            "generator": lambda: loader(shuffle=True, generator=generator),
            "weighted": lambda: loader(sampler=td.WeightedRandomSampler(range(count), count + 3, generator=generator)),
            "subset sampler": lambda: loader(sampler=td.SubsetRandomSampler(range(2, count), generator)),
            "distributed": lambda: loader(sampler=td.DistributedSampler(rows, 1, 0, seed=self.seed)),
            "batch sampler": lambda: td.DataLoader(rows, batch_sampler=[[*range(at, count, 4)] for at in (2, 0, 3)]),
            "collator": lambda: loader(collate_fn=self.collate),
            "rotating": lambda: ChangingRows(rows),
            "growing": lambda: ChangingRows(rows, 2),
            "wrapped": lambda: td.ConcatDataset([td.Subset(ChangingRows(rows), range(count - 4)), Rows(rows[:3])]),
            "rotating workers": lambda: loader(ChangingRows(rows), num_workers=1),
            "growing loader": lambda: loader(ChangingRows(rows, 2), shuffle=True, generator=generator),
            "rotating sampler": lambda: loader(sampler=ChangingOrder([*range(count)], 2)),
            "growing stream": lambda: ChangingStream(rows, 2),
            "stream": lambda: Stream(rows),
            "stream loader": lambda: loader(Stream(rows), collate_fn=self.collate),
        }[self.container]()

    def test(self):
        return self.pack(*self.tensors(13, 1))

    @property
    def has_loader(self):
        return self.container in (*LOADERS, "stream loader", "rotating workers", "growing loader", "rotating sampler")

    def mean_loss(self, model, batch):
        """The loss as a plain loop has it, and the weight of the batch in an epoch's mean."""
        x, y = batch.values() if isinstance(batch, dict) else batch
        if self.batches == "causal":
            return model(x, y).loss, (y[:, 1:] != IGNORED).sum()
        if self.batches == "per sample":
            each = cross_entropy(model(x).transpose(1, 2), y, reduction="none")
            return (each.sum(1) / (y != IGNORED).sum(1).clamp(min=1)).mean(), len(x)
        weight = torch.arange(1, VOCABULARY + 1, dtype=self.dtype) / 4 if self.batches == "class weights" else None
        valid = y[y != IGNORED]
        return cross_entropy(model(x).flatten(0, 1), y.flatten(), weight), len(valid) if weight is None else weight[
            valid
        ].sum()

    def loss(self, model, batch):
        """The loss as the task has it."""
        mean, count = self.mean_loss(model, batch)
        return (mean * count, count) if self.batches in ("counted", "class weights") else mean

    def task(self):
        from hpcdl.train.task.definition import Task

        own = {} if self.batches in ("pair", "causal") else {"loss": self.loss, "measure": lambda model, batch: {}}
        return Task("awkward", self.model, self.train(), self.test(), optimizer=self.optimizer, **own)

    def options(self):
        """Keywords of TrainConfig; what the DataLoader says is left out."""
        batching = {} if self.has_loader else {"batch_size": self.batch_size, "drop_last": self.drop_last}
        return {"seed": self.seed, "micro_batch": self.micro_batch, "clip_norm": self.clip_norm, **batching}


def generate(seed, **fixed):
    """A case. Consecutive seeds go through all containers and kinds of batches; `fixed` sets fields."""
    chance = random.Random(seed)
    case = Case(
        seed,
        batches=BATCHES[(seed + seed // len(CONTAINERS)) % len(BATCHES)],
        container=CONTAINERS[seed % len(CONTAINERS)],
        samples=chance.randint(17, 27),
        batch_size=chance.choice([2, 5, 8, 12]),
        micro_batch=chance.choice([None, None, 1, 2, 3, 7]),
        drop_last=chance.random() < 0.3,
        padded=chance.random() < 0.8,
        tied=chance.random() < 0.5,
        frozen=chance.random() < 0.5,
        clip_norm=chance.choice([None, 0.3]),
    )
    case = replace(case, **fixed)
    return replace(case, micro_batch=case.micro_batch and min(case.micro_batch, case.batch_size))


def epoch_of(case, train, epoch):
    """A DataLoader of the epoch. Data without one are shuffled as docs/trainer/task-files.md says."""
    dataset = train.datasets[0].dataset if case.container == "wrapped" else getattr(train, "dataset", train)
    if isinstance(dataset, Changing):
        dataset.set_epoch(epoch)
    if isinstance(train, td.DataLoader):
        if hasattr(train.sampler, "set_epoch"):
            train.sampler.set_epoch(epoch)
        return train
    if case.container == "tensors":
        train = [case.pack(*row) for row in zip(*case.tensors(case.samples, 0), strict=True)]
    is_stream = isinstance(train, td.IterableDataset)
    order = None if is_stream else np.random.default_rng([case.seed, epoch]).permutation(len(train)).tolist()
    return td.DataLoader(train, case.batch_size, sampler=order, drop_last=case.drop_last)


def plain_loop(case, epochs=2, after_step=lambda model: None, clip_value=None, optimizers=None):
    """Train in one process on whole batches."""
    model, train, losses, steps = case.model(), case.train(), [], 0
    optimizers, norms = optimizers(model.parameters()) if optimizers else [case.optimizer(model.parameters())], []
    for epoch in range(epochs):
        total = counted = 0.0
        for batch in epoch_of(case, train, epoch):
            model.zero_grad()
            loss, count = case.mean_loss(model, batch)
            loss.backward()
            norms.append(nn.utils.get_total_norm([each.grad for each in model.parameters() if each.grad is not None]))
            if case.clip_norm:
                nn.utils.clip_grad_norm_(model.parameters(), case.clip_norm)
            if clip_value:
                nn.utils.clip_grad_value_(model.parameters(), clip_value)
            for optimizer in optimizers:
                optimizer.step()
            after_step(model)
            steps += 1
            if count:
                total, counted = total + loss.item() * float(count), counted + float(count)
        losses.append(total / counted)
    with torch.no_grad():
        metrics = {"test_loss": case.mean_loss(model.eval(), case.test())[0].item()}
    model.train()
    return SimpleNamespace(model=model, losses=losses, metrics=metrics, steps=steps, norms=[*map(float, norms)])


def assert_same_model(model, expected, tolerance=1e-9, case=None):
    for (name, ours), theirs in zip(model.state_dict().items(), expected.state_dict().values(), strict=True):
        difference = (ours - theirs).abs().max().item()
        assert difference <= tolerance, f"{name} differs by {difference:g} in {case}"
