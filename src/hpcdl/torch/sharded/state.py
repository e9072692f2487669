"""The optimiser's state in torch's unsharded layout, joined from the pieces' states and cut into them."""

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
from hpcdl.torch.optimizer_state import MASTER_WEIGHTS, load_state, parameters_of
from hpcdl.torch.sharded import wrapped
from hpcdl.torch.sharded.agreement import checksum_of_state
from hpcdl.torch.sharded.block import Entry
from hpcdl.torch.sharded.drop_in.heap import release_freed_memory
from hpcdl.torch.sharded.layout import shifted
from hpcdl.torch.sharded.parameters import Parameters
from hpcdl.torch.sharded.update import Piece, Shards, refresh_master


class Run(NamedTuple):
    """Consecutive elements of a tensor with a parameter's shape, in the order of the parameter's memory."""

    values: Tensor
    start: int


@dataclass
class Uncut:
    """An entry of the program's own in an element-wise optimiser's state, of which each piece has all."""

    value: Any


class State:
    """Saves and loads the state of the pieces. Master weights are one more entry beside "state" and "param_groups"."""

    def __init__(self, parameters: Parameters, shards: Shards) -> None:
        self._parameters = parameters
        self._shards = shards
        self._optimizer = shards.optimizer
        self._pending: list[tuple[Tensor, Tensor]] = []

    # ---- saving --------------------------------------------------------------------------------------------------

    def whole(self) -> dict[str, Any]:
        """Return a copy of the whole state on every rank (a collective call)."""
        own = self._own()
        entries = self._entries()
        if self._shards.is_replicated:
            return copy.deepcopy(own)
        self._check_extras(own)
        return own | {name: self._gathered(own[name], entries) for name in ("state", MASTER_WEIGHTS) if name in own}

    def by_shard(self) -> dict[str, Any]:
        """Return this rank's part of the state, for a checkpoint (a collective call)."""
        own = self._own()
        self._check_extras(own)
        for part in (own[name] for name in ("state", MASTER_WEIGHTS) if name in own):
            entries = self._entries()
            for number, entry in enumerate(entries):
                if self._shards.elementwise and _is_cut_out_of_order(entry):
                    # A checkpoint's shards are runs in C order, which these are not: the first owner saves it whole.
                    whole = self._gathered({number: part.pop(number)} if number in part else {}, entries)
                    if any(piece.span.start == entry.span.start for piece in self._shards.pieces[entry]):
                        part.update(whole)
                elif number in part:
                    part[number] = mapped(part[number], lambda each, entry=entry: _as_shard(each, entry))  # type: ignore[misc]
        return own

    def _check_extras(self, own: dict[str, Any]) -> None:
        """Raise MismatchError if the optimiser's own `state_dict` has added something of this rank's tensors only."""
        if self._shards.elementwise or self._shards.is_replicated:
            return
        extras = {key: checksum_of_state(own[key]) for key in own.keys() - {"state", "param_groups", MASTER_WEIGHTS}}
        first, *others = self._parameters.channel.wire.allgather(extras)
        for other in others:
            for key in sorted(first | other):
                if first.get(key) != other.get(key):
                    name = type(self._optimizer).__name__
                    problem = f"{key!r} of {name}.state_dict() depends on the tensors that a rank has"
                    raise in_step(MismatchError(f"{problem}: pass independent=False"))

    def _own(self) -> dict[str, Any]:
        """Return the unsharded layout with what this rank has of it, where a cut tensor is a `Run`."""
        self.settle()
        optimizer = self._optimizer
        entries = self._entries()
        with wrapped.restricted(optimizer, self._grouped_tensors()):
            local = optimizer.state_dict()
        local_states = (local["state"].get(number) for group in local["param_groups"] for number in group["params"])
        states = {key: each for key, each in local["state"].items() if not isinstance(key, int)}
        masters: dict[int, Any] = {}
        for number, entry in enumerate(entries):
            pieces = self._shards.pieces.get(entry, [])
            own = [next(local_states) for _ in self._tensors(entry)]
            is_cut = self._shards.elementwise and bool(pieces)
            if own and own[0] is not None:
                states[number] = _joined_states(own, pieces) if is_cut else own[0]
            if pieces and pieces[0].has_master:
                with torch.no_grad():
                    for piece in pieces:
                        refresh_master(piece)
                tensors = [piece.tensor.detach() for piece in pieces]
                masters[number] = Run(_joined(tensors), _start(pieces[0])) if is_cut else tensors[0]
        release_freed_memory()
        numbers = iter(range(len(entries)))
        groups = [
            {**saved, "params": [next(numbers) for _ in group["params"]]}
            for saved, group in zip(local["param_groups"], optimizer.param_groups, strict=True)
        ]
        own_state = local | {"state": states, "param_groups": groups}
        return own_state | {MASTER_WEIGHTS: masters} if self._shards.has_masters else own_state

    def gather(self, entry: Entry) -> Any:
        """Return a copy of one parameter's whole state on every rank (a collective call)."""
        pieces = self._shards.pieces[entry]
        own = {}
        if states := [self._optimizer.state[each.tensor] for each in pieces if each.tensor in self._optimizer.state]:
            state = _joined_states(states, pieces) if self._shards.elementwise else states[0]
            own[0] = mapped(state, lambda each: each if isinstance(each, Run) else downloaded(each))
        whole = uploaded(self._gathered(own, [entry]).get(0, {}), entry.parameter.device)
        return mapped(whole, lambda each: each.clone() if isinstance(each, Tensor) else each)  # no views

    def _gathered(self, own: dict[Any, Any], entries: Sequence[Entry]) -> dict[Any, Any]:
        """Return the whole values of all ranks' entries, by parameter number (a collective call)."""
        everybody = allgather_object(mapped(own, _on_host), self._parameters.comm)
        keys = dict.fromkeys(key for each in everybody for key in each)
        whole = {key: next(each[key] for each in everybody if key in each) for key in keys if not isinstance(key, int)}
        for number in sorted(key for key in keys if isinstance(key, int)):
            whole[number] = _united([each.pop(number) for each in everybody if number in each], entries[number])
        return whole

    # ---- loading -------------------------------------------------------------------------------------------------

    def check(self, saved: dict[str, Any]) -> None:
        """Raise ValueError if the state is not of these parameters."""
        theirs = [len(group["params"]) for group in saved["param_groups"]]
        ours = [len(group["params"]) for group in self._groups()]
        if theirs != ours:
            raise ValueError(f"the state has groups of {theirs} parameters, the optimiser has groups of {ours}")
        for number, entry in zip(_numbers(saved), self._entries(), strict=True):
            self.check_entry(entry, saved["state"].get(number, {}))
            _check_shape("master weight", saved.get(MASTER_WEIGHTS, {}).get(number), entry)

    def check_entry(self, entry: Entry, state: Any) -> None:
        """Raise TypeError or ValueError if a parameter's whole state cannot be cut."""
        if self._shards.elementwise:
            if not isinstance(state, dict):
                raise TypeError(f"the state of {entry.name} must be a dict, got {type(state).__name__}")
            for key in wrapped.PER_ELEMENT:
                _check_shape(key, state.get(key), entry)

    @torch.no_grad()
    def load(self, saved: dict[str, Any], *, own_kernels: bool) -> None:
        """Keep this rank's part of a whole state. A `SavedTensor` in it may be filled after this returns."""
        self._optimizer.state.clear()
        self._pending.clear()
        release_freed_memory()
        states: list[dict[str, Any] | None] = []
        for number, entry in zip(_numbers(saved), self._entries(), strict=True):
            state = saved["state"].get(number)
            pieces = self._shards.pieces.get(entry, [])
            if state is None:
                states += [None] * len(self._tensors(entry))
            else:
                states += self._cut(state, entry)
            if pieces and pieces[0].has_master:
                master = saved.get(MASTER_WEIGHTS, {}).get(number)
                for piece in pieces:
                    piece.tensor.copy_(piece.values)
                if master is not None:
                    self._read(master, _joined([piece.tensor.detach() for piece in pieces]), pieces[0])
        tensors = self._grouped_tensors()
        numbers = iter(range(len(states)))
        groups = zip(saved["param_groups"], tensors, strict=True)
        local = {key: _allocated(each) for key, each in saved.items() if key not in (MASTER_WEIGHTS, "state")}
        local["param_groups"] = [_allocated(group) | {"params": [next(numbers) for _ in own]} for group, own in groups]
        local["state"] = {key: _allocated(each) for key, each in saved["state"].items() if not isinstance(key, int)}
        local["state"] |= {number: state for number, state in enumerate(states) if state is not None}
        with wrapped.restricted(self._optimizer, tensors):
            load_state(self._optimizer, local, own_kernels=own_kernels)
        # Loading may have copied tensors that are yet to be filled.
        for tensor, state in zip((each for group in tensors for each in group), states, strict=True):
            if isinstance(state, dict) and state:
                kept = {key: each for key, each in state.items() if key not in wrapped.SCALARS}
                self._optimizer.state[tensor].update(kept)

    def put(self, entry: Entry, state: Any) -> None:
        """Keep this rank's part of one parameter's whole state."""
        self.remove(entry)
        self._optimizer.state.update(zip(self._tensors(entry), self._cut(state, entry), strict=True))
        self.settle()

    def remove(self, entry: Entry) -> None:
        """Drop this rank's part of one parameter's state."""
        for tensor in self._tensors(entry):
            self._optimizer.state.pop(tensor, None)

    def settle(self) -> None:
        """Finish a `load` whose tensors have been filled."""
        while self._pending:
            destination, source = self._pending.pop()
            destination.copy_(source)

    def _cut(self, state: Any, entry: Entry) -> list[Any]:
        """Return the state of each of this rank's tensors of a parameter."""
        tensors = self._tensors(entry)
        pieces = self._shards.pieces.get(entry, [])
        if not (pieces and self._shards.elementwise):
            casts = self._shards.elementwise or any(piece.has_master for piece in pieces)
            return [_copied_state(state, like, casts=casts) for like in tensors]
        states: list[dict[str, Any]] = [{} for _ in pieces]
        for key, value in state.items():
            if _is_per_element(key, value) and (key in wrapped.PER_ELEMENT or _is_like(value, tensors[0], entry)):
                flat = tensors[0].new_empty(pieces[-1].span.stop - pieces[0].span.start)
                self._read(value, flat, pieces[0])
                parts: list[Any] = [flat[shifted(piece.span, pieces[0].span.start)] for piece in pieces]
            elif key in wrapped.SCALARS or value is None:
                parts = [copy.deepcopy(value) for _ in pieces]
            else:
                parts = [Uncut(mapped(value, partial(_copied, like=tensors[0], casts=False)))] * len(pieces)
            for own, part in zip(states, parts, strict=True):
                own[key] = part
        return states

    def _read(self, saved: SavedTensor | Tensor, destination: Tensor, first: Piece) -> None:
        """Have this rank's part of a tensor with a parameter's shape filled from the whole one."""
        entry = first.entry
        start = _start(first)
        saved = saved.to_dense() if isinstance(saved, Tensor) else saved  # SGD's momentum of a sparse gradient
        if not self._shards.elementwise or _is_in_c_order(entry):
            read_into(saved, destination, start)
        elif destination.numel() == entry.shape.numel():
            read_into(saved, entry.shaped(destination))
        else:
            whole = destination.new_empty(entry.shape.numel())
            read_into(saved, entry.shaped(whole))
            self._pending.append((destination, whole[start : start + destination.numel()]))

    # ---- the tensors that the optimiser sees -----------------------------------------------------------------------

    def _groups(self) -> list[dict[str, Any]]:
        return self._optimizer.param_groups

    def _entries(self) -> list[Entry]:
        return [self._parameters.entries[each] for each in parameters_of(self._optimizer)]

    def _tensors(self, entry: Entry) -> list[Tensor]:
        """Return the keys of a parameter's state here. All ranks keep that of one that was never trainable."""
        if not entry.block or self._shards.is_replicated:
            return [entry.parameter]
        return [piece.tensor for piece in self._shards.pieces[entry]]

    def _grouped_tensors(self) -> list[list[Tensor]]:
        entries = self._parameters.entries
        return [[own for each in group["params"] for own in self._tensors(entries[each])] for group in self._groups()]


