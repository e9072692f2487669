"""What a checkpoint keeps of a model, an optimizer, a scheduler or a scaler, and how ranks compare it."""

from __future__ import annotations

import copy
import dataclasses
import hashlib
import math
import zlib
from argparse import Namespace
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterator
from datetime import date
from enum import Enum
from pathlib import PurePath
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
import torch
from torch import Tensor

from hpcdl.arrays.device import HOST
from hpcdl.arrays.torch import lent
from hpcdl.torch.checkpoint.files import CheckpointError
from hpcdl.torch.checkpoint.lazy import Shard
from hpcdl.torch.objects import as_bytes, check_consistent

if TYPE_CHECKING:
    from mpi4py import MPI

PLAIN_TYPES = {type(None), bool, int, float, complex, str, bytes, torch.Size, torch.dtype, torch.device}


class Stateful(Protocol):
    """An object with a state, such as an optimizer, a scheduler or a scaler."""

    def state_dict(self) -> dict[str, Any]: ...

    def load_state_dict(self, state_dict: dict[str, Any]) -> Any: ...


def plain(value: Any, name: str, stand_in: Callable[[str, Tensor], Any] | None = None) -> Any:
    """Convert a value to the nearest types that torch loads without running code, or raise CheckpointError.

    It is lenient, since a job that is being stopped cannot save again. A DTensor is replaced by `stand_in(name,
    tensor)`, and is refused without that function.
    """
    if isinstance(value, Shard):
        return value
    if isinstance(value, np.generic):
        value = value.item()
    if isinstance(value, Enum):
        value = value.value
    if isinstance(value, np.ndarray):
        try:
            return torch.tensor(value, device=HOST.name)
        except TypeError, ValueError:  # an array of strings, say
            value = value.tolist()
    if isinstance(value, Namespace) or (dataclasses.is_dataclass(value) and not isinstance(value, type)):
        value = vars(value)
    if isinstance(value, Tensor) and hasattr(value, "to_local"):
        if stand_in is None:
            raise CheckpointError(f"{name} is a DTensor, which cannot be saved here: give this rank's part as a Shard")
        return stand_in(name, value)
    if isinstance(value, Tensor) or type(value) in PLAIN_TYPES or _is_flat_sequence(value):
        return value
    if isinstance(value, dict):
        # The state of a module has more than its entries, which a copy takes along.
        converted = copy.copy(value) if type(value) in (OrderedDict, Counter) else {}
        for key, item in value.items():
            converted[plain(key, f"a key of {name}")] = plain(item, f"{name}.{key}", stand_in)
        return converted
    if isinstance(value, list | tuple | deque | set | frozenset):
        items = [plain(item, f"{name}[{number}]", stand_in) for number, item in enumerate(value)]
        if isinstance(value, tuple):
            return tuple(items)
        return set(items) if isinstance(value, set | frozenset) else items
    if isinstance(value, PurePath | date):
        return str(value)
    for kind in (int, float, str):
        if isinstance(value, kind):
            return kind(value)
    raise CheckpointError(
        f"{name} is a {type(value).__name__}: a checkpoint holds tensors, numbers, strings, and lists, tuples, sets "
        "and dicts of them"
    )


def _is_flat_sequence(value: Any) -> bool:
    """Return whether it is a list or tuple of scalars, such as a sampler's indices, which needs no recursion."""
    return type(value) in (list, tuple) and {*map(type, value)} <= PLAIN_TYPES


def digest(state: Any, *, is_quick: bool = False) -> bytes:
    """Return a hash of a state's names and bits. Many processors have instructions for SHA-256.

    `is_quick` halves the time by taking the CRC-32 of each floating-point tensor. Other data may end in its own CRC-32,
    as gzip's does, and all such data of one length has the same.
    """
    sha256 = hashlib.sha256()
    for name, leaf in _leaves(state):
        if _has_data(leaf):
            bits = lent(as_bytes(_dense(leaf)).cpu()).data
            sha256.update(f"{name} {leaf.dtype} {tuple(leaf.shape)}".encode())
            sha256.update(zlib.crc32(bits).to_bytes(4, "little") if is_quick and leaf.is_floating_point() else bits)
        else:
            sha256.update(f"{name} {leaf!r}".encode())
    return sha256.digest()


def contents(state: Any) -> set[bytes]:
    """Return a digest of each non-trivial value in a state: all but None, zeros, infinities and empty ones."""
    return {digest({name: leaf}) for name, leaf in _leaves(state) if not _is_blank(leaf)}


def _is_blank(value: Any) -> bool:
    if isinstance(value, Tensor):
        return _has_data(value) and not as_bytes(_dense(value)).any()
    return not value or value in (math.inf, -math.inf)


def describe_difference(state: Any, comm: MPI.Comm | None) -> str:
    """Describe the first difference in a state that is known to differ between the ranks (a collective call)."""
    tensors = {name: _dense(leaf) for name, leaf in _leaves(state) if _has_data(leaf)}
    return check_consistent(tensors, comm) or "its values are not the same on all ranks"


def _leaves(value: Any, *names: Any) -> Iterator[tuple[str, Any]]:
    """Yield each value that is not a container, or is a flat sequence, with its dotted path."""
    if isinstance(value, dict) or (type(value) in (list, tuple) and not _is_flat_sequence(value)):
        for name, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _leaves(item, *names, name)
    else:
        yield ".".join(map(str, names)), value


def _has_data(value: Any) -> bool:
    return isinstance(value, Tensor) and not (value.is_quantized or value.is_meta)


def _dense(tensor: Tensor) -> Tensor:
    """Return the tensor as `check_consistent` accepts it: neither sparse nor expanded."""
    if tensor.layout != torch.strided:
        return tensor.to_dense()
    return tensor.contiguous() if 0 in tensor.stride() else tensor
