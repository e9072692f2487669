"""Sums of gradients that do not depend on their order, as they are added in fixed point.

Each element is two 32-bit integers: a multiple of its tensor's scale, and the remainder on a much finer scale. One word
would not do: Adam gives a rare token's embedding a full step for a gradient a billion times below the tensor's largest.
Nor would a scale for each row, which must be chosen before the step shows which rows are large.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from math import frexp, inf, nan
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from hpcdl import kernel
from hpcdl.data import part
from hpcdl.torch.exact.model_state import is_averaged, summable
from hpcdl.torch.exact.own_buffers import buffer_of
from hpcdl.torch.local_shards import require_plain
from hpcdl.torch.memory import empty, of_all_ranks

if TYPE_CHECKING:
    from mpi4py import MPI

HIGH_BITS, LOW_BITS = 22, 20
"""The most bits that a term has in each word. With many micro-batches it has fewer, so that their sum fits."""
SPARE = 4
"""By how many bits a tensor's largest element may grow or shrink from one step to the next on the same scale."""
FINEST, HUGE = 100, 2.0**110
"""The high word's finest scale is 2**-100, and numbers above HUGE count as infinite: float32 ends soon after both."""
DIGITS, DIGIT_BITS, FRACTION_BITS = 8, 12, 40
"""The micro-batches' weights are summed in fixed point too, in digits so small that all ranks' sum fits 32 bits."""


