"""Classify a folder of images: mpiexec -n 2 hpcdl train examples/tasks/image_folder.py --data photos

Each class has a subfolder, as in photos/cat/1.jpg. Reading the images needs Pillow: pip install pillow.
"""

import random
from pathlib import Path

import numpy as np
import torch
from PIL import Image
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

EPOCHS = 10
SUFFIXES = {".jpg", ".jpeg", ".png", ".bmp", ".webp"}


class Images(Dataset[tuple[Tensor, int]]):
    """Image files with their class indices. Each is read when a batch needs it."""

    def __init__(self, files: list[tuple[Path, int]], size: int, *, augment: bool) -> None:
        self.files, self.size, self.augment = files, size, augment

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        path, label = self.files[index]
        with Image.open(path) as image:
            pixels = np.array(image.convert("RGB").resize((self.size, self.size)))
        x = torch.from_numpy(pixels).permute(2, 0, 1) / 127.5 - 1
        if self.augment and random.random() < 0.5:  # hpcdl seeds the global generators for each sample
            x = x.flip(2)
        return x, label


def class_folders(root: str) -> list[Path]:
    """Return the subfolders, sorted: a folder's own order may differ between nodes, and so between ranks."""
    return sorted(path for path in Path(root).iterdir() if path.is_dir() and not path.name.startswith("."))


def data(data: str, size: int = 32) -> tuple[DataLoader[tuple[Tensor, int]], Images]:
    """Hold out a fifth of the images for testing. The split has its own seed, so that --seed does not change it."""
    files = []
    for label, folder in enumerate(class_folders(data)):
        files += [(path, label) for path in sorted(folder.glob("[!.]*")) if path.suffix.lower() in SUFFIXES]
    if len(files) < 5:
        raise ValueError(f"{data} needs a subfolder for each class and at least 5 images, but has {len(files)}")
    random.Random(0).shuffle(files)
    test_count = len(files) // 5
    train = Images(files[test_count:], size, augment=True)
    return DataLoader(train, batch_size=32, shuffle=True), Images(files[:test_count], size, augment=False)


def model(data: str, width: int = 16) -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(3, width, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(width, 2 * width, 3, padding=1),
        nn.ReLU(),
        nn.AdaptiveAvgPool2d(4),
        nn.Flatten(),
        nn.Linear(32 * width, len(class_folders(data))),
    )