def _numbers(saved: dict[str, Any]) -> list[int]:
    return [number for group in saved["param_groups"] for number in group["params"]]


def _start(piece: Piece) -> int:
    return int(piece.span.start - piece.entry.span.start)


def _is_per_element(key: str, value: Any) -> bool:
    return isinstance(value, Tensor | SavedTensor) and key not in wrapped.SCALARS


def _is_like(value: Tensor | SavedTensor, piece: Tensor, entry: Entry) -> bool:
    return value.shape == entry.shape and value.dtype == piece.dtype


def _check_shape(name: str, value: Any, entry: Entry) -> None:
    if isinstance(value, Tensor | SavedTensor) and value.shape != entry.parameter.shape:
        shapes = f"{tuple(value.shape)} in the state, the parameter has {tuple(entry.parameter.shape)}"
        raise ValueError(f"{name} of {entry.name} has shape {shapes}")


def _is_in_c_order(entry: Entry) -> bool:
    assert entry.block
    return entry.shaped(entry.block.values[entry.span]).is_contiguous()


def _is_cut_out_of_order(entry: Entry) -> bool:
    bounds = entry.block.bounds if entry.block else ()
    return any(entry.span.start < bound < entry.span.stop for bound in bounds) and not _is_in_c_order(entry)


def _joined(parts: Sequence[Tensor]) -> Tensor:
    """Return one view of vectors that follow each other in one storage."""
    return parts[0] if len(parts) == 1 else parts[0].as_strided([sum(map(len, parts))], [1])


