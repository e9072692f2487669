"""Finds out how a model's custom buffers change in forward, and so whether exact sums may average the changes.

Every micro-batch starts from the step's buffers, which then move by the mean of the changes. That is right for a moving
average, and for a buffer to which all micro-batches write the same. It is wrong for a sum, a maximum or a queue. Names
do not tell these apart, so a micro-batch is rerun with the buffer shifted: a moving average keeps a part of the shift
in every element, while the others keep all of it or nothing. A generator here yields when its caller must rerun the
micro-batch.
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
    return module._buffers[name] if name in module._buffers else None


class _InitialBuffer(NamedTuple):
    """A buffer at the start of a step. Forward may replace the tensor or its memory."""

    tensor: Tensor
    memory: Tensor
    value: Tensor


class CustomBuffers:
    """The buffers that are neither known to be running statistics nor declared, given by name with their modules.

    Call `begin` before a step. After each micro-batch call `take`, and run the micro-batch again whenever `examine`
    yields, with the same random numbers.
    """

    def __init__(self, model: nn.Module, owners: Mapping[str, tuple[nn.Module, str]]) -> None:
        self._model = model
        self.owners = owners
        self._moving_averages: dict[str, int] = {}
        """The moving averages, each with the most elements that an examined micro-batch has left unchanged."""
        self._accumulates: dict[str, bool] = {}
        """For each other buffer that has been examined, whether every micro-batch adds to it."""

    def begin(self, buffers: Mapping[str, Tensor]) -> None:
        """Remember those of the buffers that are in `owners`, before the step's first micro-batch."""
        self._initial = {
            name: _InitialBuffer(buffer, buffer.data, buffer.detach().clone())
            for name, buffer in buffers.items()
            if name in self.owners
        }
        self.write_hashes: list[dict[str, int | str]] = []
        """For each micro-batch, a hash of each changed buffer that is not a moving average."""
        self.unrepresentable = ""
        """The name of a buffer with a change that exact sums cannot hold, if any."""

    def take(self) -> dict[str, tuple[Tensor, Tensor]]:
        """Undo a micro-batch's changes, and return the old and new value of each changed buffer."""
        current = self._current_buffers()
        old_bits = {name: bits(self._initial[name].value) for name in current}
        uncertain = [name for name, now in current.items() if not is_known_equal(bits(now), old_bits[name])]
        counts = read([torch.count_nonzero(bits(current[name]) != old_bits[name]) for name in uncertain])
        self._changed_counts = {name: count for name, count in zip(uncertain, counts, strict=True) if count}
        self._new_values = {name: current[name].detach().clone() for name in self._changed_counts}
        self._write_buffers({name: self._initial[name].value for name in self._new_values})
        return {name: (self._initial[name].value, new) for name, new in self._new_values.items()}

    def examine(self) -> Iterator[None]:
        """Classify the changed buffers that need it, and record the hashes of those that are not moving averages."""
        if unknown := [name for name in self._new_values if self._needs_classifying(name)]:
            yield from self._classify(unknown)
        others = {name: new for name, new in self._new_values.items() if name not in self._moving_averages}
        hashes = zip(others, read([checksum(value) for value in others.values()]), strict=True)
        self.write_hashes.append(
            {name: ACCUMULATES if self._accumulates.get(name) else value for name, value in hashes}
        )
        for name, new in others.items():
            old = self._initial[name].value
            limit = torch.inf if new.is_floating_point() else LARGEST_INTEGER_CHANGE
            change = (new.double() - old.double().nan_to_num(0, 0, 0)).abs()
            if not ((new == old) | (change < limit)).all():
                self.unrepresentable = name

    def _needs_classifying(self, name: str) -> bool:
        new = self._new_values[name]
        if name in self._moving_averages:  # a table of averages may skip rows in some micro-batches only
            return new.numel() - self._changed_counts[name] > self._moving_averages[name]
        return name not in self._accumulates and (new.is_floating_point() or not self._is_step_counter(name))

    def _is_step_counter(self, name: str) -> bool:
        """Return whether the micro-batch has changed every element by exactly 1."""
        return bool(((self._new_values[name].double() - self._initial[name].value.double()).abs() == 1).all())

    def _classify(self, names: list[str]) -> Iterator[None]:
        """Enter each named buffer into `_moving_averages` or `_accumulates`, by rerunning the micro-batch."""
        before = {name: self._initial[name].value for name in self._new_values}
        # From the state after the micro-batch too: the first one often initialises an average.
        for state in (before, self._new_values):
            result = yield from self._rerun_from(state)
            for name in [*names]:
                if state[name].is_floating_point() and (yield from self._decays(name, state, result[name])):
                    self._moving_averages[name] = state[name].numel() - self._changed_counts[name]
                    names.remove(name)
            if not names:
                return
        for name in names:
            self._moving_averages.pop(name, None)
            old, new, newer = (values[name].double() for values in (before, self._new_values, result))
            repeats = torch.allclose(newer - new, new - old, rtol=0.01, atol=0)
            self._accumulates[name] = repeats and not self._is_step_counter(name)

    def _decays(self, name: str, state: State, result: Tensor) -> Generator[None, None, bool]:
        """Return whether every element of the buffer keeps only a part of a shift, as a moving average does.

        `result` is its value after a run from `state`. Two shifts are tried, since a maximum may keep a part of one.
        """
        start = state[name]
        eps = torch.finfo(result.dtype).eps
        magnitude = float(torch.maximum(start.abs().max(), result.abs().max()))
        if not 0 < magnitude < torch.inf:
            return False
        # A small shift keeps the model in its usual range, but 16 bits cannot resolve it.
        shift = magnitude / 8 if eps < 1e-6 else magnitude
        points = [(start.double(), result.double())]
        for shifted in (start + shift, start + 2 * shift):
            start_value = shifted.double()
            outcome = yield from self._rerun_from(state | {name: shifted})
            points.append((start_value, outcome[name].double()))
        for (low, from_low), (high, from_high) in pairwise(points):
            kept = from_high - from_low
            rounding = 2 * eps * torch.maximum(from_high.abs(), high.abs())
            if not ((kept > rounding) & (high - low - kept > rounding)).all():
                return False
        return True

    def _rerun_from(self, state: State) -> Generator[None, None, State]:
        """Rerun the micro-batch from these buffer values, and return the new ones.

        Afterwards the buffers and the modules' plain attributes are restored.
        """
        attributes = [(vars(module), vars(module).copy()) for module in self._model.modules()]
        self._write_buffers(state)
        try:
            yield
            return state | {
                name: now.detach().clone() for name, now in self._current_buffers().items() if name in state
            }
        finally:
            for now, saved in attributes:
                now.clear()
                now.update(saved)
            old = {
                name: self._initial[name].value
                for name, now in self._current_buffers().items()
                if self._differs(name, now)
            }
            self._write_buffers(old | {name: self._initial[name].value for name in state})

    def _differs(self, name: str, now: Tensor) -> bool:
        return not torch.equal(bits(now), bits(self._initial[name].value))

    def _current_buffers(self) -> State:
        """Return the buffers that have kept their shape and dtype. StateGuard refuses the others."""
        buffers = {}
        for name, initial in self._initial.items():
            now = buffer_of(*self.owners[name])
            if now is not None and (now.shape, now.dtype) == (initial.value.shape, initial.value.dtype):
                buffers[name] = now.to(initial.value.device)
        return buffers

    def _write_buffers(self, state: State) -> None:
        """Write the values to the buffers' original memory: a tensor assigned in forward may be a view of the input."""
        for name, value in state.items():
            module, key = self.owners[name]
            initial = self._initial[name]
            is_expanded = 0 in initial.memory.stride()
            initial.tensor.data = value.clone() if is_expanded else initial.memory.copy_(value)
            module._buffers[key] = initial.tensor
