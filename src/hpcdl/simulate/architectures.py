"""Networks as tables of layers, worked out from their published architectures.

Work is counted in multiply-adds of convolutions, linear layers and attention; norms, activations and pools count as
none. Their parameters are counted.
"""

from __future__ import annotations

from collections.abc import Callable

from hpcdl.simulate.layers import Layer, Model


def convolution(name: str, channels: int, filters: int, kernel: int, output: int, bias: bool = True) -> Layer:
    """A square kernel; `output` is the width of the square it gives."""
    weights = channels * kernel**2 * filters
    return Layer(name, (weights, filters) if bias else (weights,), weights * output**2)


def linear(name: str, inputs: int, outputs: int, rows: int = 1) -> Layer:
    """With a bias; on so many rows of a sample."""
    return Layer(name, (inputs * outputs, outputs), inputs * outputs * rows)


def norm(name: str, channels: int) -> Layer:
    """Batch or layer norm: a scale and a shift."""
    return Layer(name, (channels, channels), 0)


def resnet50() -> Model:
    """With the stride in the 3 x 3 convolution, as in torchvision and in Goyal et al."""
    layers = [convolution("conv1", 3, 64, 7, 112, bias=False), norm("bn1", 64)]
    channels, before = 64, 56
    # Widths, blocks and output sizes: He et al., arXiv 1512.03385, table 1.
    for stage, (width, blocks, output) in enumerate([(64, 3, 56), (128, 4, 28), (256, 6, 14), (512, 3, 7)], 1):
        for block in range(blocks):
            name = f"layer{stage}.{block}"
            layers += [convolution(f"{name}.conv1", channels, width, 1, before, bias=False), norm(f"{name}.bn1", width)]
            layers += [convolution(f"{name}.conv2", width, width, 3, output, bias=False), norm(f"{name}.bn2", width)]
            layers += [
                convolution(f"{name}.conv3", width, 4 * width, 1, output, bias=False),
                norm(f"{name}.bn3", 4 * width),
            ]
            if block == 0:
                shortcut = convolution(f"{name}.downsample", channels, 4 * width, 1, output, bias=False)
                layers += [shortcut, norm(f"{name}.downsample.bn", 4 * width)]
            channels, before = 4 * width, output
    layers.append(linear("fc", 2048, 1000))
    return Model("resnet50", tuple(layers), "He et al., arXiv 1512.03385; torchvision's variant, 25,557,032 parameters")


def alexnet() -> Model:
    """One tower, as in torchvision; the two towers of 2012 had 62,378,344 parameters with all channels joined."""
    convolutions = [(3, 64, 11, 55), (64, 192, 5, 27), (192, 384, 3, 13), (384, 256, 3, 13), (256, 256, 3, 13)]
    layers = [convolution(f"conv{number}", *row) for number, row in enumerate(convolutions, 1)]
    layers += [linear("fc6", 256 * 6 * 6, 4096), linear("fc7", 4096, 4096), linear("fc8", 4096, 1000)]
    return Model("alexnet", tuple(layers), "Krizhevsky, arXiv 1404.5997; torchvision's variant, 61,100,840 parameters")


def vgg16() -> Model:
    """Configuration D."""
    layers, channels = [], 3
    for stage, (width, count, output) in enumerate(
        [(64, 2, 224), (128, 2, 112), (256, 3, 56), (512, 3, 28), (512, 3, 14)], 1
    ):
        for number in range(1, count + 1):
            layers.append(convolution(f"conv{stage}_{number}", channels, width, 3, output))
            channels = width
    layers += [linear("fc6", 512 * 7 * 7, 4096), linear("fc7", 4096, 4096), linear("fc8", 4096, 1000)]
    return Model("vgg16", tuple(layers), "Simonyan and Zisserman, arXiv 1409.1556, D: 138,357,544 parameters")


def gpt(name: str, blocks: int, width: int, context: int, source: str, vocabulary: int = 50257) -> Model:
    """A decoder-only transformer of GPT-2's form; a sample is a sequence of `context` tokens.

    The scores are read off the table of tokens, whose gradient is ready only when the backward pass has ended.
    """
    layers = [Layer("tokens", (vocabulary * width,), 0), Layer("places", (context * width,), 0)]
    for block in range(blocks):
        layers += [
            norm(f"{block}.norm1", width),
            linear(f"{block}.queries, keys, values", width, 3 * width, context),
            Layer(f"{block}.attention", (), 2 * context**2 * width),
            linear(f"{block}.projection", width, width, context),
            norm(f"{block}.norm2", width),
            linear(f"{block}.up", width, 4 * width, context),
            linear(f"{block}.down", 4 * width, width, context),
        ]
    layers += [norm("norm", width), Layer("scores", (), vocabulary * width * context)]
    return Model(name, tuple(layers), source)


def gpt2() -> Model:
    """GPT-2 small."""
    return gpt("gpt2", 12, 768, 1024, "Radford et al. 2019, the smallest: 124,439,808 parameters")


def transformer_1b() -> Model:
    """The shape of GPT-3 XL, with full attention."""
    source = "Brown et al., arXiv 2005.14165, table 2.1, GPT-3 XL (24 blocks, width 2048, 2048 tokens): 1.3 billion"
    return gpt("transformer-1b", 24, 2048, 2048, source)


MODELS: dict[str, Callable[[], Model]] = {
    "resnet50": resnet50,
    "alexnet": alexnet,
    "vgg16": vgg16,
    "gpt2": gpt2,
    "transformer-1b": transformer_1b,
}