def _joined_states(states: Sequence[dict[str, Any]], pieces: Sequence[Piece]) -> dict[str, Any]:
    """Return one state for a parameter's pieces. Their tensors move together, so that no second copy is needed."""
    joined = dict(states[0])
    for key in [key for key, each in joined.items() if _is_per_element(key, each)]:
        del joined[key]
        if len({state[key].untyped_storage().data_ptr() for state in states}) > 1:
            flat = states[0][key].new_empty(sum(len(state[key]) for state in states))
            for state, piece in zip(states, pieces, strict=True):
                state[key] = flat[shifted(piece.span, pieces[0].span.start)].copy_(state[key])
                release_freed_memory()
        joined[key] = Run(_joined([state[key] for state in states]), _start(pieces[0]))
    in_order = {key: joined[key] for key in states[0]}
    return {key: value.value if isinstance(value, Uncut) else value for key, value in in_order.items()}


def _as_shard(value: Any, entry: Entry) -> Any:
    if not isinstance(value, Run):
        return value
    is_whole = len(value.values) == entry.shape.numel()
    return Shard(entry.shaped(value.values) if is_whole else value.values, value.start, entry.shape)


def _on_host(value: Any) -> Any:
    """Return a copy to be pickled, which for a view would otherwise take its whole storage along."""
    if isinstance(value, Run):
        return Run(_on_host(value.values), value.start)
    return value.detach().to("cpu", copy=True) if isinstance(value, Tensor) else value


