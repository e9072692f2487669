"""Predict one column of a CSV table: mpiexec -n 2 hpcdl train examples/tasks/table.py --data wines.csv --label kind

The first line names the columns. The label's column holds the classes, and all others hold numbers.
"""

import csv
import math
from functools import cache

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

EPOCHS = 20


@cache
def read_table(path: str, label: str) -> tuple[Tensor, Tensor]:
    """Return the features and the class index of each row."""
    with open(path, newline="", encoding="utf-8-sig") as file:  # Excel begins a file with a byte order mark
        delimiter = max(",;\t", key=file.readline().count)
        file.seek(0)
        rows = list(csv.DictReader(file, delimiter=delimiter, skipinitialspace=True))
    if len(rows) < 5 or label not in rows[0]:
        raise ValueError(f"{path} needs a column {label!r} and at least 5 rows: name the column with --label")
    names = [row.pop(label) for row in rows]
    # Sorted, because a set has another order in each process, and so on each rank.
    index_of = {name: index for index, name in enumerate(sorted(set(names)))}
    features = [[number(text, column) for column, text in row.items()] for row in rows]
    return torch.tensor(features), torch.tensor([index_of[name] for name in names])


def number(text: str, column: str) -> float:
    try:
        value = float(text)
    except (TypeError, ValueError):
        value = math.nan
    if not math.isfinite(value):
        raise ValueError(f"the column {column!r} must hold numbers, got {text!r}")
    return value


def data(data: str, label: str = "label") -> tuple[DataLoader[tuple[Tensor, ...]], TensorDataset]:
    """Hold out a fifth of the rows for testing. The split has its own seed, so that --seed does not change it."""
    features, labels = read_table(data, label)
    order = torch.randperm(len(labels), generator=torch.Generator().manual_seed(0))
    test, train = order.tensor_split([len(order) // 5])
    scaled = (features - features[train].mean(0)) / features[train].std(0).clamp(min=1e-6)
    loader = DataLoader(TensorDataset(scaled[train], labels[train]), batch_size=32, shuffle=True)
    return loader, TensorDataset(scaled[test], labels[test])


def model(data: str, label: str = "label", width: int = 64) -> nn.Module:
    features, labels = read_table(data, label)
    return nn.Sequential(nn.Linear(features.shape[1], width), nn.ReLU(), nn.Linear(width, int(labels.max()) + 1))
