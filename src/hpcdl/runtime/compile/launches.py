"""A script's moves as a GPU's kernel takes them: with several targets, and several in one launch."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from copy import copy
from itertools import product
from typing import NamedTuple

from hpcdl.arrays.vector import widens
from hpcdl.kernel.instructions import Move, Operand
from hpcdl.runtime.compile.script import Script, whole_lines

WORDS = 256
"""The length of the kernel's parameter, in 64-bit words. CUDA allows 512."""
HEADER_WORDS = 2
"""A move takes these, and one for each operand. The last word ends the list."""
MAX_TERMS = MAX_TARGETS = 126


class GpuMove(NamedTuple):
    """As a `Move`, but the result is written to each of the targets."""

    targets: tuple[Operand, ...]
    sources: tuple[Operand, ...]
    length: int
    divisor: int = 1

    @classmethod
    def from_move(cls, move: Move) -> GpuMove:
        """Return a script's move."""
        return cls((move.target,), move.sources, move.length, move.divisor)


def with_few_terms(script: Script) -> Script:
    """Return the script, or a copy in which longer moves than the kernel takes add up in more scratch, in order."""
    lengths = [line.length for line in script.lines if isinstance(line, Move) and len(line.sources) > MAX_TERMS]
    if not lengths:
        return script
    chained = copy(script)
    chained.lines = []
    chained.scratch_bytes = whole_lines(script.scratch_bytes)
    total = chained.reserve(max(lengths), wide=widens(script.dtype, script.op)).operand(0)
    for line in script.lines:
        while isinstance(line, Move) and len(line.sources) > MAX_TERMS:
            chained.lines.append(Move(total, line.sources[:MAX_TERMS], line.length))
            line = line._replace(sources=(total, *line.sources[MAX_TERMS:]))
        chained.lines.append(line)
    return chained


def in_launches(moves: Iterable[GpuMove], itemsize: int) -> Iterator[list[GpuMove]]:
    """Join consecutive moves into launches. A kernel's threads keep no order, so a launch has only independent ones.

    Buffers with different numbers must be different memory.
    """
    launch: list[GpuMove] = []
    words = 0
    for move in moves:
        move_words = HEADER_WORDS + len(move.sources) + len(move.targets)
        if words + move_words >= WORDS or any(_depend(earlier, move, itemsize) for earlier in launch):
            yield launch
            launch, words = [], 0
        launch.append(move)
        words += move_words
    if launch:
        yield launch


def _depend(first: GpuMove, second: GpuMove, itemsize: int) -> bool:
    """Return whether one of two moves writes to bytes that the other reads or writes."""
    for writer, other in ((first, second), (second, first)):
        for target, operand in product(writer.targets, (*other.sources, *other.targets)):
            if target[0] == operand[0]:
                _, lo, hi = bytes_of(target, writer.length, itemsize)
                _, other_lo, other_hi = bytes_of(operand, other.length, itemsize)
                if lo < other_hi and other_lo < hi:
                    return True
    return False


def bytes_of(operand: Operand, length: int, itemsize: int) -> tuple[int, int, int]:
    """Return the buffer of an operand, its first byte, and the byte after its last."""
    buffer, lo, wide = operand
    return buffer, lo, lo + length * (4 if wide else itemsize)
