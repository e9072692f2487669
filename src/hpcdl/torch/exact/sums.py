"""Sums of gradients that do not depend on their order, as they are added in fixed point.

Each element is two 32-bit words: the high one is a multiple of its tensor's scale (its grid), and the low one the
remainder on a much finer scale. One word would not do: Adam gives a rare token's embedding a full step for a gradient a
billion times below the tensor's largest. Nor would a scale for each row, which must be chosen before the step shows
which rows are large.

`index` numbers the trainable parameters and then the buffers. A part is a micro-batch.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from math import frexp, inf, nan
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from hpcdl import kernel
from hpcdl.data import part
from hpcdl.torch.exact.model_state import summable_buffers
from hpcdl.torch.local_shards import require_plain
from hpcdl.torch.memory import empty, of_all_ranks

if TYPE_CHECKING:
    from mpi4py import MPI

HIGH_BITS, LOW_BITS = 22, 20
"""The most bits that a term has in each word. With many micro-batches it has fewer, so that their sum fits."""
SPARE_BITS = 4
"""By how many bits a tensor's largest element may grow or shrink from one step to the next on the same scale."""
FINEST_GRID, HUGE = 100, 2.0**110
"""The high word's finest scale is 2**-100, and numbers above HUGE count as infinite: float32 ends soon after both."""
DIGITS, DIGIT_BITS, FRACTION_BITS = 8, 12, 40
"""The micro-batches' weights are summed in fixed point too, in digits small enough for all ranks' sum to fit 32
bits."""


