"""Conversion between a sharded optimiser's state and the state dict of torch's unsharded optimiser.

An entry is a parameter with its place in a flat buffer. A rank keeps state only for its pieces: the parts of parameters
that lie in its shard. An element-wise optimiser's pieces are flat slices; any other gets whole tensors.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.checkpoint.lazy import SavedTensor, Shard, mapped, read_into
from hpcdl.torch.nested import downloaded, uploaded
from hpcdl.torch.objects import allgather_object
from hpcdl.torch.optimizer_state import MASTER_WEIGHTS, load_state, numbers_in, parameters_of
from hpcdl.torch.sharded import wrapped
from hpcdl.torch.sharded.agreement import checksum_of_state
from hpcdl.torch.sharded.block import Entry
from hpcdl.torch.sharded.drop_in.heap import release_freed_memory
from hpcdl.torch.sharded.layout import shifted
from hpcdl.torch.sharded.parameters import Parameters
from hpcdl.torch.sharded.update import Piece, Shards, refresh_master


class FlatSlice(NamedTuple):
    """Consecutive elements of a tensor with a parameter's shape, in the order of the parameter's memory."""

    values: Tensor
    start: int


@dataclass
class Uncut:
    """A value that the program has added to an element-wise optimiser's state. Each piece holds all of it."""

    value: Any


