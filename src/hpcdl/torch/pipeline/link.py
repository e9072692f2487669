"""Messages between the stages of a pipeline: any structure of tensors, whose shapes may change every time."""

from __future__ import annotations

import io
import pickle
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor

from hpcdl.arrays.device import HOST

LENGTH_BYTES = 8
FIRST_BYTES = 1024
"""Of a transfer's first message. The header of a few tensors fits, which saves a message for its length."""


class Message(NamedTuple):
    """A value, and the tensors in it by which a gradient comes back."""

    value: Any
    differentiable: list[Tensor]


class Packed(NamedTuple):
    """A value that is ready to be sent: a pickle, and the tensors that were left out of it."""

    header: bytes
    tensors: list[Tensor]

    @property
    def differentiable(self) -> list[Tensor]:
        """The tensors whose gradients the receiver sends back, in its order."""
        return [each for each in self.tensors if each.requires_grad]


class _Packer(pickle.Pickler):
    def __init__(self, file: io.BytesIO) -> None:
        super().__init__(file)
        self.numbers: dict[Tensor, int] = {}

    def persistent_id(self, value: Any) -> int | None:
        if not isinstance(value, Tensor):
            return None
        return self.numbers.setdefault(value, len(self.numbers))


class _Unpacker(pickle.Unpickler):
    def __init__(self, body: bytes, tensors: list[Tensor]) -> None:
        super().__init__(io.BytesIO(body))
        self.tensors = tensors

    def persistent_load(self, number: int) -> Tensor:
        return self.tensors[number]


def pack(value: Any) -> Packed:
    """Separate a value from its tensors, which are not copied."""
    packer = _Packer(body := io.BytesIO())
    packer.dump(value)
    tensors = [*packer.numbers]
    kinds = [(each.shape, each.dtype, each.is_cpu, _strides(each), each.requires_grad) for each in tensors]
    return Packed(pickle.dumps((kinds, body.getvalue())), tensors)


def _strides(tensor: Tensor) -> tuple[int, ...] | None:
    return tensor.stride() if tensor.layout == torch.strided else None


def _as_tensors(data: bytearray) -> list[Tensor]:
    return [torch.frombuffer(data, dtype=torch.uint8)] if data else []


class _Restrided(torch.autograd.Function):
    """A copy with other strides, whose gradient goes back as it is."""

    @staticmethod
    def forward(context: Any, tensor: Tensor, strides: tuple[int, ...]) -> Tensor:
        copy = tensor.new_empty_strided(tensor.shape, strides)
        once = tuple(slice(None if n else 1) for n in strides)
        copy[once] = tensor[once]
        return copy

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient, None


class Link:
    """Blocking messages between the ranks of a process group. What was on a GPU arrives on `device`."""

    def __init__(self, group: dist.ProcessGroup, device: torch.device) -> None:
        self._group, self.device = group, device
        self.keeps_strides = False
        """Whether tensors arrive in the sender's memory layout, on which a kernel's rounding may depend."""

    def send(self, peer: int, packed: Packed) -> None:
        """Send to a peer that calls `receive`."""
        self._transfer(peer, packed, receive=False)

    def receive(self, peer: int, sending: Packed | None = None) -> Message:
        """Receive from a peer. If both are also `sending`, neither waits for the other to go first."""
        return self._transfer(peer, sending, receive=True)

    def _transfer(self, peer: int, packed: Packed | None, *, receive: bool) -> Message:
        header = self._swap_headers(peer, packed.header if packed else None, receive=receive)
        kinds, body = pickle.loads(header) if receive else ([], b"")
        arrived = [
            torch.empty(shape, dtype=dtype, device=HOST.name if on_host else self.device)
            for shape, dtype, on_host, *_ in kinds
        ]
        self._swap(peer, [each.detach().contiguous() for each in packed.tensors] if packed else [], arrived)
        if not receive:
            return Message(None, [])
        leaves = [each.requires_grad_() for each, kind in zip(arrived, kinds, strict=True) if kind[-1]]
        values = [self._usable(each, strides) for each, (*_, strides, _) in zip(arrived, kinds, strict=True)]
        return Message(_Unpacker(body, values).load(), leaves)

    def _swap_headers(self, peer: int, header: bytes | None, *, receive: bool) -> bytes:
        """Exchange a message of fixed size with each header's length and start, and then the rest of a long one."""
        framed = b"" if header is None else (len(header).to_bytes(LENGTH_BYTES, "little") + header).ljust(FIRST_BYTES)
        first = self._swap_bytes(peer, framed[:FIRST_BYTES], FIRST_BYTES if receive else 0)
        end = LENGTH_BYTES + int.from_bytes(first[:LENGTH_BYTES], "little")
        rest = self._swap_bytes(peer, framed[FIRST_BYTES:], max(0, end - FIRST_BYTES))
        return (first + rest)[LENGTH_BYTES:end]

    def _swap_bytes(self, peer: int, outgoing: bytes, count: int) -> bytes:
        incoming = bytearray(count)
        self._swap(peer, _as_tensors(bytearray(outgoing)), _as_tensors(incoming))
        return bytes(incoming)

    def _usable(self, arrived: Tensor, strides: tuple[int, ...]) -> Tensor:
        if self.keeps_strides and strides != arrived.stride():
            return _Restrided.apply(arrived, strides)  # type: ignore[no-any-return]
        # A layer may work in place, which autograd does not allow on a leaf.
        return arrived.clone() if arrived.requires_grad else arrived

    def _swap(self, peer: int, outgoing: Sequence[Tensor], incoming: Sequence[Tensor]) -> None:
        rank = dist.get_global_rank(self._group, peer)
        operations = [dist.P2POp(dist.irecv, each, rank, self._group) for each in incoming if each.numel()]
        operations += [dist.P2POp(dist.isend, each, rank, self._group) for each in outgoing if each.numel()]
        for work in dist.batch_isend_irecv(operations) if operations else ():
            work.wait()
