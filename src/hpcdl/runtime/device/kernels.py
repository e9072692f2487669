"""The moves of a script as kernel launches of CuPy or torch.

Their memory is allocated, and CuPy's kernels are compiled and loaded, before the check: so a failure is raised on all
ranks.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from copy import copy
from functools import cache, partial
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

from hpcdl.arrays.device import Device
from hpcdl.arrays.host import ITEMSIZES, Action, Array, DeviceMemory
from hpcdl.arrays.vector import AnyFamily, Vector, widens
from hpcdl.kernel.arithmetic import UFUNCS
from hpcdl.kernel.instructions import SCRATCH, Move, Operand
from hpcdl.runtime.compile.rounds import ALIGNMENT
from hpcdl.runtime.compile.script import Script


class _Needs(NamedTuple):
    """What a library's kernels need for a script, besides the script's own buffers."""

    accumulator_bytes: int
    """The room for partial sums, where terms are combined two at a time."""
    divisor: int
    """The number by which a mean is divided; 1 if nothing is."""
    samples: Collection[Move]
    """A short move in the scratch for each kernel that the library compiles."""
    loaded_on: set[Device]
    """The GPUs on which those kernels have been loaded."""


SAMPLE_LENGTH, SAMPLE_BYTES = 2, 32
"""The elements of each operand of a sample, and the room for them."""


_needs: WeakKeyDictionary[Script, dict[AnyFamily, _Needs]] = WeakKeyDictionary()
_loaded: set[tuple[Device, str, str | None, Move]] = set()
"""The samples that have been launched, each with its GPU, type and reduction."""


class Kernels:
    """Launches a script's copies and reductions on a call's GPU arrays.

    CuPy takes one kernel for a reduction of up to 64 terms. torch takes one for each addition.
    """

    def __init__(
        self,
        script: Script,
        device: Device,
        x: Vector,
        out: Vector,
        scratch_bytes: int,
        allocate: Callable[[int], DeviceMemory],
    ) -> None:
        """Allocate scratch, with an accumulator if a sum has too many terms for one kernel, and load the kernels."""
        self._script = script
        self._family = x.family  # the array library: CuPy or torch
        needs = _needs_of(script, x.family)
        self._accumulator_offset = -(-scratch_bytes // ALIGNMENT) * ALIGNMENT
        self.scratch_bytes = scratch_bytes
        if needs.accumulator_bytes:
            self.scratch_bytes = self._accumulator_offset + needs.accumulator_bytes
        self.memories: list[Any] = [x.device, out.device, allocate(self.scratch_bytes)]
        """The GPU memory of the script's buffers: x, out and the scratch."""
        self._divisor = None
        # A mean divides by this constant, which torch needs in GPU memory.
        if needs.divisor != 1:
            self._divisor = _divisor(device, x.family, _sum_type(script), needs.divisor)
        self._launches: dict[Move, list[Action]] = {}
        if device not in needs.loaded_on:
            for sample in needs.samples:
                self._load(device, sample)
            needs.loaded_on.add(device)

    def _load(self, device: Device, sample: Move) -> None:
        """Make the library compile and load a sample's kernels, by launching them on a little memory of their own."""
        key = device, self._script.dtype, self._script.op, sample
        if key not in _loaded:
            trial = copy(self)
            trial._accumulator_offset = SAMPLE_BYTES * (1 + len(sample.sources))
            with device.using_stream(device.communication_stream()):
                trial.memories = [
                    None,
                    None,
                    self._family.device(device.empty(trial._accumulator_offset + SAMPLE_BYTES)),
                ]
                for launch in trial._bind(sample):
                    launch()
            _loaded.add(key)

    def launch(self, move: Move) -> None:
        """Launch the kernels of one copy or reduction. The communication stream must be current."""
        # Create its array views at first use, not in advance: that work then overlaps with the first messages.
        if move not in self._launches:
            self._launches[move] = self._bind(move)
        for launch in self._launches[move]:
            launch()

    def _bind(self, move: Move) -> list[Action]:
        """Return the functions that launch the kernels of one copy or reduction, in order.

        The array library (`family`) reduces up to `fused_terms` terms in one kernel, or else two. Partial sums go to
        the target if that can hold them, and else to an accumulator in the scratch.
        """
        script = self._script
        family = self._family
        views: dict[tuple[int, bool], Array] = {}

        def view(operand: Operand) -> Array:
            """Return an operand as an array. CuPy would copy an input that is another view of the output's memory."""
            buffer, offset, is_float32 = operand
            memory = self.memories[buffer]
            dtype = "float32" if is_float32 else script.dtype
            array = memory.view(offset, offset + move.length * ITEMSIZES[dtype], dtype)
            return views.setdefault((memory.address + offset, is_float32), array)

        target = view(move.target)
        terms = [view(source) for source in move.sources]
        if _is_copy(move):
            return [family.copier(target, terms[0])]
        total, max_terms = target, family.fused_terms
        if len(terms) > max_terms and _needs_accumulator(move, script):
            total = view((SCRATCH, self._accumulator_offset, widens(script.dtype, script.op)))
        if not max_terms:
            return self._bind_pairwise(move, target, terms, total)
        launches = []
        while len(terms) > max_terms:
            launches.append(family.reducer(str(script.op), script.dtype, total, terms[:max_terms], 1))
            terms[:max_terms] = [total]
        return [*launches, family.reducer(str(script.op), script.dtype, target, terms, move.divisor)]

    def _bind_pairwise(self, move: Move, target: Array, terms: list[Array], total: Array) -> list[Action]:
        """Return launches that combine the terms two at a time in `total`, divide, and leave the result in `target`."""
        script = self._script
        family = self._family
        combine = family.ufunc(UFUNCS[str(script.op)])
        steps = [(combine, term) for term in terms[1:]]
        if move.divisor != 1:
            steps.append((family.ufunc("true_divide"), self._divisor))
        launches = []
        current = terms[0]
        if widens(script.dtype, script.op) and not any(is_float32 for _, _, is_float32 in move.sources[:2]):
            launches.append(family.copier(total, current))  # the library would compute in 16 bits
            current = total
        for number, (function, operand) in enumerate(steps, 1):
            result = target if number == len(steps) and target.dtype == total.dtype else total
            launches.append(partial(function, current, operand, out=result))
            current = result
        if current is not target:
            launches.append(family.copier(target, current))
        return launches