class State:
    """Saves and loads the state of the pieces. Master weights are one more entry beside "state" and "param_groups"."""

    def __init__(self, parameters: Parameters, shards: Shards) -> None:
        self._parameters = parameters
        self._shards = shards
        self._optimizer = shards.optimizer
        self._pending_copies: list[tuple[Tensor, Tensor]] = []

    # ---- saving --------------------------------------------------------------------------------------------------

    def full_state_dict(self) -> dict[str, Any]:
        """Return a copy of the full state on every rank (a collective call)."""
        local = self._local_state_dict()
        entries = self._entries()
        if self._shards.is_replicated:
            return copy.deepcopy(local)
        self._check_extras(local)
        return local | {
            name: self._gathered(local[name], entries) for name in ("state", MASTER_WEIGHTS) if name in local
        }

    def sharded_state_dict(self) -> dict[str, Any]:
        """Return this rank's part of the state, for a checkpoint (a collective call)."""
        local = self._local_state_dict()
        self._check_extras(local)
        for by_index in (local[name] for name in ("state", MASTER_WEIGHTS) if name in local):
            entries = self._entries()
            for index, entry in enumerate(entries):
                if self._shards.elementwise and _is_split_and_not_c_order(entry):
                    # A checkpoint's shards must be in C order, so the first owner saves the full tensor.
                    full = self._gathered({index: by_index.pop(index)} if index in by_index else {}, entries)
                    if any(piece.span.start == entry.span.start for piece in self._shards.pieces[entry]):
                        by_index.update(full)
                elif index in by_index:
                    by_index[index] = mapped(by_index[index], lambda value, entry=entry: _as_shard(value, entry))  # type: ignore[misc]
        return local

    def _check_extras(self, local: dict[str, Any]) -> None:
        """Raise MismatchError if a custom `state_dict` has added keys whose values differ between the ranks."""
        if self._shards.elementwise or self._shards.is_replicated:
            return
        extras = {
            key: checksum_of_state(local[key]) for key in local.keys() - {"state", "param_groups", MASTER_WEIGHTS}
        }
        first, *others = self._parameters.channel.wire.allgather(extras)
        for other in others:
            for key in sorted(first | other):
                if first.get(key) != other.get(key):
                    name = type(self._optimizer).__name__
                    problem = f"{key!r} of {name}.state_dict() depends on the tensors that a rank has"
                    raise in_step(MismatchError(f"{problem}: pass independent=False"))

    def _local_state_dict(self) -> dict[str, Any]:
        """Return this rank's state, indexed as in an unsharded state dict, with a `FlatSlice` for each split tensor."""
        self.finish_loading()
        optimizer = self._optimizer
        entries = self._entries()
        with wrapped.restricted(optimizer, self._state_keys_by_group()):
            local = optimizer.state_dict()
        local_states = (local["state"].get(index) for group in local["param_groups"] for index in group["params"])
        states = {key: value for key, value in local["state"].items() if not isinstance(key, int)}
        masters: dict[int, Any] = {}
        for index, entry in enumerate(entries):
            pieces = self._shards.pieces.get(entry, [])
            piece_states = [next(local_states) for _ in self._state_keys(entry)]
            is_split = self._shards.elementwise and bool(pieces)
            if piece_states and piece_states[0] is not None:
                states[index] = _joined_states(piece_states, pieces) if is_split else piece_states[0]
            if pieces and pieces[0].has_master:
                with torch.no_grad():
                    for piece in pieces:
                        refresh_master(piece)
                tensors = [piece.tensor.detach() for piece in pieces]
                masters[index] = (
                    FlatSlice(_joined_view(tensors), _start_in_parameter(pieces[0])) if is_split else tensors[0]
                )
        release_freed_memory()
        indices = iter(range(len(entries)))
        groups = [
            {**saved, "params": [next(indices) for _ in group["params"]]}
            for saved, group in zip(local["param_groups"], optimizer.param_groups, strict=True)
        ]
        state_dict = local | {"state": states, "param_groups": groups}
        return state_dict | {MASTER_WEIGHTS: masters} if self._shards.has_masters else state_dict

    def gather(self, entry: Entry) -> Any:
        """Return a copy of one parameter's full state on every rank (a collective call)."""
        pieces = self._shards.pieces[entry]
        local = {}
        if states := [self._optimizer.state[piece.tensor] for piece in pieces if piece.tensor in self._optimizer.state]:
            state = _joined_states(states, pieces) if self._shards.elementwise else states[0]
            local[0] = mapped(state, lambda value: value if isinstance(value, FlatSlice) else downloaded(value))
        full = uploaded(self._gathered(local, [entry]).get(0, {}), entry.parameter.device)
        return mapped(full, lambda value: value.clone() if isinstance(value, Tensor) else value)  # no views

    def _gathered(self, local: dict[Any, Any], entries: Sequence[Entry]) -> dict[Any, Any]:
        """All-gather the ranks' `local` states, and return each parameter's full state by its index."""
        all_ranks = allgather_object(mapped(local, _host_copy), self._parameters.comm)
        keys = dict.fromkeys(key for of_rank in all_ranks for key in of_rank)
        full = {}
        for key in keys:
            if not isinstance(key, int):
                full[key] = next(of_rank[key] for of_rank in all_ranks if key in of_rank)
        for index in sorted(key for key in keys if isinstance(key, int)):
            full[index] = _assembled([of_rank.pop(index) for of_rank in all_ranks if index in of_rank], entries[index])
        return full

    # ---- loading -------------------------------------------------------------------------------------------------

    def check(self, saved: dict[str, Any]) -> None:
        """Raise ValueError if the saved state does not fit the optimiser's groups and parameters."""
        saved_sizes = [len(group["params"]) for group in saved["param_groups"]]
        sizes = [len(group["params"]) for group in self._optimizer.param_groups]
        if saved_sizes != sizes:
            raise ValueError(f"the state has groups of {saved_sizes} parameters, the optimiser has groups of {sizes}")
        if saved.get(MASTER_WEIGHTS) and self._shards.is_replicated and self._shards.wants_masters:
            raise ValueError(
                "the state has float32 master weights, which an optimiser that runs whole would lose: pass "
                "independent=True to ShardedOptimizer (hpcdl train: --independent on), or master_weights=False to "
                "drop them"
            )
        for index, entry in zip(numbers_in(saved["param_groups"]), self._entries(), strict=True):
            self.check_entry(entry, saved["state"].get(index, {}))
            _check_shape("master weight", saved.get(MASTER_WEIGHTS, {}).get(index), entry)

    def check_entry(self, entry: Entry, state: Any) -> None:
        """Raise TypeError or ValueError if a parameter's full state cannot be split into pieces."""
        if self._shards.elementwise:
            if not isinstance(state, dict):
                raise TypeError(f"the state of {entry.name} must be a dict, got {type(state).__name__}")
            for key in wrapped.PER_ELEMENT:
                _check_shape(key, state.get(key), entry)

    @torch.no_grad()
    def load(self, saved: dict[str, Any], *, own_kernels: bool) -> None:
        """Load this rank's part of a full state dict. A `SavedTensor` in it may be filled after this returns.

        With `own_kernels`, the optimiser keeps its choice of implementation, such as `fused`, rather than the saved
        one.
        """
        self._optimizer.state.clear()
        self._pending_copies.clear()
        release_freed_memory()
        states: list[dict[str, Any] | None] = []
        for index, entry in zip(numbers_in(saved["param_groups"]), self._entries(), strict=True):
            state = saved["state"].get(index)
            pieces = self._shards.pieces.get(entry, [])
            if state is None:
                states += [None] * len(self._state_keys(entry))
            elif index in saved.get(MASTER_WEIGHTS, ()) and self._steps_without_master(entry):
                states += [_cast_state(state, like) for like in self._state_keys(entry)]
            else:
                states += self._split_state(state, entry)
            if pieces and pieces[0].has_master:
                master = saved.get(MASTER_WEIGHTS, {}).get(index)
                for piece in pieces:
                    piece.tensor.copy_(piece.values)
                if master is not None:
                    self._read_slice(master, _joined_view([piece.tensor.detach() for piece in pieces]), pieces[0])
        tensors = self._state_keys_by_group()
        indices = iter(range(len(states)))
        groups = zip(saved["param_groups"], tensors, strict=True)
        local = {key: _allocated(value) for key, value in saved.items() if key not in (MASTER_WEIGHTS, "state")}
        local["param_groups"] = [
            _allocated(group) | {"params": [next(indices) for _ in group_tensors]} for group, group_tensors in groups
        ]
        local["state"] = {key: _allocated(value) for key, value in saved["state"].items() if not isinstance(key, int)}
        local["state"] |= {index: state for index, state in enumerate(states) if state is not None}
        with wrapped.restricted(self._optimizer, tensors):
            load_state(self._optimizer, local, own_kernels=own_kernels)
        # Loading may have copied tensors that are yet to be filled.
        for tensor, state in zip((tensor for group in tensors for tensor in group), states, strict=True):
            if isinstance(state, dict) and state:
                originals = {key: value for key, value in state.items() if key not in wrapped.SCALARS}
                self._optimizer.state[tensor].update(originals)

    def set_state(self, entry: Entry, state: Any) -> None:
        """Replace one parameter's state by this rank's part of the full `state`."""
        self.remove_state(entry)
        self._optimizer.state.update(zip(self._state_keys(entry), self._split_state(state, entry), strict=True))
        self.finish_loading()

    def remove_state(self, entry: Entry) -> None:
        """Drop this rank's part of one parameter's state."""
        for tensor in self._state_keys(entry):
            self._optimizer.state.pop(tensor, None)

    def finish_loading(self) -> None:
        """Make the copies that had to wait until the tensors of a `load` were filled."""
        while self._pending_copies:
            destination, source = self._pending_copies.pop()
            destination.copy_(source)

    def _steps_without_master(self, entry: Entry) -> bool:
        """Return whether the optimiser gets the parameter itself, rather than master weights or flat pieces."""
        return any(key is entry.parameter for key in self._state_keys(entry))

    def _split_state(self, state: Any, entry: Entry) -> list[Any]:
        """Split a parameter's full state into one state for each of its `_state_keys`."""
        tensors = self._state_keys(entry)
        pieces = self._shards.pieces.get(entry, [])
        if not (pieces and self._shards.elementwise):
            casts = self._shards.elementwise or any(piece.has_master for piece in pieces)
            return [_copied_state(state, like, casts=casts) for like in tensors]
        states: list[dict[str, Any]] = [{} for _ in pieces]
        for key, value in state.items():
            if _is_per_element(key, value) and (
                key in wrapped.PER_ELEMENT or _matches_parameter(value, tensors[0], entry)
            ):
                flat = tensors[0].new_empty(pieces[-1].span.stop - pieces[0].span.start)
                self._read_slice(value, flat, pieces[0])
                parts: list[Any] = [flat[shifted(piece.span, pieces[0].span.start)] for piece in pieces]
            elif key in wrapped.SCALARS or value is None:
                parts = [copy.deepcopy(value) for _ in pieces]
            else:
                parts = [Uncut(mapped(value, partial(_copied_value, like=tensors[0], casts=False)))] * len(pieces)
            for piece_state, part in zip(states, parts, strict=True):
                piece_state[key] = part
        return states

    def _read_slice(self, saved: SavedTensor | Tensor, destination: Tensor, first_piece: Piece) -> None:
        """Arrange for `destination` to be filled with this rank's elements of a tensor with the parameter's shape."""
        entry = first_piece.entry
        start = _start_in_parameter(first_piece)
        saved = saved.to_dense() if isinstance(saved, Tensor) else saved  # SGD's momentum of a sparse gradient
        if not self._shards.elementwise or _is_in_c_order(entry):
            read_into(saved, destination, start)
        elif destination.numel() == entry.shape.numel():
            read_into(saved, entry.unflatten(destination))
        else:
            full = destination.new_empty(entry.shape.numel())
            read_into(saved, entry.unflatten(full))
            self._pending_copies.append((destination, full[start : start + destination.numel()]))

    # ---- the tensors that the optimiser sees -----------------------------------------------------------------------

    def _entries(self) -> list[Entry]:
        return [self._parameters.entries[parameter] for parameter in parameters_of(self._optimizer)]

    def _state_keys(self, entry: Entry) -> list[Tensor]:
        """Return the tensors that key a parameter's state on this rank: its pieces, or itself if it is unsharded."""
        if not entry.block or self._shards.is_replicated:
            return [entry.parameter]
        return [piece.tensor for piece in self._shards.pieces[entry]]

    def _state_keys_by_group(self) -> list[list[Tensor]]:
        entries = self._parameters.entries
        return [
            [key for parameter in group["params"] for key in self._state_keys(entries[parameter])]
            for group in self._optimizer.param_groups
        ]


