"""Find out how a model's own buffers change in forward, and so whether exact sums may average the changes.

Every micro-batch starts from the step's buffers, which then move by the mean of the changes. That is right for a moving
average, and for a buffer to which all micro-batches write the same. It is wrong for a sum, a maximum or a queue. Names
do not tell these apart, so a micro-batch is repeated with the buffer shifted: a moving average keeps a part of the
shift in every element, while the others keep all of it or nothing.
"""

from __future__ import annotations

from collections.abc import Generator, Iterator, Mapping
from itertools import pairwise
from typing import NamedTuple

import torch
from torch import Tensor, nn

from hpcdl.torch.checksums import bits, checksum, is_known_equal, read

ACCUMULATES = "accumulates"
"""Stands for the hash of a buffer to which every micro-batch adds something."""
LARGEST_INTEGER_CHANGE = 2**20
"""Exact sums round larger ones."""
State = dict[str, Tensor]


def buffer_of(module: nn.Module, name: str) -> Tensor | None:
    """Return a module's buffer, or None if forward has removed it."""
    return module._buffers[name] if name in module._buffers else None  # noqa: SIM401  a ScriptModule's have no get


class _Start(NamedTuple):
    """A buffer at the start of a step. Forward may replace the tensor or its memory."""

    tensor: Tensor
    memory: Tensor
    value: Tensor


class OwnBuffers:
    """The buffers that are neither known to be running statistics nor declared, given by name with their modules.

    Call `begin` before a step. After each micro-batch call `take`, and run the micro-batch again whenever `examine`
    yields, with the same random numbers.
    """

    def __init__(self, model: nn.Module, owners: Mapping[str, tuple[nn.Module, str]]) -> None:
        self._model = model
        self.owners = owners
        self._averages: dict[str, int] = {}
        """The moving averages, each with the most elements that an examined micro-batch has left unchanged."""
        self._accumulates: dict[str, bool] = {}
        """The other buffers that have been examined."""

    def begin(self, buffers: Mapping[str, Tensor]) -> None:
        """Remember those of the buffers that are in `owners`, before the step's first micro-batch."""
        self._start = {
            name: _Start(each, each.data, each.detach().clone())
            for name, each in buffers.items()
            if name in self.owners
        }
        self.written: list[dict[str, int | str]] = []
        """For each micro-batch, a hash of each changed buffer that is not a moving average."""
        self.unrepresentable = ""
        """A buffer with a change that exact sums cannot hold."""

    def take(self) -> dict[str, tuple[Tensor, Tensor]]:
        """Undo a micro-batch's changes, and return the old and new value of each changed buffer."""
        found = self._current()
        olds = {name: bits(self._start[name].value) for name in found}
        pending = [name for name, now in found.items() if not is_known_equal(bits(now), olds[name])]
        counts = read([torch.count_nonzero(bits(found[name]) != olds[name]) for name in pending])
        self._changed = {name: count for name, count in zip(pending, counts, strict=True) if count}
        self._new = {name: found[name].detach().clone() for name in self._changed}
        self._set({name: self._start[name].value for name in self._new})
        return {name: (self._start[name].value, new) for name, new in self._new.items()}

    def examine(self) -> Iterator[None]:
        """Classify the buffers that `take` has found changed, unless that is done."""
        if unknown := [name for name in self._new if self._is_unknown(name)]:
            yield from self._classify(unknown)
        others = {name: new for name, new in self._new.items() if name not in self._averages}
        hashes = zip(others, read([checksum(each) for each in others.values()]), strict=True)
        self.written.append({name: ACCUMULATES if self._accumulates.get(name) else each for name, each in hashes})
        for name, new in others.items():
            old = self._start[name].value
            limit = torch.inf if new.is_floating_point() else LARGEST_INTEGER_CHANGE
            change = (new.double() - old.double().nan_to_num(0, 0, 0)).abs()
            if not ((new == old) | (change < limit)).all():
                self.unrepresentable = name

    def _is_unknown(self, name: str) -> bool:
        new = self._new[name]
        if name in self._averages:  # a table of averages may skip rows in some micro-batches only
            return new.numel() - self._changed[name] > self._averages[name]
        return name not in self._accumulates and (new.is_floating_point() or not self._counts(name))

    def _counts(self, name: str) -> bool:
        """Has the buffer moved as a step counter does?"""
        return bool(((self._new[name].double() - self._start[name].value.double()).abs() == 1).all())

    def _classify(self, names: list[str]) -> Iterator[None]:
        before = {name: self._start[name].value for name in self._new}
        # From the state after the micro-batch too: the first one often initialises an average.
        for state in (before, self._new):
            result = yield from self._run(state)
            for name in [*names]:
                if state[name].is_floating_point() and (yield from self._forgets(name, state, result[name])):
                    self._averages[name] = state[name].numel() - self._changed[name]
                    names.remove(name)
            if not names:
                return
        for name in names:
            self._averages.pop(name, None)
            old, new, newer = (each[name].double() for each in (before, self._new, result))
            repeats = torch.allclose(newer - new, new - old, rtol=0.01, atol=0)
            self._accumulates[name] = repeats and not self._counts(name)

    def _forgets(self, name: str, state: State, result: Tensor) -> Generator[None, None, bool]:
        """Does every element keep a part of a shift? With two shifts, as a maximum may keep a part of one."""
        start = state[name]
        eps = torch.finfo(result.dtype).eps
        size = float(torch.maximum(start.abs().max(), result.abs().max()))
        if not 0 < size < torch.inf:
            return False
        # A small shift keeps the model in its usual range, but 16 bits cannot resolve it.
        shift = size / 8 if eps < 1e-6 else size
        points = [(start.double(), result.double())]
        for moved in (start + shift, start + 2 * shift):
            start_value = moved.double()
            outcome = yield from self._run(state | {name: moved})
            points.append((start_value, outcome[name].double()))
        for (low, from_low), (high, from_high) in pairwise(points):
            kept = from_high - from_low
            rounding = 2 * eps * torch.maximum(from_high.abs(), high.abs())
            if not ((kept > rounding) & (high - low - kept > rounding)).all():
                return False
        return True

    def _run(self, state: State) -> Generator[None, None, State]:
        """Have the micro-batch repeated from this state, and undo that, in the modules' plain attributes too."""
        attributes = [(vars(module), vars(module).copy()) for module in self._model.modules()]
        self._set(state)
        try:
            yield
            return state | {name: now.detach().clone() for name, now in self._current().items() if name in state}
        finally:
            for now, saved in attributes:
                now.clear()
                now.update(saved)
            old = {name: self._start[name].value for name, now in self._current().items() if self._differs(name, now)}
            self._set(old | {name: self._start[name].value for name in state})

    def _differs(self, name: str, now: Tensor) -> bool:
        return not torch.equal(bits(now), bits(self._start[name].value))

    def _current(self) -> State:
        """The buffers that have kept their shape and type. StateGuard refuses the others."""
        found = {}
        for name, start in self._start.items():
            now = buffer_of(*self.owners[name])
            if now is not None and (now.shape, now.dtype) == (start.value.shape, start.value.dtype):
                found[name] = now.to(start.value.device)
        return found

    def _set(self, state: State) -> None:
        """Write to the buffers' own memory: a tensor that forward has assigned may be a view of the input."""
        for name, value in state.items():
            module, key = self.owners[name]
            start = self._start[name]
            is_expanded = 0 in start.memory.stride()
            start.tensor.data = value.clone() if is_expanded else start.memory.copy_(value)
            module._buffers[key] = start.tensor
