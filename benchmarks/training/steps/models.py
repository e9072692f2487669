"""The models of the study, with random weights, and the padding of their computation."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn


class Model(NamedTuple):
    """How to make a model, one sample of a given size, the loss of a batch, and the optimiser."""

    make: Callable[[], nn.Module]
    sample: Callable[[int], Tensor]
    loss: Callable[[Any, Tensor], Tensor]
    optimizer: Callable[[Any], torch.optim.Optimizer]
    real: tuple[int, int]
    """A rank's batch, which is then scaled to the machine's speed, and a sample's size."""
    padded: tuple[int, int]
    """The same where sleeping stands for computing."""


def _transformer() -> nn.Module:
    return nn.Sequential(*[nn.TransformerEncoderLayer(256, 4, 1024, 0.0, batch_first=True) for _ in range(8)])


def _resnet18() -> nn.Module:
    from transformers import ResNetConfig, ResNetForImageClassification

    shape = {"layer_type": "basic", "depths": [2, 2, 2, 2], "hidden_sizes": [64, 128, 256, 512]}
    return ResNetForImageClassification(ResNetConfig(num_labels=1000, **shape))


def _distilgpt2() -> nn.Module:
    from transformers import GPT2Config, GPT2LMHeadModel

    return GPT2LMHeadModel(GPT2Config(n_layer=6, resid_pdrop=0.0, embd_pdrop=0.0, attn_pdrop=0.0, use_cache=False))


def _classify(model: Any, images: Tensor) -> Tensor:
    return nn.functional.cross_entropy(model(images).logits, (images[:, 0, 0, 0].abs() * 100).long())


_sgd = partial(torch.optim.SGD, lr=1e-4, fused=True)
MODELS = {
    "transformer": Model(
        _transformer,
        lambda tokens: torch.randn(tokens, 256),
        lambda model, x: (model(x) - x).square().mean(),
        partial(torch.optim.AdamW, fused=True),
        (16, 64),
        (1, 4),
    ),
    "resnet18": Model(_resnet18, lambda side: torch.randn(3, side, side), _classify, _sgd, (6, 224), (4, 32)),
    "distilgpt2": Model(
        _distilgpt2,
        lambda tokens: torch.randint(50_257, (tokens,)),
        lambda model, x: model(x, labels=x).loss,
        _sgd,
        (4, 128),
        (1, 4),
    ),
}
MODELS["autocast"] = MODELS["transformer"]._replace(loss=torch.autocast("cpu")(MODELS["transformer"].loss))


def pad(model: nn.Module, backward_s: float) -> None:
    """Pad each layer in proportion to its parameters: backward to so long, and forward by half of that."""
    each_s = backward_s / sum(each.numel() for each in model.parameters())
    due = 0.0

    def begin(*_: object) -> None:
        nonlocal due
        due = time.perf_counter()

    def hold(seconds: float, _: object) -> None:
        """End the layer at its fixed time, whatever the rank has computed or sent meanwhile."""
        nonlocal due
        due += seconds
        time.sleep(max(0.0, due - time.perf_counter()))

    model.register_forward_hook(begin)
    for parameter in model.parameters():
        parameter.register_hook(partial(hold, each_s * parameter.numel()))
    seen: set[Tensor] = set()
    for layer in model.modules():
        own = {*layer.parameters(recurse=isinstance(layer, nn.MultiheadAttention))} - seen
        seen |= own
        if seconds := each_s / 2 * sum(each.numel() for each in own):
            layer.register_forward_hook(lambda *_, seconds=seconds: time.sleep(seconds))