class FixedPointSums(ABC):
    """The sums over a step's micro-batches of a model's gradients, and of the changes of its running statistics.

    Buffers, and gradients of up to `max_deferred` elements, are deferred: they stay floats until their largest
    magnitude on all ranks is known. Longer gradients are rounded as they arrive, to the grid that fitted the previous
    step.
    """

    takes_shards = False

    def __init__(self, model: nn.Module, max_deferred: float) -> None:
        self.named_parameters = [
            (name, parameter) for name, parameter in model.named_parameters() if parameter.requires_grad
        ]
        if not self.takes_shards:
            require_plain(self.named_parameters)
        if complex_names := [name for name, parameter in self.named_parameters if parameter.is_complex()]:
            raise TypeError(
                f"{complex_names[0]} is complex, and exact sums require real numbers: store it with torch.view_as_real"
            )
        # Every buffer has an index, and so a grid in checkpoints.
        self._buffer_indices = {
            name: index for index, (name, _) in enumerate(model.named_buffers(), len(self.named_parameters))
        }
        self._owners = {self._buffer_indices[name]: owner for name, owner in summable_buffers(model).items()}
        lengths = [self._length(parameter) for _, parameter in self.named_parameters] + [0] * len(self._buffer_indices)
        for index, buffer in self._buffers().items():
            lengths[index] = buffer.numel()
        self._lengths = lengths
        self._is_deferred = [parameter.numel() <= max_deferred for _, parameter in self.named_parameters]
        self._is_deferred += [True] * len(self._buffer_indices)
        self._counts = np.zeros(len(lengths) + DIGITS + 1, np.int32)
        """The number of terms in each sum, then the weight's digits and the number of invalid weights."""
        self.grids = [0] * len(lengths)
        """Each tensor's high words count multiples of 2**-grid."""

    def _length(self, parameter: Tensor) -> int:
        """Return how many of the parameter's elements this rank sums."""
        return parameter.numel()

    def _gradient(self, parameter: Tensor, total: Tensor) -> Tensor:
        """Return a flat sum with the parameter's shape, dtype, device and strides."""
        total = total.view(parameter.shape).to(parameter)
        # Fused optimisers assume that a gradient has its parameter's strides.
        return total if parameter.is_contiguous() else torch.empty_like(parameter).copy_(total)

    def _buffers(self) -> dict[int, Tensor]:
        """Return the averaged buffers by index. Forward may assign new ones; StateGuard refuses unfit ones."""
        buffers = {
            index: module._buffers[key] for index, (module, key) in self._owners.items() if key in module._buffers
        }
        return {index: buffer for index, buffer in buffers.items() if buffer is not None}

    def begin(self, parts: int = 1) -> None:
        """Zero the sums, and snapshot the running statistics. `parts` may be omitted if all gradients are deferred."""
        self._parts = parts
        self._weight = 0
        self._initial_statistics = {index: buffer.detach().clone() for index, buffer in self._buffers().items()}
        self._counts[:] = 0
        self._largest = [0.0] * len(self._lengths)

    @abstractmethod
    def add(self, index: int, tensor: Tensor) -> None:
        """Add a micro-batch's gradient of a parameter, or its change of a buffer."""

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
        """Undo a micro-batch's changes to the running statistics, and add them to the sums if it `counts`."""
        for index, now in self._buffers().items():
            before = self._initial_statistics.get(index)
            if before is None or now.shape != before.shape or now.numel() != self._lengths[index]:
                continue
            if self._may_differ(now, before):
                if counts:
                    self.add(index, _change(before, now))
                now.data.copy_(before)  # a retained graph may have saved it

    def fit(self, largest: Sequence[float], parts: int) -> bool:
        """Choose grids from each tensor's largest magnitude on any rank.

        Return False if a gradient was already rounded to a grid that does not fit: the step must then be computed
        again.
        """
        term_bits = min(HIGH_BITS, 31 - parts.bit_length())
        self._largest = [*largest]
        self._parts = parts
        self._next_grids = [*self.grids]
        fits = True
        for index, magnitude in enumerate(largest):
            if 0 < magnitude < inf:
                self._next_grids[index] = best = min(FINEST_GRID, term_bits - SPARE_BITS - frexp(magnitude)[1])
                if self._is_deferred[index]:
                    self.grids[index] = best
                fits &= abs(self.grids[index] - best) <= SPARE_BITS
        if not fits:
            self.regrid()
        return fits

    def regrid(self) -> None:
        """Switch to the grids that `fit` has chosen, before the micro-batches are computed again."""
        self.grids = self._next_grids

    @abstractmethod
    def add_up(self, reduce: Callable[[Tensor], object], *, average: bool = False) -> bool:
        """Sum or average over all ranks' micro-batches, and convert to floats. Return False if a rank failed."""

    @torch.no_grad()
    def hand_over(self) -> None:
        """Set each parameter's `.grad` to its sum, and add to each buffer its mean change."""
        for index, (_, parameter) in enumerate(self.named_parameters):
            parameter.grad = None
            if self._counts[index]:
                parameter.grad = self._gradient(parameter, self._total(index))
        for index, buffer in self._buffers().items():
            if self._counts[index]:
                change = self._total(index).view(buffer.shape).to(buffer.device)
                mean = _finite_base(buffer) + (change if buffer.is_floating_point() else change.round())
                buffer.data.copy_(torch.where(change == 0, buffer, mean.to(buffer.dtype)))
        self.grids = self._next_grids

    def _low_bits(self) -> int:
        return min(LOW_BITS, 31 - self._parts.bit_length())

    def _rounding_constants(self, index: int) -> tuple[float, float]:
        """Return the floats whose addition rounds to the scale of the high word, and to that of the low word."""
        coarse = 1.5 * 2.0 ** (23 - self.grids[index])
        return coarse, coarse * 2.0 ** -self._low_bits()

    def _record_magnitude(self, index: int, magnitude: float) -> None:
        self._largest[index] = max(self._largest[index], magnitude) if magnitude < HUGE else inf

    def _may_differ(self, current: Tensor, previous: Tensor) -> bool:
        return not torch.equal(current, previous)

    def _conversion_arguments(self, index: int, count: int, average: bool) -> tuple[tuple[int, int], float, float]:
        """Return the arguments of `fixed_to_floats` for a sum of `count` terms.

        They are the bias of the high and the low word, the low word's weight, and the scale, which is NaN after an
        overflow.
        """
        unit = 2.0 ** -self.grids[index]
        finite = self._largest[index] < inf
        low_bits = self._low_bits()
        if finite and count * max(round(self._largest[index] / unit), 2 ** (low_bits - 1)) >= 2**31:
            raise OverflowError(f"{count} backward passes do not fit into one sum: make each a part of its own")
        # Each term has also added the bit pattern of its rounding constant, modulo 2**32.
        bits = np.array(self._rounding_constants(index), np.float32).view(np.int32).tolist()
        high, low = ((count * pattern + 2**31) % 2**32 - 2**31 for pattern in bits)
        divisor = self._parts if average or index >= len(self.named_parameters) else 1
        scale = float(np.float32(unit / divisor)) if finite else nan
        return (high, low), 2.0**-low_bits, scale

    @abstractmethod
    def _total(self, index: int) -> Tensor:
        """Return a sum's high words viewed as floats, which hold the result after `add_up`."""


