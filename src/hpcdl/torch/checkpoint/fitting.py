"""Whether a saved state fits a model, an optimizer, a scheduler or a scaler, and where its tensors go."""

from __future__ import annotations

import copy
from collections import deque
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from hpcdl.torch.checkpoint.dtensors import is_spread, spread
from hpcdl.torch.checkpoint.files import CheckpointError
from hpcdl.torch.checkpoint.kinds import core, kinds, mismatch
from hpcdl.torch.checkpoint.lazy import SavedTensor, allocated, read_into
from hpcdl.torch.checkpoint.shards import is_sharded
from hpcdl.torch.optimizer_state import parameters_of


def fitted(path: Path, saved: dict[str, Any], parts: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Tensor]]:
    """Return the states as these parts take them, and by name the tensors that torch.distributed.checkpoint must fill.

    Raise CheckpointError if a state is of something else. Nothing is changed.
    """
    own = parts["model"].state_dict()
    is_stage = is_sharded(parts["model"]) and any(name not in own for name, _ in parts["model"].named_parameters())
    states = {**saved, "model": copy.copy(saved["model"] if is_stage else _named_as(own, saved["model"]))}
    model = states["model"]
    shards = dict[str, Tensor]()
    for name in [*own, *(name for name in model if name not in own and not is_stage)]:
        if name not in model:
            raise CheckpointError(f"{path} has no {name}, which the model has: it is of another model")
        if name not in own:
            raise CheckpointError(f"{path} has {name}, which the model lacks: it is of another model")
        if (theirs := _describe(model[name])) != (ours := _describe(own[name])):
            raise CheckpointError(f"{path}: {name} is {theirs}, in the model it is {ours}")
    for theirs, name in zip(saved["model"], list(model), strict=True):
        if name in own:
            model[name] = _placed(f"model.{theirs}", model[name], own[name], shards)
    for name, mine in kinds(parts).items():
        if name not in saved:
            raise CheckpointError(f"{path} has no {name}: it was saved without one")
        if name in saved["kinds"] and (differ := mismatch(saved["kinds"][name], mine)):
            raise CheckpointError(f"{path}: its {name} is of {differ[0]}, this one of {differ[1]}")
        if (parameters := parameters_of(parts[name])) and "state" in states[name]:
            entries = {**states[name]["state"]}
            states[name] = {**states[name], "state": entries}
            for number, like in enumerate(parameters):
                if number in entries:
                    entries[number] = _placed(f"{name}.state.{number}", entries[number], like, shards)
    return states, shards


def with_destinations(state: Any, part: Any) -> Any:
    """Return the state with a real tensor for each saved one, to be filled later: the part's own where it has one."""
    if isinstance(part, nn.Module):
        own = part.state_dict()
        state = copy.copy(state)
        for name, saved in state.items():
            state[name] = _destination(saved, own[name], own[name])
    elif (parameters := parameters_of(part)) and "state" in state:
        state = {**state, "state": {**state["state"]}}
        for number, parameter in enumerate(parameters):
            if isinstance(entry := state["state"].get(number), dict):
                own = getattr(part, "state", {}).get(parameter, {})
                state["state"][number] = {key: _destination(entry[key], parameter, own.get(key)) for key in entry}
    return allocated(state)


def _destination(saved: Any, like: Any, own: Any) -> Any:
    """Have a saved tensor read into `own` if that fits, else into a tensor with the device and layout of `like`."""
    if not isinstance(saved, SavedTensor) or not _can_hold(like, saved):
        return saved
    if not _can_hold(own, saved) or own.dtype != saved.dtype:
        own = torch.empty_like(like, dtype=saved.dtype)
    read_into(saved, own)
    return own


def _can_hold(tensor: Any, saved: SavedTensor) -> bool:
    ordinary = type(tensor) in (Tensor, nn.Parameter) or is_spread(tensor)
    return ordinary and tensor.layout == torch.strided and not tensor.is_meta and tensor.shape == saved.shape


def _placed(name: str, value: Any, like: Tensor, shards: dict[str, Tensor]) -> Any:
    """The saved tensors in a value as one like this has them: spread over ranks, or whole."""
    if type(value) is dict:
        return {key: _placed(f"{name}.{key}", each, like, shards) for key, each in value.items()}
    if type(value) in (list, tuple):
        return type(value)(_placed(f"{name}[{number}]", each, like, shards) for number, each in enumerate(value))
    if not isinstance(value, Tensor):
        return value
    alike = value.shape == like.shape
    if not value.is_meta:
        return spread(value, like) if alike and is_spread(like) else value
    new = torch.empty_like(like) if alike else like.new_empty(value.shape)
    shards[name] = new.to(value.dtype)
    return shards[name]


def _named_as(own: dict[str, Any], saved: dict[str, Any]) -> dict[str, Any]:
    """The saved state of a model with the names that it has here."""
    if saved.keys() == own.keys():
        return saved
    # Several names have one core where a real submodule is called "module"; wrappers do not change their order.
    names: dict[str, deque[str]] = {}
    for name in own:
        names.setdefault(core(name), deque()).append(name)
    if len(saved) != len(own):  # it is refused anyway: keep the names that match for the message
        return {name if name in own else names.get(core(name), [name])[0]: value for name, value in saved.items()}
    renamed = {}
    for name, value in saved.items():
        matches = names.get(core(name))
        renamed[matches.popleft() if matches else name] = value
    return renamed


def _describe(value: Any) -> str:
    if isinstance(value, Tensor | SavedTensor):
        return f"{str(value.dtype).removeprefix('torch.')} {tuple(value.shape)}"
    return type(value).__name__
