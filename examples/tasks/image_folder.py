"""Classify a folder of images: mpiexec -n 2 hpcdl train examples/tasks/image_folder.py --data photos

Each class has a subfolder, as in photos/cat/1.jpg. Reading the images needs Pillow: pip install pillow.
"""

import json
import logging
import os
import random
import re
from collections import Counter
from contextlib import suppress
from functools import cache
from pathlib import Path

import numpy as np
import torch
from PIL import Image, ImageOps
from torch import Tensor, nn
from torch.utils.data import DataLoader, Dataset

EPOCHS = 10
SUFFIXES = {".jpg", ".jpeg", ".jfif", ".png", ".bmp", ".webp", ".tif", ".tiff", ".gif", ".ppm", ".pgm", ".pbm"}
SYSTEM_NAMES = (".", "__MACOSX", "@eaDir", "Thumbs.db", "desktop.ini")
SPLITS = ("train(ing)?", "test(ing)?|val(id(ation)?)?")
log = logging.getLogger("hpcdl")  # hpcdl train prints its notes on rank 0


class Images(Dataset[tuple[Tensor, int]]):
    """Image files with their class indices. Each is read when a batch needs it."""

    def __init__(self, files: list[tuple[Path, int]], size: int, *, augment: bool, white: float = 65535) -> None:
        self.files, self.size, self.augment, self.white = files, size, augment, white

    def __len__(self) -> int:
        return len(self.files)

    def __getitem__(self, index: int) -> tuple[Tensor, int]:
        path, label = self.files[index]
        pixels = np.array(to_rgb(read_image(path), self.white).resize((self.size, self.size)))
        x = torch.from_numpy(pixels).permute(2, 0, 1) / 127.5 - 1
        if self.augment and random.random() < 0.5:  # hpcdl seeds the global generators for each sample
            x = x.flip(2)
        return x, label


def read_image(path: Path) -> Image.Image:
    """Return the image upright, as a viewer shows it."""
    try:
        with Image.open(path) as image:
            image.load()
            with suppress(Exception):  # faulty EXIF data leave the pixels usable
                ImageOps.exif_transpose(image, in_place=True)
            return image.copy()
    except Exception as error:  # Pillow's decoders raise many kinds
        raise OSError(f"cannot read the image {path}: {error}. Repair or remove it") from error


def to_rgb(image: Image.Image, white: float) -> Image.Image:
    """Return 8-bit colours. `white` is the brightest value of greys with more bits, which Pillow would cut off."""
    if image.mode.startswith(("I", "F")):
        image = Image.fromarray((np.nan_to_num(image) / white * 255).round().clip(0, 255).astype("uint8"))
    if not (image.mode.endswith("A") or image.mode == "P" or "transparency" in image.info):
        return image.convert("RGB")
    image = image.convert("RGBA")
    pixels = np.array(image)
    is_white = pixels[pixels[..., 3] > 0, :3].min(initial=255) > 200  # such a drawing would vanish on white
    return Image.alpha_composite(Image.new("RGBA", image.size, "black" if is_white else "white"), image).convert("RGB")


@cache
def white_level(root: str) -> float:
    """Return 1, 255, 4095 or 65535, by the brightest pixel of some images: 16-bit files often hold 12 bits."""
    images = (read_image(path) for path, _ in list_images(root)[1][:32])
    peak = max((float(np.nanmax(image)) for image in images if image.mode.startswith(("I", "F"))), default=65535)
    return next((level for level in (1, 255, 4095, 65535) if peak <= level), peak)


@cache
def list_images(root: str) -> tuple[dict[str, int], list[tuple[Path, int]], list[str]]:
    """Return each class with its count, the shuffled images with their class indices, and what is left out."""
    paths = {name: [] for name in os.listdir(root) if Path(root, name).is_dir() and not name.startswith(SYSTEM_NAMES)}
    others = Counter()
    for parent, folders, names in os.walk(root, followlinks=True):
        folders[:] = [name for name in folders if not name.startswith(SYSTEM_NAMES)]
        for path in (Path(parent, name) for name in names if not name.startswith(SYSTEM_NAMES)):
            if Path(parent) == Path(root):
                others["files outside the classes"] += 1
            elif path.suffix.lower() in SUFFIXES:
                paths[path.relative_to(root).parts[0]].append(path)
            else:
                others[f"files *{path.suffix} in {path.relative_to(root).parts[0]}"] += 1
    # Sorted, because a folder's own order may differ between nodes, and so between ranks.
    counts = {name: len(paths[name]) for name in sorted(paths) if paths[name]}
    files = [(path, label) for label, name in enumerate(counts) for path in sorted(paths[name])]
    random.Random(0).shuffle(files)
    left_out = [f"{name} (no image)" for name in sorted(paths) if not paths[name]]
    return counts, files, left_out + [f"{count} {kind}" for kind, count in sorted(others.items())]


def data(data: str, size: int = 32) -> tuple[DataLoader[tuple[Tensor, int]], Images]:
    """Hold out a fifth of the images for testing. The split has its own seed, so that --seed does not change it."""
    counts, files, left_out = list_images(data)
    classes = ", ".join(f"{name} ({count})" for name, count in counts.items())
    notes = [f"classes: {classes or 'none'}", f"left out: {', '.join(left_out) or 'nothing'}"]
    if len(counts) < 2 or len(files) < 5:
        raise ValueError(f"{data} needs 5 images, and a subfolder for each of 2 or more classes; {'; '.join(notes)}")
    if len(counts) < 5 and all(re.search(rf"(?im)(^|_)({split})(_|$)", "\n".join(counts)) for split in SPLITS):
        raise ValueError(f"{data} holds training and test sets, {classes}: pass --data with the training set's folder")
    for note in [f"inputs: {len(files)} images, as RGB of {size} x {size} pixels", *notes]:
        log.info(note)
    test_count = len(files) // 5
    train = Images(files[test_count:], size, augment=True, white=white_level(data))
    test = Images(files[:test_count], size, augment=False, white=white_level(data))
    return DataLoader(train, batch_size=32, shuffle=True), test


def model(data: str, width: int = 16) -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(3, width, 3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(width, 2 * width, 3, padding=1),
        nn.ReLU(),
        nn.AdaptiveAvgPool2d(4),
        nn.Flatten(),
        nn.Linear(32 * width, len(list_images(data)[0])),
    )


def save(directory: Path, *, data: str, size: int = 32) -> None:
    """Add to --output what it takes to prepare new images, and to name the predicted classes."""
    scaling = {"size": size, "white": white_level(data), "mean": 127.5, "scale": 127.5}
    (directory / "data.json").write_text(json.dumps({"classes": [*list_images(data)[0]], **scaling}))