def _start_in_parameter(piece: Piece) -> int:
    return int(piece.span.start - piece.entry.span.start)


def _is_per_element(key: str, value: Any) -> bool:
    return isinstance(value, Tensor | SavedTensor) and key not in wrapped.SCALARS


def _matches_parameter(value: Tensor | SavedTensor, piece: Tensor, entry: Entry) -> bool:
    return value.shape == entry.shape and value.dtype == piece.dtype


def _check_shape(name: str, value: Any, entry: Entry) -> None:
    if isinstance(value, Tensor | SavedTensor) and value.shape != entry.parameter.shape:
        shapes = f"{tuple(value.shape)} in the state, the parameter has {tuple(entry.parameter.shape)}"
        raise ValueError(f"{name} of {entry.name} has shape {shapes}")


def _is_in_c_order(entry: Entry) -> bool:
    assert entry.block
    return entry.unflatten(entry.block.values[entry.span]).is_contiguous()


def _is_split_and_not_c_order(entry: Entry) -> bool:
    """Return whether a shard boundary splits a parameter whose memory is not in C order, as with channels_last."""
    bounds = entry.block.bounds if entry.block else ()
    return any(entry.span.start < bound < entry.span.stop for bound in bounds) and not _is_in_c_order(entry)


def _joined_view(parts: Sequence[Tensor]) -> Tensor:
    """Return one view of vectors that follow each other in one storage."""
    return parts[0] if len(parts) == 1 else parts[0].as_strided([sum(map(len, parts))], [1])


