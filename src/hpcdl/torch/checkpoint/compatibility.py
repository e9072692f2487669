"""Whether a saved state fits a part (a model, an optimizer, a scheduler or a scaler), and where its tensors go.

A `SavedTensor` is still on the disk; `read_into` gives it a destination, which is filled later. A meta tensor in a
saved state stands for a DTensor that torch.distributed.checkpoint has saved.
"""

from __future__ import annotations

import copy
from collections import deque
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from hpcdl.arrays.torch import is_dtensor
from hpcdl.torch.checkpoint.dtensors import distributed_like
from hpcdl.torch.checkpoint.files import CheckpointError
from hpcdl.torch.checkpoint.kinds import core, describe_mismatch, describe_parts
from hpcdl.torch.checkpoint.lazy import SavedTensor, allocated, read_into
from hpcdl.torch.checkpoint.shards import is_sharded
from hpcdl.torch.optimizer_state import parameters_of


def matched_states(
    path: Path, saved: dict[str, Any], parts: dict[str, Any]
) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return the saved states with the parts' names and sharding, and the DTensors for torch to fill, by name.

    Raise CheckpointError if a state does not fit its part. Nothing is changed.
    """
    model_state = parts["model"].state_dict()
    model = parts["model"]
    # A pipeline stage has only some of the saved tensors.
    is_stage = is_sharded(model) and any(name not in model_state for name, _ in model.named_parameters())
    states = {**saved, "model": copy.copy(saved["model"] if is_stage else _renamed_like(model_state, saved["model"]))}
    saved_model = states["model"]
    dtensors = dict[str, Tensor]()
    for name in [*model_state, *(name for name in saved_model if name not in model_state and not is_stage)]:
        if name not in saved_model:
            raise CheckpointError(f"{path} has no {name}, which the model has: it is of another model")
        if name not in model_state:
            raise CheckpointError(f"{path} has {name}, which the model lacks: it is of another model")
        if (saved_text := _describe(saved_model[name])) != (model_text := _describe(model_state[name])):
            raise CheckpointError(f"{path}: {name} is {saved_text}, in the model it is {model_text}")
    for saved_name, name in zip(saved["model"], list(saved_model), strict=True):
        if name in model_state:
            saved_model[name] = _distributed_state(
                f"model.{saved_name}", saved_model[name], model_state[name], dtensors
            )
    for name, kind in describe_parts(parts).items():
        if name not in saved:
            raise CheckpointError(f"{path} has no {name}: it was saved without one")
        if name in saved["kinds"] and (difference := describe_mismatch(saved["kinds"][name], kind)):
            raise CheckpointError(f"{path}: its {name} is of {difference[0]}, this one of {difference[1]}")
        if (parameters := parameters_of(parts[name])) and "state" in states[name]:
            entries = {**states[name]["state"]}
            states[name] = {**states[name], "state": entries}
            for number, parameter in enumerate(parameters):
                if number in entries:
                    entries[number] = _distributed_state(f"{name}.state.{number}", entries[number], parameter, dtensors)
    return states, dtensors


def with_destinations(state: Any, part: Any) -> Any:
    """Return the state with a destination for each `SavedTensor`: the part's existing tensor where that fits."""
    if isinstance(part, nn.Module):
        current = part.state_dict()
        state = copy.copy(state)
        for name, saved in state.items():
            state[name] = _destination(saved, current[name], current[name])
    elif (parameters := parameters_of(part)) and "state" in state:
        state = {**state, "state": {**state["state"]}}
        for number, parameter in enumerate(parameters):
            if isinstance(entry := state["state"].get(number), dict):
                current = getattr(part, "state", {}).get(parameter, {})
                state["state"][number] = {key: _destination(entry[key], parameter, current.get(key)) for key in entry}
    return allocated(state)


def _destination(saved: Any, like: Any, current: Any) -> Any:
    """Return the tensor that `saved` will be read into: `current` if that fits, else a new one like `like`."""
    if not isinstance(saved, SavedTensor) or not _can_hold(like, saved):
        return saved
    if not _can_hold(current, saved) or current.dtype != saved.dtype:
        current = torch.empty_like(like, dtype=saved.dtype)
    read_into(saved, current)
    return current


def _can_hold(tensor: Any, saved: SavedTensor) -> bool:
    """Return whether the saved tensor can be read directly into this one: an ordinary dense tensor of its shape."""
    ordinary = type(tensor) in (Tensor, nn.Parameter) or is_dtensor(tensor)
    return ordinary and tensor.layout == torch.strided and not tensor.is_meta and tensor.shape == saved.shape


def _distributed_state(name: str, value: Any, like: Tensor, dtensors: dict[str, Tensor]) -> Any:
    """Return a saved value with its tensors sharded as `like` is, if that is a DTensor of their shape.

    Each meta tensor becomes an empty tensor, which is also added to `dtensors` under its name.
    """
    if type(value) is dict:
        return {key: _distributed_state(f"{name}.{key}", item, like, dtensors) for key, item in value.items()}
    if type(value) in (list, tuple):
        return type(value)(
            _distributed_state(f"{name}[{number}]", item, like, dtensors) for number, item in enumerate(value)
        )
    if not isinstance(value, Tensor):
        return value
    has_same_shape = value.shape == like.shape
    if not value.is_meta:
        return distributed_like(value, like) if has_same_shape and is_dtensor(like) else value
    new = torch.empty_like(like) if has_same_shape else like.new_empty(value.shape)
    dtensors[name] = new.to(value.dtype)
    return dtensors[name]


def _renamed_like(model_state: dict[str, Any], saved: dict[str, Any]) -> dict[str, Any]:
    """Return a saved model state with the keys of `model_state`, which may differ in wrappers such as "module."."""
    if saved.keys() == model_state.keys():
        return saved
    # Several names have one core where a real submodule is called "module"; wrappers do not change their order.
    names_by_core: dict[str, deque[str]] = {}
    for name in model_state:
        names_by_core.setdefault(core(name), deque()).append(name)
    if len(saved) != len(model_state):  # it is refused anyway: keep the names that match for the message
        return {
            name if name in model_state else names_by_core.get(core(name), [name])[0]: value
            for name, value in saved.items()
        }
    renamed = {}
    for name, value in saved.items():
        matches = names_by_core.get(core(name))
        renamed[matches.popleft() if matches else name] = value
    return renamed


def _describe(value: Any) -> str:
    """Return a tensor's dtype and shape, or another value's type, for comparison and for messages."""
    if isinstance(value, Tensor | SavedTensor):
        return f"{str(value.dtype).removeprefix('torch.')} {tuple(value.shape)}"
    return type(value).__name__
