"""Tasks as people write them for one process, and the plain torch loop that says what each must give.

Test ranks are forks of one process. So this file gives each rank what real processes differ in: the hashes of strings,
the order of a folder, and the state of generators that nobody has seeded.
"""

import random
import zlib
from typing import NamedTuple

import numpy as np
import torch
from mpi4py import MPI
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset, Subset, TensorDataset, default_collate, random_split

CLASSES = ["ant", "bee", "cat", "dog", "eel", "fox", "gnu", "hen"]
FILES, TRAINED, BATCH, EPOCHS, LR = 40, 29, 8, 2, 0.3
FEATURES = torch.randn(FILES, 6, generator=torch.Generator().manual_seed(0))
AXES = {
    "mistake": ["none", "set", "folder", "unseeded"],
    "shuffle": ["none", "torch", "numpy", "random"],
    "split": ["slices", "random_split", "sampler"],
    "container": ["tensors", "arrays", "list", "dataset", "augmented", "noisy", "collator", "mixing", "stream"],
    "train_loader": ["none", "ordered", "shuffled", "drop_last", "workers"],
    "test_loader": ["none", "one", "five", "drop_last"],
    "sequel": ["nothing", "second_fit", "evaluate", "resume"],
}
TEST_BATCHES = {"none": None, "one": 1, "five": 5, "drop_last": 4}
CAUSES = {"set": "set", "folder": "folder's order", "unseeded": "seed"}
"""The words by which a message must name each mistake."""


class Case(NamedTuple):
    mistake: str
    shuffle: str
    split: str
    container: str
    train_loader: str
    test_loader: str
    sequel: str

    def __str__(self):
        return "-".join(self)

    @property
    def uses_command(self):
        return self.sequel in ("evaluate", "resume")

    @property
    def draws(self):
        return self.shuffle != "none" or self.split != "slices"

    @property
    def is_sound(self):
        """The command seeds the generators itself, and without a draw no seed is needed."""
        return self.mistake == "none" or (self.mistake == "unseeded" and (self.uses_command or not self.draws))


def is_possible(*values):
    case = Case(*values)
    has_loaders = "none" not in (case.train_loader, case.test_loader)
    if case.container == "stream":  # one that differs by rank is taken for that rank's shard
        has_order = case.train_loader in ("none", "ordered", "drop_last")
        return has_order and case.split == "slices" and case.mistake in ("none", "set")
    if case.split == "sampler":
        return has_loaders and case.train_loader != "shuffled"
    return has_loaders or case.container not in ("collator", "mixing")


def random_cases(seed, count):
    dice = random.Random(seed)
    drawn = iter(lambda: [dice.choice(axis) for axis in AXES.values()], None)
    possible = (Case(*values) for values in drawn if is_possible(*values))
    return [next(possible) for _ in range(count)]


# ---- the user's script -----------------------------------------------------------------------------------------------


class Name(str):
    def __hash__(self):
        return zlib.crc32(f"{self} {MPI.COMM_WORLD.rank * 7919}".encode()) // 97


class Files(Dataset):
    def __init__(self, files, label_of, is_augmented=False):
        self.files, self.label_of, self.is_augmented = files, label_of, is_augmented

    def __len__(self):
        return len(self.files)

    def __getitem__(self, index):
        sample = FEATURES[self.files[index]], self.label_of(self.files[index])
        # The loss ignores these fields. No seed reaches the second.
        return (*sample, torch.rand(2), random.SystemRandom().random()) if self.is_augmented else sample


noise = [np.random.default_rng()]  # in a list, where the trainer does not look


def draw_offset():
    """As MONAI's transforms do, it draws from a generator that the trainer neither finds nor seeds."""
    return noise[0].normal()


class NoisyFiles(Files):
    def __getitem__(self, index):
        return *super().__getitem__(index), {"offset": draw_offset()}


def mix(samples):
    """As CutMix does, it gives a batch other values than the batches of its parts."""
    return *default_collate(samples), {"offset": torch.rand(()).expand(len(samples))}


class Stream(IterableDataset):
    def __init__(self, samples):
        self.samples = samples

    def __iter__(self):
        return (self.samples[index] for index in range(len(self.samples)))


def start_script(case):
    seed = 100 + MPI.COMM_WORLD.rank if case.mistake == "unseeded" else 5
    for seed_generator in (torch.manual_seed, np.random.seed, random.seed):
        seed_generator(seed)
    noise[0].bit_generator.state = np.random.PCG64(MPI.COMM_WORLD.rank).state


def _list_files(case):
    files = list(range(FILES))
    if case.mistake == "folder":
        random.Random(MPI.COMM_WORLD.rank).shuffle(files)
    if case.shuffle == "torch":
        files = [files[index] for index in torch.randperm(FILES)]
    elif case.shuffle != "none":
        (np.random if case.shuffle == "numpy" else random).shuffle(files)
    return files


