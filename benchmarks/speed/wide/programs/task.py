"""A small classifier, as a task for `hpcdl train`."""

import torch
from torch import nn
from torch.utils.data import Dataset


class Rows(Dataset):
    """Two tensors, read sample by sample."""

    def __init__(self, x, y):
        self.x, self.y = x, y

    def __len__(self):
        return len(self.x)

    def __getitem__(self, index):
        return self.x[index], self.y[index]


def model():
    """Return the classifier."""
    return nn.Sequential(nn.Linear(40, 96), nn.ReLU(), nn.Linear(96, 96), nn.ReLU(), nn.Linear(96, 3))


def data(kind="tensors"):
    """Return the training data, as "tensors" or as a "dataset", and the validation data."""
    x = torch.randn(19_200, 40, generator=torch.Generator().manual_seed(0))
    y = x[:, :3].argmax(1)
    return (x, y) if kind == "tensors" else Rows(x, y), (x[:64], y[:64])


def optimizer(parameters):
    """Return plain SGD."""
    return torch.optim.SGD(parameters, lr=0.01)
