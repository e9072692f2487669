"""Reading the index of torch.distributed.checkpoint without running its code.

The index is a pickle, which torch loads unrestricted. Here it is read into inert records, and torch gets a new index
that is built from their numbers and names.
"""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

import torch
from torch.distributed.checkpoint import filesystem, metadata

from hpcdl.torch.checkpoint.files import CheckpointError
from hpcdl.torch.private import storage_info

INDEX = ".metadata"
_RECORDS = ("torch.distributed.checkpoint.metadata", "torch.distributed.checkpoint.filesystem")
_UNUSED = {
    ("torch.serialization", "_get_layout"),
    ("pathlib", "PosixPath"),
    ("pathlib._local", "PosixPath"),
    ("builtins", "getattr"),  # early releases of Python 3.11 pickle an enum's member by its name
}


class _Record:
    """Stands for any object of the index, and keeps its pickled state."""

    state: Any

    def __init__(self, *arguments: Any) -> None:
        pass

    def __setstate__(self, state: Any) -> None:
        self.state = state


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        """Return an inert record for the index's classes, allow torch's sizes and dtypes, and refuse all else."""
        if module in _RECORDS or (module, name) in _UNUSED:
            return type("Record", (_Record,), {})  # a class of its own, since a pickle can set attributes on it
        if module == "torch" and (name == "Size" or isinstance(vars(torch).get(name), torch.dtype)):
            return vars(torch)[name]
        raise pickle.UnpicklingError(f"it refers to {module}.{name}, and a checkpoint must not run code")


class Reader(filesystem.FileSystemReader):
    """Reads the tensors in a folder. Constructing it reads the index, and raises CheckpointError if that is not one."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        try:
            with open(_existing_file(folder, INDEX), "rb") as file:
                self._index = _rebuild_index(_Unpickler(file).load().state, folder)
        except Exception as error:
            raise CheckpointError(f"{folder / INDEX} is not an index of sharded tensors: {error}") from error

    def read_metadata(self, *args: Any, **kwargs: Any) -> metadata.Metadata:
        """Return the index."""
        return self._index


def _rebuild_index(index: dict[str, Any], folder: Path) -> metadata.Metadata:
    """Build torch's index from the records, with tensors only: torch would unpickle any other entry unrestricted."""
    tensors: dict[str, Any] = {
        name: _tensor_metadata(record.state) for name, record in index["state_dict_metadata"].items()
    }
    locations = {}
    for key, location in index["storage_data"].items():
        name, offset, length = (location.state[field] for field in ("relative_path", "offset", "length"))
        storage_key = metadata.MetadataIndex(str(key.state["fqn"]), key.state.get("offset"))
        locations[storage_key] = storage_info(name, int(offset), int(length))
    for name in {location.relative_path for location in locations.values()}:
        _existing_file(folder, name)
    return metadata.Metadata(tensors, storage_data=locations)


def _tensor_metadata(entry: dict[str, Any]) -> metadata.TensorStorageMetadata:
    boxes = [(torch.Size(chunk.state["offsets"]), torch.Size(chunk.state["sizes"])) for chunk in entry["chunks"]]
    properties = metadata.TensorProperties(entry["properties"].state[0])
    chunks = [metadata.ChunkStorageMetadata(*box) for box in boxes]
    return metadata.TensorStorageMetadata(properties, torch.Size(entry["size"]), chunks)


def _existing_file(folder: Path, name: str) -> Path:
    """Return the path of a file directly in the folder. Raise ValueError if there is none with this name."""
    if "/" in name or not (folder / name).is_file():
        raise ValueError(f"the folder has no file {name!r}")
    return folder / name