def _joined_states(states: Sequence[dict[str, Any]], pieces: Sequence[Piece]) -> dict[str, Any]:
    """Return one state for a parameter's pieces, with a `FlatSlice` for each per-element tensor.

    The pieces' tensors are moved into one storage if necessary, so that no second copy of them remains.
    """
    joined = dict(states[0])
    for key in [key for key, value in joined.items() if _is_per_element(key, value)]:
        del joined[key]
        if len({state[key].untyped_storage().data_ptr() for state in states}) > 1:
            flat = states[0][key].new_empty(sum(len(state[key]) for state in states))
            for state, piece in zip(states, pieces, strict=True):
                state[key] = flat[shifted(piece.span, pieces[0].span.start)].copy_(state[key])
                release_freed_memory()
        joined[key] = FlatSlice(_joined_view([state[key] for state in states]), _start_in_parameter(pieces[0]))
    in_order = {key: joined[key] for key in states[0]}
    return {key: value.value if isinstance(value, Uncut) else value for key, value in in_order.items()}


def _as_shard(value: Any, entry: Entry) -> Any:
    """Turn a `FlatSlice` into a checkpoint's `Shard`, and return any other value unchanged."""
    if not isinstance(value, FlatSlice):
        return value
    is_whole = len(value.values) == entry.shape.numel()
    return Shard(entry.unflatten(value.values) if is_whole else value.values, value.start, entry.shape)


