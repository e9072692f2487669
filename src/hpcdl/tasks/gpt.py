"""A small GPT with tied input and output embeddings, as a task file.

It is a character-level model of the source of Python's argparse module.
"""

import argparse
import math
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

LENGTH, WIDTH = 64, 64
TEXT = Path(argparse.__file__).read_text(encoding="utf-8")
CHARACTERS = sorted(set(TEXT))


class GPT(nn.Module):
    """A causal transformer that returns the logits of the next character at each position."""

    def __init__(self, layers: int = 2) -> None:
        super().__init__()
        self.characters, self.places = nn.Embedding(len(CHARACTERS), WIDTH), nn.Embedding(LENGTH, WIDTH)
        block = nn.TransformerEncoderLayer(WIDTH, 4, 4 * WIDTH, dropout=0.1, batch_first=True, norm_first=True)
        self.blocks = nn.TransformerEncoder(block, layers, enable_nested_tensor=False)
        self.scores = nn.Linear(WIDTH, len(CHARACTERS), bias=False)
        self.scores.weight = self.characters.weight  # tied
        nn.init.normal_(self.characters.weight, std=0.02)

    def forward(self, x: Tensor) -> Any:
        causal_mask = nn.Transformer.generate_square_subsequent_mask(x.shape[1])
        return self.scores(
            self.blocks(self.characters(x) + self.places.weight[: x.shape[1]], causal_mask, is_causal=True)
        )


def model() -> nn.Module:
    return GPT()


def data() -> tuple[Tensor, Tensor]:
    tokens = torch.tensor([CHARACTERS.index(character) for character in TEXT])
    windows = tokens.unfold(0, LENGTH + 1, LENGTH)
    return windows[:-100], windows[-100:]


def loss(model: nn.Module, batch: Tensor) -> Tensor:
    return cross_entropy(model(batch[:, :-1]).flatten(0, 1), batch[:, 1:].flatten())


def measure(model: nn.Module, batch: Tensor) -> dict[str, Tensor]:
    return {"bpc": loss(model, batch) / math.log(2)}  # bits per character


def predict(model: nn.Module, batch: Tensor) -> Tensor:
    return cross_entropy(model(batch[:, :-1]).transpose(1, 2), batch[:, 1:], reduction="none").mean(1)


def metrics(losses: Tensor) -> dict[str, Tensor]:
    return {"perplexity": losses.mean().exp()}  # no mean over batches, so it needs the whole test set


def optimizer(parameters: Any) -> torch.optim.Optimizer:
    return torch.optim.AdamW(parameters, lr=3e-3)