class WholeSums(ABC):
    """The sums over a step's micro-batches of a model's gradients, and of the changes of its running statistics.

    Buffers, and gradients of up to `held` elements, wait as floats until their largest on all ranks is known. Longer
    gradients are rounded as they come, to the grid that suited the step before.
    """

    takes_shards = False

    def __init__(self, model: nn.Module, held: float) -> None:
        self.named = [(name, each) for name, each in model.named_parameters() if each.requires_grad]
        if not self.takes_shards:
            require_plain(self.named)
        if odd := [name for name, each in self.named if each.is_complex()]:
            raise TypeError(
                f"{odd[0]} is complex, and exact sums require real numbers: store it with torch.view_as_real"
            )
        # Every buffer has a number, and so a grid in checkpoints.
        self._numbers = {name: number for number, (name, _) in enumerate(model.named_buffers(), len(self.named))}
        self._owners = {self._numbers[name]: each for name, each in summable(model).items()}
        self._statistics = [number for number, each in self._owners.items() if is_averaged(*each)]
        lengths = [self._length(each) for _, each in self.named] + [0] * len(self._numbers)
        for number, each in self._buffers(self._owners).items():
            lengths[number] = each.numel()
        self._lengths = lengths
        self._waits = [each.numel() <= held for _, each in self.named] + [True] * len(self._numbers)
        self._counts = np.zeros(len(lengths) + DIGITS + 1, np.int32)
        """The number of terms in each sum, then the weight's digits and the number of invalid weights."""
        self.grids = [0] * len(lengths)
        """Each tensor's high words count multiples of 2**-grid."""

    def _length(self, parameter: Tensor) -> int:
        """How many of its elements this rank sums."""
        return parameter.numel()

    def _gradient(self, parameter: Tensor, total: Tensor) -> Tensor:
        total = total.view(parameter.shape).to(parameter)
        # Fused optimisers take for granted that a gradient lies as its parameter does.
        return total if parameter.is_contiguous() else torch.empty_like(parameter).copy_(total)

    def _buffers(self, numbers: Iterable[int]) -> dict[int, Tensor]:
        """These buffers by number. Forward may assign new ones; StateGuard refuses those that do not fit."""
        found = {number: buffer_of(*self._owners[number]) for number in numbers}
        return {number: each for number, each in found.items() if each is not None}

    def begin(self, parts: int = 1) -> None:
        """Start from zero, and from the buffers as they are. `parts` may be left out if all gradients wait."""
        self._parts = parts
        self._weight = 0
        self._before = {number: each.detach().clone() for number, each in self._buffers(self._statistics).items()}
        self._counts[:] = 0
        self._largest = [0.0] * len(self._lengths)

    @abstractmethod
    def add(self, number: int, tensor: Tensor) -> None:
        """Add a micro-batch's gradient of that parameter."""

    def weigh(self, weight: float) -> None:
        """Add to the sum of the micro-batches' weights."""
        if 0 <= weight < 2.0**FRACTION_BITS:
            self._weight += round(weight * 2**FRACTION_BITS)
            mask = 2**DIGIT_BITS - 1
            self._counts[-1 - DIGITS : -1] = [(self._weight >> (n * DIGIT_BITS)) & mask for n in range(DIGITS)]
        else:
            self._counts[-1] = 1

    def weight(self) -> float:
        """Return the sum of all ranks' weights, after `add_up`. It is NaN if one of them was invalid."""
        *digits, invalid = self._counts[-1 - DIGITS :].tolist()
        if invalid:
            return nan
        total = sum(digit << (n * DIGIT_BITS) for n, digit in enumerate(digits))
        return float(total / 2**FRACTION_BITS)

    def largest(self) -> list[float]:
        """Return the largest magnitude of each tensor on this rank."""
        return self._largest

    @torch.no_grad()
    def end_part(self, *, counts: bool = True) -> None:
        """Add what a micro-batch has changed in the running statistics, and undo it: each begins with the same."""
        for number, now in self._buffers(self._statistics).items():
            before = self._before.get(number)
            if before is None or now.shape != before.shape or now.numel() != self._lengths[number]:
                continue
            if self._may_differ(now, before):
                if counts:
                    self.add(number, _change(before, now))
                now.copy_(before)

    def add_changes(self, changes: Mapping[str, tuple[Tensor, Tensor]]) -> None:
        """Add what a micro-batch has changed in other buffers, given by name with their old and new values."""
        for name, (before, now) in changes.items():
            if now.numel() == self._lengths[self._numbers[name]]:
                self.add(self._numbers[name], _change(before, now))

    def fit(self, largest: Sequence[float], parts: int) -> bool:
        """Choose grids for the largest numbers of all ranks. False: some were rounded to one that did not suit them."""
        room = min(HIGH_BITS, 31 - parts.bit_length())
        self._largest = [*largest]
        self._parts = parts
        self._next = [*self.grids]
        fits = True
        for number, each in enumerate(largest):
            if 0 < each < inf:
                self._next[number] = best = min(FINEST, room - SPARE - frexp(each)[1])
                if self._waits[number]:
                    self.grids[number] = best
                fits &= abs(self.grids[number] - best) <= SPARE
        if not fits:
            self.regrid()
        return fits

    def regrid(self) -> None:
        """Take the grids that `fit` has found best, before the micro-batches are computed again."""
        self.grids = self._next

    @abstractmethod
    def add_up(self, reduce: Callable[[Tensor], object], *, average: bool = False) -> bool:
        """Sum or average over all ranks' micro-batches. False if that all-reduce says so, as somebody was lost."""

    @torch.no_grad()
    def hand_over(self) -> None:
        """Give the parameters their gradients, and the buffers their mean change."""
        for number, (_, parameter) in enumerate(self.named):
            parameter.grad = None
            if self._counts[number]:
                parameter.grad = self._gradient(parameter, self._total(number))
        for number, each in self._buffers(self._owners).items():
            if self._counts[number]:
                change = self._total(number).view(each.shape).to(each.device)
                mean = _base(each) + (change if each.is_floating_point() else change.round())
                each.copy_(torch.where(change == 0, each, mean.to(each.dtype)))
        self.grids = self._next

    def _low_bits(self) -> int:
        return min(LOW_BITS, 31 - self._parts.bit_length())

    def _constants(self, number: int) -> tuple[float, float]:
        """Return the floats whose addition rounds to the scale of the high word, and to that of the low word."""
        coarse = 1.5 * 2.0 ** (23 - self.grids[number])
        return coarse, coarse * 2.0 ** -self._low_bits()

    def _note(self, number: int, magnitude: float) -> None:
        self._largest[number] = max(self._largest[number], magnitude) if magnitude < HUGE else inf

    def _may_differ(self, now: Tensor, before: Tensor) -> bool:
        return not torch.equal(now, before)

    def _conversion(self, number: int, count: int, average: bool) -> tuple[tuple[int, int], float, float]:
        """Return the last arguments of `fixed_to_floats` for `count` terms. The scale is NaN after an overflow."""
        unit = 2.0 ** -self.grids[number]
        finite = self._largest[number] < inf
        low_bits = self._low_bits()
        if finite and count * max(round(self._largest[number] / unit), 2 ** (low_bits - 1)) >= 2**31:
            raise OverflowError(f"{count} backward passes do not fit into one sum: make each a part of its own")
        # Each term has brought the constant's bits along, and int32 has wrapped round.
        bits = np.array(self._constants(number), np.float32).view(np.int32).tolist()
        high, low = ((count * each + 2**31) % 2**32 - 2**31 for each in bits)
        divisor = self._parts if average or number >= len(self.named) else 1
        scale = float(np.float32(unit / divisor)) if finite else nan
        return (high, low), 2.0**-low_bits, scale

    @abstractmethod
    def _total(self, number: int) -> Tensor:
        """A sum's memory as floats."""