def _host_copy(value: Any) -> Any:
    """Return a copy on the host for pickling, which for a view would otherwise include its entire storage."""
    if isinstance(value, FlatSlice):
        return FlatSlice(_host_copy(value.values), value.start)
    return value.detach().to("cpu", copy=True) if isinstance(value, Tensor) else value


def _assembled(values: Sequence[Any], entry: Entry) -> Any:
    """Assemble a parameter's full state from the ranks' parts, on the parameter's device."""
    first = values[0]
    device = entry.parameter.device
    if isinstance(first, FlatSlice):
        flat = first.values.new_empty(entry.shape.numel(), device=device)
        for flat_slice in values:
            flat[flat_slice.start : flat_slice.start + len(flat_slice.values)] = flat_slice.values
        return entry.unflatten(flat)
    if isinstance(first, dict):
        return {key: _assembled([state[key] for state in values], entry) for key in first}
    return mapped(first, lambda leaf: leaf.to(device) if isinstance(leaf, Tensor) and leaf.ndim else leaf)


def _allocated(value: Any) -> Any:
    """Return the value with a new CPU tensor, filled later, for each `SavedTensor`."""
    return mapped(value, lambda leaf: _copied_value(leaf, None, False) if isinstance(leaf, SavedTensor) else leaf)


def _copied_state(state: Any, like: Tensor, *, casts: bool) -> Any:
    """Return a copy of the state of the tensor `like`. The state need not be a dict."""
    if not isinstance(state, dict):
        return mapped(state, partial(_copied_value, like=like, casts=casts))
    return {
        key: mapped(value, partial(_copied_value, like=None if key in wrapped.SCALARS else like, casts=casts))
        for key, value in state.items()
    }


def _cast_state(state: Any, like: Tensor) -> Any:
    """Return a copy of the state of master weights for their parameter, with floats cast as by torch's loading."""

    def cast(value: Any) -> Any:
        if not (isinstance(value, Tensor | SavedTensor) and value.dtype.is_floating_point):
            return _copied_value(value, like, casts=False)
        destination = torch.empty_like(like) if value.shape == like.shape else like.new_empty(value.shape)
        read_into(value, destination)
        return destination

    if not isinstance(state, dict):
        return mapped(state, cast)
    counts = {key: value for key, value in state.items() if key in wrapped.SCALARS}
    others = {key: value for key, value in state.items() if key not in wrapped.SCALARS}
    return _copied_state(counts, like, casts=False) | mapped(others, cast)


def _copied_value(value: Any, like: Tensor | None, casts: bool) -> Any:
    """Return a copy of a state's value on the device of `like`. With `casts`, one of its shape gets its dtype too."""
    if isinstance(value, Tensor) and (like is None or value.layout != torch.strided):
        return value.clone() if like is None else value.to(like.device, copy=True)
    if not isinstance(value, Tensor | SavedTensor):
        return copy.deepcopy(value)
    if like is not None and like.shape == value.shape:
        destination = torch.empty_like(
            like, dtype=like.dtype if casts and value.dtype.is_floating_point else value.dtype
        )
    else:
        destination = torch.empty(value.shape, dtype=value.dtype, device="cpu" if like is None else like.device)
    read_into(value, destination)
    return destination
