"""The interface of compression methods, which approximate the sum of the ranks' gradients with fewer bytes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor

from hpcdl.arrays.device import HOST
from hpcdl.compress.wire import Wire
from hpcdl.torch.versions import VERSION, version_of


class Piece(NamedTuple):
    """A parameter's gradient, or the shard of it that this rank handles."""

    key: str
    """The key of the piece's state: the parameter's name, and for a shard its range."""
    values: Tensor
    """float32 or float64, unscaled, to be replaced by the sum over the ranks; a view, which need not be contiguous."""
    is_matrix: bool
    """Whether the parameter has more than one dimension. Biases and batch-norm parameters do not."""


class Draw(NamedTuple):
    """The seeds of one tensor's random numbers."""

    shared: int  # the receiver knows it
    own: int  # only the sender does


class Encoding(Protocol):
    """A lossy code for tensors. It has no state, and the length of a payload follows from the shape alone.

    Error feedback requires that the error is no larger than the tensor.
    """

    def nbytes(self, shape: torch.Size) -> int:
        """Return the length of a payload."""

    def encode(self, x: Tensor, draw: Draw) -> Tensor:
        """Return the payload of a finite, contiguous tensor, as a uint8 vector on any device."""

    def add(self, payload: Tensor, total: Tensor, weight: float, draw: Draw) -> None:
        """Add `weight` times what a payload on the host stands for to a contiguous tensor on any device."""


class Memory:
    """The error-feedback residual of each piece: what was not sent, initially zeros."""

    def __init__(self) -> None:
        self.kept: dict[str, Tensor] = {}

    def of(self, piece: Piece) -> Tensor:
        """Return the piece's residual, in its shape."""
        if piece.key not in self.kept:
            self.kept[piece.key] = torch.zeros_like(piece.values, memory_format=torch.contiguous_format)
        elif self.kept[piece.key].device != piece.values.device:  # a loaded state is on the host
            self.kept[piece.key] = self.kept[piece.key].to(piece.values.device)
        return self.kept[piece.key]


class Method:
    """The base class of compression methods.

    A method's state differs between ranks. It is keyed by parameter, so that it survives when buckets are rebuilt.
    """

    name = ""
    needs_whole = False
    """Whether the method needs whole parameters, and so cannot work on the shards of a "by_node" exchange."""
    options: Mapping[str, Any] = {}
    """The options that were passed to `make`."""
    clip_norm: float | None = None
    """The limit on the norm of the global batch's gradient. Each rank first clips its contribution to this limit
    divided by the square root of the number of ranks."""
    keeps_momentum = False
    """Whether it can accumulate the momentum in place of SGD. It then has `momentum`, `nesterov` and `masking`."""
    clips_locally = False
    """Whether a run's `clip_norm` is applied by the method, to each rank's gradient, instead of to the sum."""
    rate_factor: float | None = None
    """A factor for the default learning rate, if the method's result may be on a different scale from the sum."""
    keeps_residuals = True
    """Whether compressed updates get error feedback."""

    def reduce(self, pieces: Sequence[Piece], wire: Wire) -> None:
        """Replace each piece by the sum over the ranks, the same bits on all of them (a collective call)."""
        raise NotImplementedError

    def update_encoding(self, density: float, dtype: torch.dtype | None) -> Encoding:
        """Return how a matrix of an update is sent at this density, with values of this dtype if one is given.

        Raise ValueError if the method has no such encoding. One that needs neither argument may define `encoding()`.
        """
        raise ValueError(
            f"{type(self).__name__} can only sum gradients over all ranks: to compress updates, give it a method "
            "encoding() that returns an hpcdl.compress.encodings.Encoding"
        )

    def begin_epoch(self, epoch: int) -> None:
        """Notify the method of the start of an epoch, counted from 0."""

    def memories(self) -> Iterator[tuple[str, Memory]]:
        """Return its `Memory` objects, by name."""
        return iter(())

    def residuals(self) -> Iterator[Tensor]:
        """Return the error-feedback residuals."""
        return iter(())

    def state_dict(self) -> dict[str, Any]:
        """Return this rank's state, for a checkpoint."""
        return {"version": VERSION, **{name: dict(memory.kept) for name, memory in self.memories()}}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a `state_dict()`. Raise ValueError if it has a newer format."""
        version_of(state, f"the state of {self.name or 'the compression method'}")
        for name, memory in self.memories():
            # Kept on the host until its first use, which uploads it on the stream that reduces.
            memory.kept = {key: value.to(HOST.name, copy=True) for key, value in state[name].items()}