class HostSums(WholeSums):
    """Sums in host memory.

    With `in_memory`, where all ranks are on one node, each adds up a share of all ranks' numbers and turns it back into
    floats while it is in the cache, which saves the all-reduce's second half.
    """

    def __init__(self, model: nn.Module, comm: MPI.Comm, held: float, *, in_memory: bool) -> None:
        super().__init__(model, held)
        size = sum(self._lengths)
        ends = np.cumsum(self._lengths, dtype=int)
        self._flat = empty(2 * size + len(self._counts), torch.int32, comm)

        def words(flat: Tensor) -> list[list[NDArray[np.int32]]]:
            return [np.split(flat.numpy()[start : start + size], ends) for start in (0, size)]

        self._high, self._low = words(self._flat)
        self._counts = self._flat.numpy()[2 * size :]
        every = of_all_ranks(self._flat, comm) if in_memory else []
        self._terms = [word for each in every or [self._flat] for word in words(each)]
        """The high and the low words of each rank in turn."""
        self._me = comm.rank if every else 0
        self._kernel = kernel.fixed_point()
        self.begin()

    def begin(self, parts: int = 1) -> None:
        """Start from zero, and from the buffers as they are."""
        super().begin(parts)
        self._waiting: list[tuple[int, NDArray[Any]]] = []

    def add(self, number: int, tensor: Tensor) -> None:
        """Add a micro-batch's gradient of that parameter."""
        values = floats(tensor)
        if self._waits[number]:
            self._waiting.append((number, values))
            largest = np.abs(values).max(initial=0.0)
        else:
            largest = self._round(number, values)
        self._note(number, float(largest))

    def add_up(self, reduce: Callable[[Tensor], object], *, average: bool = False) -> bool:
        """Sum or average over all ranks' micro-batches. False if that all-reduce says so, as somebody was lost."""
        while self._waiting:
            self._round(*self._waiting.pop())
        tensors = len(self._lengths)
        ranks = len(self._terms) // 2
        for number in np.flatnonzero(self._counts[:tensors] == 0).tolist():
            self._high[number][:] = self._low[number][:] = 0
        in_memory = ranks > 1
        counts = torch.from_numpy(self._counts.copy())
        if reduce(counts if in_memory else self._flat) is False:
            return False
        if in_memory:
            self._counts[:] = counts.numpy()
        for number, count in enumerate(self._counts[:tensors].tolist()):
            if count:
                mine = part(self._lengths[number], self._me, ranks)
                words = tuple(each[number][mine.start : mine.stop] for each in self._terms)
                self._kernel.fixed_to_floats(words, *self._conversion(number, count, average))
        return not in_memory or reduce(counts) is not False  # a barrier: all have written their shares

    def _round(self, number: int, values: NDArray[Any]) -> float:
        """Add the values to the sum, and return their largest magnitude."""
        first = not self._counts[number]
        self._counts[number] += 1
        high, low = self._high[number], self._low[number]
        return float(self._kernel.add_fixed(values, high, low, *self._constants(number), first))

    def _total(self, number: int) -> Tensor:
        return torch.from_numpy(self._high[number].view(np.float32))


def dense(tensor: Tensor) -> Tensor:
    """Return a sparse tensor as a dense one, and any other as it is."""
    return tensor.to_dense() if tensor.is_sparse else tensor


def floats(tensor: Tensor) -> NDArray[np.float32]:
    """Its numbers in a row, on the host; not copied if they lie so already."""
    return dense(tensor).float().numpy(force=True).ravel()


def _change(before: Tensor, now: Tensor) -> Tensor:
    return torch.where(now == before, 0.0, now.double() - _base(before))


def _base(buffer: Tensor) -> Tensor:
    """What a buffer's change is counted from; a running minimum begins as infinity."""
    return buffer.double().nan_to_num(0.0, 0.0, 0.0)
