"""Write a safetensors file one tensor at a time.

The safetensors library needs all tensors in host memory at once, and a copy of each that is tied or not contiguous.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path

import torch
from torch import Tensor

from hpcdl.arrays.device import HOST
from hpcdl.arrays.torch import dtype_name
from hpcdl.torch.objects import as_bytes
from hpcdl.train.data.fingerprint import row_chunks

DTYPES = {
    "bool": "BOOL",
    "uint8": "U8",
    "int8": "I8",
    "uint16": "U16",
    "int16": "I16",
    "uint32": "U32",
    "int32": "I32",
    "uint64": "U64",
    "int64": "I64",
    "float8_e4m3fn": "F8_E4M3",
    "float8_e5m2": "F8_E5M2",
    "float16": "F16",
    "bfloat16": "BF16",
    "float32": "F32",
    "float64": "F64",
    "complex64": "C64",
}
CHUNK_BYTES = 16 << 20
"""The most that is copied at once from a tensor that is on a GPU or not contiguous."""


def check_storable(state: Mapping[str, object]) -> None:
    """Raise TypeError if a state dict has an entry that the format cannot hold."""
    for name, value in state.items():
        if not isinstance(value, Tensor):
            actual = f"a {type(value).__name__}"
        elif value.layout != torch.strided or dtype_name(value.dtype) not in DTYPES:
            actual = f"a tensor of {value.dtype if value.layout == torch.strided else value.layout}"
        else:
            continue
        raise TypeError(
            f"{name} of the model's state dict is {actual}, which safetensors cannot hold: make it a dense tensor, or "
            "give the model a method save_pretrained(directory)"
        )


def write_safetensors(path: Path, shapes: Mapping[str, Tensor], tensors: Iterable[tuple[str, Tensor]]) -> None:
    """Write named tensors, which may come in any order. `shapes` has their shapes and dtypes, on any device."""
    check_storable(shapes)
    header: dict[str, object] = {"__metadata__": {"format": "pt"}}
    starts, end = {}, 0
    for name in sorted(shapes, key=lambda name: -shapes[name].element_size()):  # so that each is aligned
        tensor_meta = shapes[name]
        starts[name], end = end, end + tensor_meta.numel() * tensor_meta.element_size()
        header[name] = {
            "dtype": DTYPES[dtype_name(tensor_meta.dtype)],
            "shape": [*tensor_meta.shape],
            "data_offsets": [starts[name], end],
        }
    text = json.dumps(header, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    with open(path, "wb") as file:
        file.write(len(text).to_bytes(8, "little") + text)
        for name, tensor in tensors:
            if name not in starts or (tensor.shape, tensor.dtype) != (shapes[name].shape, shapes[name].dtype):
                raise ValueError(f"{name}, {tensor.dtype} {tuple(tensor.shape)}, is not among the tensors to write")
            file.seek(8 + len(text) + starts.pop(name))
            for chunk in row_chunks(tensor.detach(), CHUNK_BYTES):
                file.write(_little_endian_bytes(chunk).numpy().data)
    if starts:
        raise ValueError(f"no values were given for {', '.join(starts)}")


def _little_endian_bytes(chunk: Tensor) -> Tensor:
    data = as_bytes(chunk.to(HOST.name))
    width = chunk.element_size() // (2 if chunk.is_complex() else 1)
    return data if sys.byteorder == "little" else data.view(-1, width).flip(1).flatten()
