"""Write a checksum for each type, operation and algorithm to bits.json, or compare: `bits.py write|compare`."""

import json
import platform
import sys
from contextlib import suppress
from itertools import product
from pathlib import Path
from zlib import crc32

import numpy as np
import torch
from mpi4py import MPI

import hpcdl
from hpcdl import kernel
from hpcdl.arrays.host import ITEMSIZES, TYPES

comm, FILE, found = MPI.COMM_WORLD, Path("bits.json"), {}
OPS = ("sum", "mean", "min", "max", "prod", "bxor", "land")
ALGORITHMS = (("auto", 37), ("auto", 20011), ("ring", 1003), ("halving_doubling", 1003), ("stream", 20011))


def drawn(dtype, n, values, seed):
    """Return the bytes of n elements. They are made from integers, so that no processor's arithmetic enters."""
    raw = np.random.PCG64(seed).random_raw(2 * n).view(np.uint8)[: n * ITEMSIZES[dtype]].copy()
    width = ITEMSIZES[dtype] // (2 if "complex" in dtype else 1)
    if values == "near 1":  # whose sums round
        raw[width - 1 :: width] = raw[width - 1 :: width] & 0x80 | 0x3F
    elif values == "special":  # zeros, subnormals, infinities and NaNs of both signs
        words = raw.view(f"u{width}")
        sign = words.dtype.type(1 << 8 * width - 1)
        infinity = 0x7F80 if dtype == "bfloat16" else np.array(np.inf, f"f{width}").view(words.dtype)
        which = np.random.PCG64(seed + 99).random_raw(words.size) % 12
        for number, (added, kept) in enumerate(product((0, infinity), (sign, sign | 127))):
            words[which == number] = words[which == number] & kept | added
    return raw & 1 if dtype == "bool" else raw


def as_array(raw, dtype):
    return torch.from_numpy(raw).view(torch.bfloat16) if dtype == "bfloat16" else raw.view(dtype)


for dtype, op, (algorithm, n) in product(sorted(TYPES), OPS, ALGORITHMS):
    for values in ("near 1", "special") if "float" in dtype or "complex" in dtype else ("any",):
        raw = drawn(dtype, n, values, comm.rank)
        with suppress(ValueError, TypeError):  # as for the mean of integers
            hpcdl.allreduce(as_array(raw, dtype), op=op, algorithm=algorithm)
            found[f"{dtype} {op} {algorithm} {n} {values}"] = crc32(raw)
assert all(any(key.startswith(f"{dtype} ") for key in found) for dtype in (*TYPES, "bfloat16"))

for n in (3, 30_001):
    found[f"allgatherv {n}"] = crc32(hpcdl.allgatherv(drawn("int32", n * comm.rank, "any", comm.rank)))

for dtype, n, zeros in product(("float32", "bfloat16", "float16"), (100, 4096, 15360, 131072), (0, 200)):
    raw = drawn(dtype, n, "near 1", n)
    raw.reshape(n, -1)[drawn("uint8", n, "any", 1) < zeros] = 0
    if coded := kernel.pack(dtype, raw):
        kernel.unpack(dtype, coded, decoded := np.empty_like(raw))
        assert (decoded == raw).all()
        found[f"lossless code of {dtype} {n} {zeros}"] = crc32(coded)

assert kernel.NATIVE, kernel.describe()
if sys.argv[1] == "write" and comm.rank == 0:
    FILE.write_text(json.dumps(found))
machines = comm.allgather(platform.machine())
different = found.items() ^ json.loads(FILE.read_text()).items()
assert not different, sorted(different)
comm.Barrier()
if comm.rank == 0:
    print(f"{' '.join(machines)}: {len(found)} results, {'written' if sys.argv[1] == 'write' else 'all equal'}")
