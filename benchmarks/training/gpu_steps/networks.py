"""The study's networks, with random weights and data: ResNet-50, a transformer of GPT-2's size, and a small MLP."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

VOCABULARY, TOKENS, WIDTH, HEAD_WIDTH = 50_304, 1024, 768, 64


class Network(NamedTuple):
    """How to make a model and its samples, a rank's batch, and how many steps are timed together."""

    make: Callable[[], nn.Module]
    samples: Callable[[int], tuple[Tensor, Tensor]]
    batch: int
    steps: int


def _convolution(inputs: int, outputs: int, size: int, stride: int = 1) -> nn.Module:
    return nn.Sequential(nn.Conv2d(inputs, outputs, size, stride, size // 2, bias=False), nn.BatchNorm2d(outputs))


class _Bottleneck(nn.Module):
    def __init__(self, inputs: int, width: int, stride: int) -> None:
        super().__init__()
        self.shortcut = nn.Identity() if inputs == 4 * width else _convolution(inputs, 4 * width, 1, stride)
        self.layers = nn.Sequential(
            _convolution(inputs, width, 1),
            nn.ReLU(inplace=True),
            _convolution(width, width, 3, stride),
            nn.ReLU(inplace=True),
            _convolution(width, 4 * width, 1),
        )

    def forward(self, x: Tensor) -> Tensor:
        return (self.layers(x) + self.shortcut(x)).relu_()


def _resnet50() -> nn.Module:
    model = nn.Sequential(_convolution(3, 64, 7, 2), nn.ReLU(inplace=True), nn.MaxPool2d(3, 2, 1))
    inputs = 64
    for width, blocks in (64, 3), (128, 4), (256, 6), (512, 3):
        for block in range(blocks):
            model.append(_Bottleneck(inputs, width, stride=2 if block == 0 and width > 64 else 1))
            inputs = 4 * width
    model.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(inputs, 1000)])
    return model.to(memory_format=torch.channels_last)


class _Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.heads = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.mix = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x: Tensor) -> Tensor:
        queries, keys, values = self.heads(x).unflatten(2, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(queries, keys, values, is_causal=True)
        x = x + self.mix(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


def _gpt2() -> nn.Module:
    blocks = [_Block() for _ in range(12)]
    head = nn.Linear(WIDTH, VOCABULARY, bias=False)
    return nn.Sequential(nn.Embedding(VOCABULARY, WIDTH), *blocks, nn.LayerNorm(WIDTH), head)


def _mlp() -> nn.Module:
    return nn.Sequential(nn.Linear(784, 512), nn.ReLU(), nn.Linear(512, 512), nn.ReLU(), nn.Linear(512, 10))


def _images(count: int) -> tuple[Tensor, Tensor]:
    return torch.randint(256, (count, 224, 224, 3), dtype=torch.uint8), torch.randint(1000, (count,))


def _texts(count: int) -> tuple[Tensor, Tensor]:
    return torch.randint(VOCABULARY, (count, TOKENS)), torch.randint(VOCABULARY, (count, TOKENS))


def _digits(count: int) -> tuple[Tensor, Tensor]:
    return torch.randn(count, 784), torch.randint(10, (count,))


NETWORKS = {
    "MLP": Network(_mlp, _digits, batch=256, steps=100),
    "ResNet-50": Network(_resnet50, _images, batch=128, steps=8),
    "GPT-2": Network(_gpt2, _texts, batch=8, steps=8),
}


def loss(model: nn.Module, batch: Sequence[Tensor]) -> Tensor:
    """Return the cross-entropy of any of the networks."""
    x, y = batch
    if x.dtype == torch.uint8:
        x = x.permute(0, 3, 1, 2).float() / 255
    return functional.cross_entropy(model(x).flatten(0, -2), y.flatten())