def _needs_of(script: Script, family: AnyFamily) -> _Needs:
    """Return the script's `_Needs` for an array library. It is cached, since every call would else scan the lines."""
    try:
        return _needs[script][family]
    except KeyError:
        pass
    moves = [line for line in script.lines if isinstance(line, Move)]
    unfused = [move for move in moves if len(move.sources) > family.fused_terms]
    longest = max((move.length for move in unfused if _needs_accumulator(move, script)), default=0)
    divisor = max((move.divisor for move in moves), default=1)
    samples = dict.fromkeys(map(_sample_of, moves if family.compiles_kernels else ()))
    needs = _Needs(longest * ITEMSIZES[_sum_type(script)], divisor, samples, set())
    _needs.setdefault(script, {})[family] = needs
    return needs


def _sample_of(move: Move) -> Move:
    """Return a short move in the scratch that takes the same kernels."""
    operands = move.target, *move.sources
    target, *sources = ((SCRATCH, SAMPLE_BYTES * place, wide) for place, (_, _, wide) in enumerate(operands))
    return Move(target, tuple(sources), SAMPLE_LENGTH, min(move.divisor, 2))


def _needs_accumulator(move: Move, script: Script) -> bool:
    """Return whether a move's target cannot hold its partial sums: it is too narrow, or may be a later term."""
    buffer, _, is_float32 = move.target
    if _is_copy(move):
        return False
    if widens(script.dtype, script.op) and not is_float32:
        return True
    # In place, x and out are the same memory.
    return any(term == move.target or SCRATCH not in (buffer, term[0]) for term in move.sources[2:])


def _is_copy(move: Move) -> bool:
    """Return whether a move only copies or converts."""
    return len(move.sources) == move.divisor == 1


def _sum_type(script: Script) -> str:
    """Return the type in which a collective's terms are combined: float32 for sums and products of 16-bit floats."""
    return "float32" if widens(script.dtype, script.op) else script.dtype


@cache
def _divisor(device: Device, family: AnyFamily, dtype: str, number: int) -> Any:
    """Return the operand by which the library divides an array of this type. torch needs it in GPU memory."""
    with device.using_stream(device.communication_stream()):
        return family.divisor(family.empty(device.empty(0), 0, dtype), number)
