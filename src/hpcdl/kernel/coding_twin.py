"""A lossless code for floats in NumPy; coding.c gives the same bytes.

Gradients shrink because neighbours have similar exponents, and because those of autocast, and their sums, end in zero
bits. The array is cut into blocks of `BLOCK` elements. The code of a block is, in this order:

- a sequence with each element's kind: 1 for +0, 2 for -0, else 0. The rest describes only the elements of kind 0;
- a byte for each `GROUP` of them: the mean of their exponents, rounded up. The exponent is the 8 bits after the sign,
  also in float16;
- a sequence with each exponent's distance from that mean, modulo 256, where 0, -1, 1, -2, ... become 0, 1, 2, 3, ...;
- a sequence with the sign and the 7 bits after the exponent;
- for float32, a sequence for each of the two remaining bytes, bit-reversed so that trailing zeros make small numbers.

A sequence of bytes, whose length the reader knows, has an adaptive Golomb-Rice code: one byte names a step, and then
follows, with masks packed from the lowest bit:

- `ZEROS`: nothing, since all are zero;
- `RAW`: the bytes;
- `LOW_BITS`: a mask of their lowest bits, and the sequence of their halves;
- `NONZERO`: a mask of those that are not zero, and the sequence of these, each less 1;
- `SPARSE`: the same, but the mask's bytes are a sequence too.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

Bytes = NDArray[np.uint8]

BLOCK, GROUP, MIN_LENGTH, MAX_DEPTH = 4096, 64, 16, 32
ZEROS, RAW, LOW_BITS, NONZERO, SPARSE = range(5)
SIZES = {"float32": 4, "bfloat16": 2, "float16": 2}
_REVERSED = np.packbits(np.unpackbits(np.arange(256, dtype=np.uint8)), bitorder="little")


def pack(dtype: str, raw: Any) -> bytes | None:
    """Return the code of a buffer, or None if it does not shrink. Give up as soon as the blocks so far have not."""
    coded = bytearray()
    done = 0
    for block in _blocks(dtype, raw):
        coded += b"".join(_put_block(block))
        done += block.nbytes
        if len(coded) >= done:
            return None
    return bytes(coded) or None


def unpack(dtype: str, coded: Any, raw: Any) -> None:
    """Decode into the buffer `raw`. Raise ValueError unless `coded` is a code of exactly that length."""
    reader = _Reader(np.frombuffer(coded, np.uint8))
    blocks = _blocks(dtype, raw)
    try:
        for block in blocks:
            block[:] = _take_block(reader, len(block), block.itemsize)
        if not len(reader.left):
            return
    except _Malformed:
        pass
    lengths = [memoryview(each).nbytes for each in (coded, raw)]
    raise ValueError(f"these {lengths[0]} bytes are not the code of {lengths[1]} bytes of {dtype}")


def _blocks(dtype: str, raw: Any) -> list[NDArray[Any]]:
    data = np.frombuffer(raw, np.uint8)
    if dtype not in SIZES or len(data) % SIZES[dtype]:
        raise ValueError(
            f"the code takes whole elements of float32, bfloat16 or float16, got {len(data)} bytes of {dtype}"
        )
    words = data.view(f"u{SIZES[dtype]}")
    return [words[start : start + BLOCK] for start in range(0, len(words), BLOCK)]


def _put_block(words: NDArray[Any]) -> Iterator[bytes]:
    bits = 8 * words.itemsize
    zero = words << 1 == 0
    yield from _put_bytes((zero * (1 + (words >> bits - 1))).astype(np.uint8))
    words = words[~zero]
    high = words >> bits - 16
    exponents = (high >> 7).astype(np.uint8)
    groups = np.concatenate([exponents, exponents[-1:].repeat(-len(words) % GROUP)]).reshape(-1, GROUP)
    centres = ((groups.sum(axis=1) + GROUP - 1) // GROUP).astype(np.uint8)
    yield centres.tobytes()
    distances = (exponents - centres.repeat(GROUP)[: len(words)]).view(np.int8)
    yield from _put_bytes((distances << 1 ^ distances >> 7).view(np.uint8))
    yield from _put_bytes((high >> 8 & 0x80 | high & 0x7F).astype(np.uint8))
    for shift in range(bits - 24, -1, -8):
        yield from _put_bytes(_REVERSED.take((words >> shift).astype(np.uint8)))


def _put_bytes(values: NDArray[Any]) -> Iterator[bytes]:
    n = len(values)
    count = np.count_nonzero(values)
    dense = 8 * count > 5 * n  # from about here on, a Rice code gains by one more plain bit
    if not count:
        yield bytes([ZEROS])
    elif n < MIN_LENGTH or (dense and 4 * np.count_nonzero(values & 0x80) > n):
        yield bytes([RAW]) + values.tobytes()
    elif dense:
        yield bytes([LOW_BITS]) + np.packbits(values & 1, bitorder="little").tobytes()
        yield from _put_bytes(values >> 1)
    else:
        mask = np.packbits(values, bitorder="little")
        yield from (bytes([SPARSE]), *_put_bytes(mask)) if 8 * count < n else (bytes([NONZERO]), mask.tobytes())
        yield from _put_bytes(values.compress(values != 0) - np.uint8(1))


class _Malformed(Exception):
    """The bytes are no code."""


class _Reader:
    """The bytes of a code that are yet to be read."""

    def __init__(self, coded: Bytes) -> None:
        self.left = coded

    def take(self, n: int) -> Bytes:
        if n > len(self.left):
            raise _Malformed
        taken, self.left = self.left[:n], self.left[n:]
        return taken


def _take_block(reader: _Reader, n: int, size: int) -> NDArray[np.uint32]:
    kinds = _take_bytes(reader, n)
    kept = n - int(np.count_nonzero(kinds))
    centres = reader.take(-(-kept // GROUP)).repeat(GROUP)[:kept]
    distances = _take_bytes(reader, kept)
    exponents = centres + (distances >> 1 ^ -(distances & 1))
    first = _take_bytes(reader, kept).astype(np.uint32)
    values = (first & 0x80) << 8 | exponents.astype(np.uint32) << 7 | first & 0x7F
    for _ in range(size - 2):
        values = values << 8 | _REVERSED.take(_take_bytes(reader, kept))
    words: NDArray[Any] = (kinds == 2).astype(np.uint32) << 8 * size - 1
    words[kinds == 0] = values
    return words


def _take_bytes(reader: _Reader, n: int, depth: int = 0) -> Bytes:
    step = reader.take(1)[0]
    if depth == MAX_DEPTH or step > SPARSE:
        raise _Malformed
    if step == ZEROS:
        return np.zeros(n, np.uint8)
    if step == RAW:
        return reader.take(n)
    mask = _take_bytes(reader, -(-n // 8), depth + 1) if step == SPARSE else reader.take(-(-n // 8))
    values = np.unpackbits(mask, count=n, bitorder="little")
    if step == LOW_BITS:
        values |= _take_bytes(reader, n, depth + 1) << 1
    else:
        places = np.flatnonzero(values.view(bool))
        values[places] += _take_bytes(reader, len(places), depth + 1)
    return values
