"""A step of data-parallel training on paper: gradients fused into buckets, reduced while the backward pass goes on.

A GPU alone does forward and backward in batch / speed seconds, a third of it forward; the backward pass goes through
the layers from the last to the first, each taking its share of the work. A bucket's all-reduce begins when its last
gradient is there and the all-reduce before it has ended. Reducing and computing do not slow each other, and the
optimiser's own time is left out. So the prediction is a bound from below, on these links.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from itertools import accumulate
from typing import NamedTuple

from hpcdl.collectives import Link, Topology, predicted
from hpcdl.simulate.layers import Model
from hpcdl.tuning.model import Shape, candidates

MIB = 1 << 20
ALIGNED_BYTES = 64
"""As hpcdl.torch.ddp.buckets has it, which cannot be imported without torch; a test compares the two."""


class Fusion(NamedTuple):
    """How gradients are fused: the bytes of a number, of a bucket at most, and of the first one at most."""

    itemsize: int = 4
    cap_bytes: int = 25 * MIB
    first_bytes: int = MIB


DEFAULT_FUSION = Fusion()


class Reduction(NamedTuple):
    """One bucket: its bytes, when its last gradient was there, when its all-reduce began and ended. In seconds."""

    nbytes: int
    ready: float
    started: float
    ended: float


class Step(NamedTuple):
    """What a step takes, in seconds: of one GPU alone, and of one among many with its all-reduces."""

    compute: float
    step: float
    reductions: tuple[Reduction, ...]

    @property
    def efficiency(self) -> float:
        """Of one GPU's throughput, the share that each of many has."""
        return self.compute / self.step

    @property
    def communication(self) -> float:
        """Seconds of all all-reduces."""
        return sum(reduction.ended - reduction.started for reduction in self.reductions)


def fuse(elements: Sequence[int], fusion: Fusion) -> list[list[int]]:
    """Which parameters share a bucket, by their numbers, in the order in which the buckets are reduced.

    They are filled from the last parameter to the first, as `hpcdl.torch.ddp.buckets.group` fills them.
    """
    filled: list[list[int]] = []
    members: list[int] = []
    length = 0
    for number in reversed(range(len(elements))):
        nbytes = padded(elements[number], fusion.itemsize)
        if members and length + nbytes > (fusion.cap_bytes if filled else fusion.first_bytes):
            filled.append(members)
            members, length = [], 0
        members.append(number)
        length += nbytes
    return [*filled, members] if members else filled


def padded(elements: int, itemsize: int) -> int:
    """The bytes that a gradient takes in a bucket, with the gap behind it."""
    return -(-elements * itemsize // ALIGNED_BYTES) * ALIGNED_BYTES


def train_step(
    model: Model, batch: int, speed: float, allreduce: Callable[[int], float], fusion: Fusion = DEFAULT_FUSION
) -> Step:
    """A step with `batch` samples on each GPU of `speed` samples a second, where allreduce(nbytes) takes seconds."""
    compute_s, work = batch / speed, model.work
    # Backward takes twice as long as forward: the gradients of the inputs, and of the weights.
    seconds = [compute_s * 2 / 3 * layer.work / work for layer in model.layers]
    ends = [compute_s / 3 + after for after in accumulate(reversed(seconds))][::-1]
    elements = [(count, end) for layer, end in zip(model.layers, ends, strict=True) for count in layer.parameters]
    reductions, free = [], 0.0
    for members in fuse([count for count, _ in elements], fusion):
        nbytes = sum(padded(elements[number][0], fusion.itemsize) for number in members)
        ready = max(elements[number][1] for number in members)
        started = max(ready, free)
        free = started + allreduce(nbytes)
        reductions.append(Reduction(nbytes, ready, started, free))
    # The rounding of the sum is not to look like communication.
    return Step(compute_s, free if free > compute_s * (1 + 1e-12) else compute_s, tuple(reductions))


def on_nodes(devices: int, node: int) -> tuple[int, ...]:
    """Return the sizes of nodes of `node` devices that are filled one after the other."""
    full, rest = divmod(devices, node)
    return (node,) * full + (rest,) * bool(rest)


def quickest(
    nbytes: int, sizes: tuple[int, ...], intra_node: Link, inter_node: Link, topology: Topology | None = None
) -> tuple[float, str]:
    """Return the seconds and the name of the quickest all-reduce of device arrays on nodes of these sizes."""
    # Not direct, as in `auto`: the model ignores the congestion when all ranks talk to all at once.
    names = [
        name
        for name in candidates("allreduce", Shape(sizes, False), "device")
        if not name.endswith(("direct", "stream"))
    ]
    times = [(predicted(name, nbytes, sizes, intra_node, inter_node, topology), name) for name in names]
    return min(times, key=lambda each: each[0])