class HostSums(FixedPointSums):
    """Sums in host memory.

    With `in_memory`, if all ranks are on one node, each adds up a share of all ranks' words in shared memory, and
    converts it to floats while it is in the cache. That saves the all-reduce's second half.
    """

    def __init__(self, model: nn.Module, comm: MPI.Comm, max_deferred: float, *, in_memory: bool) -> None:
        super().__init__(model, max_deferred)
        size = sum(self._lengths)
        ends = np.cumsum(self._lengths, dtype=int)
        self._flat = empty(2 * size + len(self._counts), torch.int32, comm)

        def words(flat: Tensor) -> list[list[NDArray[np.int32]]]:
            return [np.split(flat.numpy()[start : start + size], ends) for start in (0, size)]

        self._high, self._low = words(self._flat)
        self._counts = self._flat.numpy()[2 * size :]
        all_flats = of_all_ranks(self._flat, comm) if in_memory else []
        self._words_of_ranks = [word for flat in all_flats or [self._flat] for word in words(flat)]
        """The high and the low words of each rank in turn."""
        self._rank = comm.rank if all_flats else 0
        self._kernel = kernel.fixed_point()
        self.begin()

    def begin(self, parts: int = 1) -> None:
        """Zero the sums, and snapshot the running statistics."""
        super().begin(parts)
        self._deferred: list[tuple[int, NDArray[Any]]] = []

    def add(self, index: int, tensor: Tensor) -> None:
        """Add a micro-batch's gradient of a parameter, or its change of a buffer."""
        values = host_floats(tensor)
        if self._is_deferred[index]:
            self._deferred.append((index, values))
            largest = float(np.abs(values).max(initial=0.0))
        else:
            largest = self._add_fixed(index, values)
        self._record_magnitude(index, float(largest))

    def add_up(self, reduce: Callable[[Tensor], object], *, average: bool = False) -> bool:
        """Sum or average over all ranks' micro-batches, and convert to floats. Return False if a rank failed."""
        while self._deferred:
            self._add_fixed(*self._deferred.pop())
        tensors = len(self._lengths)
        ranks = len(self._words_of_ranks) // 2
        for index in np.flatnonzero(self._counts[:tensors] == 0).tolist():
            self._high[index][:] = self._low[index][:] = 0
        in_memory = ranks > 1
        counts = torch.from_numpy(self._counts.copy())
        if reduce(counts if in_memory else self._flat) is False:
            return False
        if in_memory:
            self._counts[:] = counts.numpy()
        for index, count in enumerate(self._counts[:tensors].tolist()):
            if count:
                share = part(self._lengths[index], self._rank, ranks)
                words = tuple(of_rank[index][share.start : share.stop] for of_rank in self._words_of_ranks)
                self._kernel.fixed_to_floats(words, *self._conversion_arguments(index, count, average))
        return not in_memory or reduce(counts) is not False  # a barrier: all have written their shares

    def _add_fixed(self, index: int, values: NDArray[Any]) -> float:
        """Round the values to fixed point and add them to the sum. Return their largest magnitude."""
        is_first = not self._counts[index]
        self._counts[index] += 1
        high, low = self._high[index], self._low[index]
        return float(self._kernel.add_fixed(values, high, low, *self._rounding_constants(index), is_first))

    def _total(self, index: int) -> Tensor:
        return torch.from_numpy(self._high[index].view(np.float32))


def dense(tensor: Tensor) -> Tensor:
    """Return a sparse tensor as a dense one, and any other as it is."""
    return tensor.to_dense() if tensor.is_sparse else tensor


def host_floats(tensor: Tensor) -> NDArray[np.float32]:
    """Return the elements as a flat float32 array on the host, without a copy if possible."""
    return dense(tensor).float().numpy(force=True).ravel()


def _change(previous: Tensor, current: Tensor) -> Tensor:
    return torch.where(current == previous, 0.0, current.double() - _finite_base(previous))


def _finite_base(buffer: Tensor) -> Tensor:
    """Return the value that a buffer's change is measured from: 0 where it is not finite, as in a new minimum."""
    return buffer.double().nan_to_num(0.0, 0.0, 0.0)