def _united(values: Sequence[Any], entry: Entry) -> Any:
    """Return the whole of what several ranks hold of a parameter's state, on the parameter's device."""
    first = values[0]
    device = entry.parameter.device
    if isinstance(first, Run):
        flat = first.values.new_empty(entry.shape.numel(), device=device)
        for run in values:
            flat[run.start : run.start + len(run.values)] = run.values
        return entry.shaped(flat)
    if isinstance(first, dict):
        return {key: _united([each[key] for each in values], entry) for key in first}
    return mapped(first, lambda each: each.to(device) if isinstance(each, Tensor) and each.ndim else each)


def _allocated(value: Any) -> Any:
    return mapped(value, lambda each: _copied(each, None, False) if isinstance(each, SavedTensor) else each)


def _copied_state(state: Any, like: Tensor, *, casts: bool) -> Any:
    """Return a copy of the whole state of `like`, which need not be a dict."""
    if not isinstance(state, dict):
        return mapped(state, partial(_copied, like=like, casts=casts))
    return {
        key: mapped(value, partial(_copied, like=None if key in wrapped.SCALARS else like, casts=casts))
        for key, value in state.items()
    }


def _copied(value: Any, like: Tensor | None, casts: bool) -> Any:
    """Return a copy of a value of the state of `like`. With `casts` a tensor of its shape gets its dtype."""
    if isinstance(value, Tensor) and (like is None or value.layout != torch.strided):
        return value.clone() if like is None else value.to(like.device, copy=True)
    if not isinstance(value, Tensor | SavedTensor):
        return copy.deepcopy(value)
    if like is not None and like.shape == value.shape:
        own = torch.empty_like(like, dtype=like.dtype if casts and value.dtype.is_floating_point else value.dtype)
    else:
        own = torch.empty(value.shape, dtype=value.dtype, device="cpu" if like is None else like.device)
    read_into(value, own)
    return own