def _container(case, files, label_of):
    if case.container == "collator":
        return Files(files, lambda file: file)
    if case.container == "list":
        return [(FEATURES[file], label_of(file)) for file in files]
    if case.container in ("tensors", "arrays"):
        columns = FEATURES[files], torch.tensor([*map(label_of, files)])
        if case.container == "tensors":
            return TensorDataset(*columns)
        arrays = tuple(column.numpy() for column in columns)
        is_plain = case.split == "slices" and case.train_loader == case.test_loader == "none"
        return arrays if is_plain else [*zip(*arrays, strict=True)]
    dataset = (NoisyFiles if case.container == "noisy" else Files)(files, label_of, case.container == "augmented")
    return Stream(dataset) if case.container == "stream" else dataset


last_split = []
"""The training and the test set that `data` has last built on this rank, as plain (features, labels)."""


def data(case):
    names = {Name(name) for name in CLASSES}
    classes = list(names) if case.mistake == "set" else sorted(names)
    files = _list_files(case)

    def label_of(file):
        return classes.index(CLASSES[file * file % 23 % 8])

    def collate(samples):
        return default_collate([(features, label_of(file)) for features, file in samples])

    if case.split == "slices":
        positions = [range(TRAINED), range(TRAINED, FILES)]
        sets = [_container(case, [files[index] for index in part], label_of) for part in positions]
    else:
        whole = _container(case, files, label_of)
        positions = [part.indices for part in random_split(range(FILES), [TRAINED, FILES - TRAINED])]
        sets = [whole if case.split == "sampler" else Subset(whole, part) for part in positions]
    parts = [[files[index] for index in part] for part in positions]
    last_split[:] = [(FEATURES[part], torch.tensor([*map(label_of, part)])) for part in parts]
    for index, kind in enumerate((case.train_loader, case.test_loader)):
        if kind != "none":
            sets[index] = DataLoader(
                sets[index],
                TEST_BATCHES[kind] if index else BATCH,
                shuffle=kind == "shuffled",
                sampler=positions[index] if case.split == "sampler" else None,
                drop_last=kind == "drop_last",
                num_workers=int(kind == "workers"),
                collate_fn={"collator": collate, "mixing": mix}.get(case.container),
            )
    return tuple(sets)


def model():
    layer = nn.Linear(6, len(CLASSES))
    with torch.no_grad():
        layer.weight.copy_(FEATURES[: len(CLASSES)] / 4)
        layer.bias.zero_()
    return layer


def loss(model, batch):
    """The random offsets of training samples change its value, but not its gradient."""
    value = nn.functional.cross_entropy(model(batch[0]), batch[1])
    if not isinstance(batch[-1], dict):
        return value
    is_trained = (batch[0][:, None] == last_split[0][0]).all(2).any(1)
    return value + (batch[-1]["offset"] * is_trained).float().mean()


def measure_for(case):
    """Like a PSNR, a logarithm depends on which samples share a batch. Without a test loader that is refused."""
    if case.test_loader == "none":
        return lambda model, batch: {"mean_loss": loss(model, batch)}
    return lambda model, batch: {"log_loss": loss(model, batch).log()}


def optimizer(parameters):
    return torch.optim.SGD(parameters, lr=LR, momentum=0.5)


# ---- the oracle ------------------------------------------------------------------------------------------------------


def plain_loop(case, split, seed):
    """Return the weights and the test metrics of one process on this split."""
    (features, labels), test = split
    network = model()
    sgd = optimizer(network.parameters())
    is_shuffled = case.train_loader in ("none", "shuffled") and case.container != "stream"
    for epoch in range(EPOCHS):
        order = np.random.default_rng([seed, epoch]).permutation(TRAINED) if is_shuffled else np.arange(TRAINED)
        samples = TensorDataset(features[order], labels[order])
        for batch in DataLoader(samples, BATCH, drop_last=case.train_loader == "drop_last"):
            sgd.zero_grad()
            loss(network, batch).backward()
            sgd.step()
    batch_size = TEST_BATCHES[case.test_loader]
    batches = [*DataLoader(TensorDataset(*test), batch_size or FILES, drop_last=case.test_loader == "drop_last")]
    losses = np.array([loss(network, batch).item() for batch in batches])
    sizes = [len(batch[1]) for batch in batches]
    metrics = {"test_loss": np.average(losses, weights=sizes)}
    if batch_size:
        metrics["log_loss"] = np.average(np.log(losses), weights=sizes)
    else:
        metrics["mean_loss"] = metrics["test_loss"]
    return network.state_dict(), metrics
