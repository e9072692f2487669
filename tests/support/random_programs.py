"""mpiexec -n 3 python tests/support/random_programs.py

Seeded random programs of all public collectives, checked against NumPy. Every program is legal in MPI: all ranks start
their calls in one global order, and each rank waits for its non-blocking calls when and in the order it likes.
Right: every program ends, every result is NumPy's, all ranks have the same bits, and no byte outside a result changes.
The status is 1 for a wrong result or an unexpected error; a program that hangs prints its stack and ends the job.

--seeds 5:6 --verbose repeats one program. --torch adds tensors and bfloat16. HPCDL_KERNEL=0, HPCDL_SHARED=0 and
HPCDL_NODES=2+1 choose the other paths. --also takes more that MPI allows, separated by commas:
  cold    the first collective on a communicator comes wherever the program has it, not in a warm-up
  block   the program blocks in MPI calls of its own while hpcdl's non-blocking calls are in flight
  free    a communicator is freed while non-blocking calls on it are in flight
  swap    two non-blocking calls on different communicators are started in either order
  shares  segments are short, and streamed all-reduces spare other nodes from call to call
  tags    MPI has only a few dozen tags, so they come round while calls and plans are live
"""

import argparse
import faulthandler
import gc
import json
import math
import random
import sys
import threading
import time
import traceback
import zlib
from collections import Counter

import numpy as np
from limits import HANG_S
from mpi4py import MPI

import hpcdl

parser = argparse.ArgumentParser()
parser.add_argument("--seeds", default="0:20")
parser.add_argument("--seconds", type=float, default=1e9, help="start no program after this time")
parser.add_argument("--steps", type=int, default=50)
parser.add_argument("--patience", type=float, default=HANG_S, help="seconds after which a program counts as hanging")
parser.add_argument("--also", default="")
parser.add_argument("--torch", action="store_true")
parser.add_argument("--threads", action="store_true", help="three programs at once always, not for every fourth seed")
parser.add_argument("--verbose", action="store_true")
ARGS = parser.parse_args()
ALSO = set(ARGS.also.split(","))
if ARGS.torch:
    import torch
if "shares" in ALSO:
    from hpcdl.runtime.compile import messages, straggler_votes, streamed
    from hpcdl.tuning import sparing, streaming

    def count_at_random(tally, votes):
        tally.chance = getattr(tally, "chance", None) or random.Random(0)
        size = len(next(iter(votes.values())).took_us)
        places = tally.chance.sample(range(size), tally.chance.randrange(size - 1))
        tally.spared = {place: tally.chance.choice(["slow", "late"]) for place in places}

    sparing.Tally.count = count_at_random
    streamed.EAGER_BYTES = messages.PIPELINED_BYTES = messages.FORWARDED_BYTES = 2048
    streaming.LEAST_BYTES = streaming.LEAST_PART_BYTES = straggler_votes.LEAST_BYTES = 4096
if "tags" in ALSO:
    from hpcdl.comm import start_and_wait

    start_and_wait.tags = lambda: 48

WORLD = MPI.COMM_WORLD
np.seterr(all="ignore")
INTEGERS = [f"{sign}int{bits}" for sign in ("", "u") for bits in (8, 16, 32, 64)]
FLOATS = ["float16", "float32", "float32", "float32", "float64"] + ["bfloat16"] * ARGS.torch
DTYPES = INTEGERS + FLOATS * 2 + ["bool", "complex64", "complex128"]
OPAQUE = "S5"  # which can only be moved
SCANS = ("scan", "exscan")
REDUCING = ("allreduce", "reduce", "reduce_scatter", *SCANS)
PAIRWISE = ("gather", "scatter", "alltoall", "allgatherv", "alltoallv", "gatherv", "scatterv")
ON_INTEGERS = {"band": np.bitwise_and, "bor": np.bitwise_or, "bxor": np.bitwise_xor}
ON_INTEGERS |= {"land": np.logical_and, "lor": np.logical_or, "lxor": np.logical_xor}
COLLECTIVES = ("allreduce",) * 4 + REDUCING + ("allgather", "broadcast") + PAIRWISE
NOISE = np.random.default_rng(0).integers(0, 256, 48 << 20, np.uint8)
FILLER = 0xA5
counts, problems = Counter(), []


# ---- values


def stored(dtype):
    return np.dtype("uint16" if dtype == "bfloat16" else dtype)


def encode(values, dtype):
    if dtype != "bfloat16":
        return values.astype(dtype)
    bits = np.ascontiguousarray(values, np.float32).view(np.uint32)
    return ((bits + 0x7FFF + ((bits >> 16) & 1)) >> 16).astype(np.uint16)


def decode(values, dtype):
    return (values.astype(np.uint32) << 16).view(np.float32) if dtype == "bfloat16" else values


def values_of(key, rank, n, dtype, op, style):
    """A rank's n elements, which any rank can compute."""
    at = zlib.crc32(f"{key} {rank}".encode()) % (1 << 20) * 8
    if dtype in INTEGERS and op in ("land", "lor", "lxor"):
        return (NOISE[at : at + n] % 3).astype(dtype) << (8 * stored(dtype).itemsize - 3)
    if dtype in (*INTEGERS, OPAQUE):
        return NOISE[at : at + n * stored(dtype).itemsize].view(dtype)
    raw = NOISE[at : at + n]
    if dtype == "bool":
        return raw > 127
    if op == "prod":
        table = np.resize(np.array([1, -1, 2, 0.5, -2, 1, 1], np.float32), 256)
    elif style == "rough":
        table = np.sin(np.arange(256, dtype=np.float64) * 1.7)
    else:
        table = (np.arange(256) % 17 - 8).astype(np.float32)
    if dtype.startswith("complex"):
        table = table * np.resize(np.array([1, 1j, -1j]), 256)
    elif style == "odd":
        table[:3] = np.nan, np.inf, -np.inf
    return encode(table, dtype)[raw]


def reduced(parts, dtype, op):
    if dtype == "bool":
        op = {"sum": "bor", "max": "bor", "prod": "band", "min": "band"}.get(op, op)
    functions = {"sum": np.add, "mean": np.add, "prod": np.multiply, "min": np.minimum, "max": np.maximum}
    function = (functions | ON_INTEGERS)[op]
    parts = [decode(each, dtype).astype(np.float32) if dtype.endswith("float16") else each for each in parts]
    total = parts[0]
    for each in parts[1:]:
        total = function(total, each)
    return encode(total / len(parts) if op == "mean" else total, dtype)


def same(got, expected, dtype, exact):
    got, expected = got.reshape(-1), expected.reshape(-1)
    if got.shape != expected.shape or got.dtype != expected.dtype:
        return False
    if got.tobytes() == expected.tobytes():
        return True
    got, expected = decode(got, dtype), decode(expected, dtype)
    if dtype in (*INTEGERS, "bool", OPAQUE):
        return False
    if exact:
        return np.array_equal(got, expected, equal_nan=True)
    error = {"float16": 2e-3, "bfloat16": 2e-2, "float64": 1e-14, "complex128": 1e-14}.get(dtype, 2e-6)
    return np.allclose(got, expected, rtol=error, atol=error, equal_nan=True)


def as_numpy(x):
    if ARGS.torch and isinstance(x, torch.Tensor):
        return x.view(torch.int16).numpy().view(np.uint16) if x.dtype == torch.bfloat16 else x.numpy()
    return np.asarray(x)


def share(n, rank, size):
    each, more = divmod(n, size)
    low = rank * each + min(rank, more)
    return slice(low, low + each + (rank < more))


class Buffer:
    """An array in some layout, inside memory whose other bytes must not change."""

    def __init__(self, choose, shape, dtype, memory=None):
        kind, n = stored(dtype), math.prod(shape)
        tensor = dtype == "bfloat16" or (ARGS.torch and dtype != OPAQUE and choose.random() < 0.4)
        layouts = ["plain"] * 6 + ["strided", "transposed"] + ["reversed", "unaligned", "memoryview"] * (not tensor)
        self.layout = "shared" if memory is not None else choose.choice(layouts) if shape and n else "plain"
        wide = n * kind.itemsize * (2 if self.layout == "strided" else 1)
        margin = 64 if memory is not None else 64 + 16 * choose.randrange(4)
        margin += self.layout == "unaligned"
        self.memory = np.empty(wide + 192, np.uint8) if memory is None else memory[: wide + 192]
        self.memory[:] = FILLER
        flat = self.memory[margin : margin + wide].view(kind)
        flat = flat[::2] if self.layout == "strided" else flat[::-1] if self.layout == "reversed" else flat
        self.array = flat.reshape(shape[::-1]).T if self.layout == "transposed" else flat.reshape(shape)
        self.given = self.array
        if tensor:
            self.given = torch.from_numpy(self.array.view(np.int16) if dtype == "bfloat16" else self.array)
            self.given = self.given.view(torch.bfloat16) if dtype == "bfloat16" else self.given
        elif self.layout == "memoryview":
            self.given = memoryview(self.array)

    def put(self, values):
        self.array[...] = values.reshape(self.array.shape)

    def is_alone(self):
        """Whether nothing around the array was written."""
        kept = self.array.copy()
        self.put(np.full(self.array.size * self.array.itemsize, FILLER, np.uint8).view(self.array.dtype))
        alone = (self.memory == FILLER).all()
        self.put(kept)
        return alone


# ---- programs


class Group:
    def __init__(self, members, comm):
        self.members, self.comm, self.size = members, comm, len(members)
        self.rank = members.index(WORLD.rank) if comm else None
        self.freed = False


class Call:
    """One collective's arguments. What all ranks must agree on comes from `common`, the rest from `own`."""

    def __init__(self, common, group, sizes):
        self.group, size = group, group.size
        self.name, self.dtype = common.choice(COLLECTIVES), common.choice(DTYPES)
        self.op, self.root, self.style = None, common.randrange(size), common.choice(["exact"] * 3 + ["rough", "odd"])
        if self.name in REDUCING:
            ops = ["sum"] * 3 + ["prod"] + ["min", "max"] * (not self.dtype.startswith("complex"))
            self.op = common.choice(ops + ([*ON_INTEGERS] if self.dtype in (*INTEGERS, "bool") else ["mean"]))
        elif common.random() < 0.2:
            self.dtype = OPAQUE
        names = ["shared", "radix", "direct"] if self.name in PAIRWISE else [*hpcdl.algorithms(), "native", "by_node"]
        if self.name in SCANS:
            names = ["shared", "radix", "doubling", "chain"]
        elif self.name not in PAIRWISE:
            names += [f"by_node:{common.choice(['ring', 'circulant', 'direct', 'tree', 'doubling', 'folded'])}"] * 2
            names += [f"by_node:{common.choice(['stream', 'chain'])}", "by_master:stream"]
        self.algorithm = "auto" if common.random() < 0.5 else common.choice(names)
        if self.algorithm == "native" and (self.name != "allreduce" or self.dtype.endswith("float16")):
            self.algorithm = "auto"
        n = max(0, common.choice(sizes) // stored(self.dtype).itemsize + common.choice([0, 0, 0, -1, 1, size, -size]))
        columns = common.choice([(), (), (), (3,), (2, 5)])
        rows = n // math.prod(columns)
        if self.name in PAIRWISE:
            rows //= size
        self.shape = () if rows == 1 and self.name in ("allreduce", "reduce", "broadcast") else (rows, *columns)
        self.rows = [[common.choice([0, rows, common.randint(0, rows)]) for _ in range(size)] for _ in range(size)]
        self.out, self.counted = common.random() < 0.4, common.random() < 0.5
        self.shared = common.choice([None] * 4 + ["alike", "alike", "apart", "some"])
        self.knowing = [common.random() < 0.4 or (self.name, rank) == ("scatterv", self.root) for rank in range(size)]
        n = math.prod(self.shape)
        self.edges = [0, *sorted(common.choice([0, n, common.randint(0, n)]) for _ in range(size - 1)), n]

    def __str__(self):
        words = self.name, self.op, self.dtype, self.shape, self.algorithm, f"root={self.root} out={self.out}"
        return f"{' '.join(map(str, words))} shared={self.shared} {self.style} on {self.group.members}"

    def input_shape(self, rank):
        size, (rows, *columns) = self.group.size, self.shape or (1,)
        if self.name in ("scatter", "alltoall"):
            return (rows * size, *columns)
        if self.name.endswith("v"):
            return (self.rows[rank][0] if "gather" in self.name else sum(self.rows[rank]), *columns)
        if self.name == "allgather" and self.out:
            piece = share(math.prod(self.shape), rank, size)
            return (piece.stop - piece.start,)
        return self.shape

    def input(self, key, rank):
        shape = self.input_shape(rank)
        return values_of(key, rank, math.prod(shape), self.dtype, self.op, self.style).reshape(shape)

    def expected(self, key):
        me, size, name = self.group.rank, self.group.size, self.name
        if (name in ("reduce", "gather", "gatherv") and me != self.root) or (name, me) == ("exscan", 0):
            return None
        if name == "broadcast":
            return self.input(key, self.root)
        if name == "scatter":
            return np.split(self.input(key, self.root), size)[me]
        if name == "scatterv":
            return np.split(self.input(key, self.root), np.cumsum(self.rows[self.root]))[me]
        parts = [self.input(key, rank) for rank in range({"scan": me + 1, "exscan": me}.get(name, size))]
        if name in REDUCING:
            total = reduced([each.reshape(-1) for each in parts], self.dtype, self.op)
            mine = slice(*self.edges[me : me + 2]) if self.counted else share(total.size, me, size)
            return total[mine] if name == "reduce_scatter" else total.reshape(self.shape)
        if name == "allgather":
            if not self.out:
                parts = [each.reshape(-1)[share(each.size, rank, size)] for rank, each in enumerate(parts)]
            return np.concatenate(parts).reshape(self.shape)
        if name == "alltoall":
            parts = [np.split(each, size)[me] for each in parts]
        if name == "alltoallv":
            parts = [each[sum(row[:me]) : sum(row[: me + 1])] for each, row in zip(parts, self.rows, strict=True)]
        return np.concatenate(parts)


class Bound:
    """A call with this rank's arrays."""

    def __init__(self, program, call, memory):
        self.program, self.call, own = program, call, program.own
        self.x = Buffer(own, call.input_shape(call.group.rank), call.dtype, memory)
        like = call.expected("shape") if call.out else None
        self.out = None if like is None else Buffer(own, like.shape, call.dtype)
        self.plan = self.work = None

    def invoke(self, prefix):
        call, options = self.call, {"algorithm": self.call.algorithm}
        if self.out:
            options["out"] = self.out.given
        elif call.name == "allgather":
            options["out"] = self.x.given
        if call.op:
            options["op"] = call.op
        if call.name in ("reduce", "broadcast", "gather", "scatter", "gatherv", "scatterv"):
            options["root"] = call.root
        if call.name == "allgatherv" and call.counted:
            options["counts"] = [row[0] for row in call.rows]
        if call.name in ("gatherv", "scatterv") and call.knowing[call.group.rank]:
            options["counts"] = [row[0] for row in call.rows] if call.name == "gatherv" else call.rows[call.root]
        if call.name == "reduce_scatter" and call.counted:
            options["counts"] = np.diff(call.edges)
        if call.name == "alltoallv":
            return hpcdl.alltoallv(self.x.given, call.rows[call.group.rank], call.group.comm, **options)[0]
        return getattr(hpcdl, prefix + call.name)(self.x.given, comm=call.group.comm, **options)

    def fill(self, key):
        self.key = key
        self.x.put(self.call.input(key, self.call.group.rank))

    def check(self, result):
        call, expected, wrong = self.call, self.call.expected(self.key), []
        exact = not call.op or (call.op != "mean" and call.style != "rough")
        in_place = not self.out and call.name not in PAIRWISE and expected is not None
        if (result is None) != (expected is None):
            wrong.append("None is returned or not")
        elif expected is not None:
            if not same(as_numpy(result), expected, call.dtype, exact):
                wrong.append("the result differs from NumPy's")
            holder = self.out or (self.x if in_place and call.name != "reduce_scatter" else None)
            if holder and not same(holder.array, expected, call.dtype, exact):
                wrong.append("the array does not hold the result")
            if call.name == "allreduce":
                self.program.bits[self.key] = zlib.crc32(as_numpy(result).tobytes())
        if not in_place and self.x.array.tobytes() != call.input(self.key, call.group.rank).tobytes():
            wrong.append("x has changed")
        if not all(each.is_alone() for each in (self.x, self.out) if each):
            wrong.append("bytes outside the array were written")
        counts["checked"] += 1
        if wrong:
            layouts = [(each.layout, type(each.given).__name__) for each in (self.x, self.out) if each]
            problems.append(f"{self.key}, rank {WORLD.rank}: {call} {layouts}: {'; '.join(wrong)}")
            print(problems[-1], flush=True)


class Program:
    def __init__(self, name):
        self.name, self.common, self.own = name, random.Random(name), random.Random(f"{name} {WORLD.rank}")
        self.groups, self.flying, self.plans, self.calls, self.bits, self.standing = [], [], [], [], {}, []
        common = self.common
        for number in range(common.randint(1, 4)):
            members = common.sample(range(WORLD.size), WORLD.size if number == 0 else common.randint(1, WORLD.size))
            members = sorted(members) if common.random() < 0.6 else members
            inside = WORLD.rank in members
            comm = WORLD.Split(0 if inside else MPI.UNDEFINED, members.index(WORLD.rank) if inside else 0)
            self.groups.append(Group(members, comm if inside else None))
            if inside and "cold" not in ALSO:
                hpcdl.barrier(comm)
            if inside:  # a receive that would take any message of hpcdl's that strayed here
                self.standing.append(comm.Irecv(bytearray(64), MPI.ANY_SOURCE, 31000))
        powers = [common.choice([0, 3, 6, 9, 12, 13, 14, 14, 15, 16, 17, 18]) for _ in range(5)]
        self.sizes = [1 << each for each in powers] + [common.randrange(70000), 0, 1 << common.randint(18, 22)]

    def shared_memory(self, call, owner):
        """A piece of a new array from hpcdl.empty of some group, or None."""
        if not call.shared or not owner.comm:
            return None
        need = max(math.prod(call.input_shape(rank)) for rank in range(call.group.size)) * stored(call.dtype).itemsize
        memory = hpcdl.empty(need + 1024, "uint8", owner.comm)
        counts["empty"] += 1
        if call.shared == "some" and self.own.random() < 0.5:
            return None
        return memory[64 * self.own.randrange(4) if call.shared == "apart" else 0 :]

    def refused(self, call, error):
        """A named algorithm that cannot serve a call is refused on all ranks; nothing else may be."""
        if call.algorithm == "auto" or not isinstance(error, ValueError) or call.algorithm[:4] not in str(error):
            raise RuntimeError(f"{self.name}: {call}") from error
        counts["refused"] += 1

    def end(self, bound):
        self.flying.remove(bound)
        work, bound.work = bound.work, None
        if self.own.random() < 0.3:
            while not work.is_completed():
                time.sleep(0)
        try:
            result = work.result()
        except Exception as error:
            self.refused(bound.call, error)
            return
        if bound.call:
            bound.check(result)

    def drain(self):
        while self.flying:
            self.end(self.own.choice(self.flying))

    def start(self, bound, work):
        bound.work = work
        self.flying.append(bound)

    def collective(self, key, group, forms=("", "", "i", "i", "i", "plan_")):
        """Draw a call, and return what makes it."""
        common = self.common
        earlier = [each for each in self.calls if each.group is group]
        call = common.choice(earlier) if earlier and common.random() < 0.5 else Call(common, group, self.sizes)
        self.calls.append(call)
        form = "" if call.name in ("allgatherv", "alltoallv") else common.choice(forms)
        if form not in forms:
            return lambda: None
        owner = group if common.random() < 0.8 or self.groups[0].freed else self.groups[0]
        memory = self.shared_memory(call, owner)
        bound = Bound(self, call, memory) if group.comm else None
        if form == "plan_":
            self.plans.append((group, bound))

        def make():
            if bound is None:
                return
            if ARGS.verbose:
                print(f"{key} rank {WORLD.rank}: {form}{call} {bound.x.layout}", flush=True)
            bound.fill(key)
            counts[form + call.name] += 1
            try:
                made = bound.invoke(form)
            except Exception as error:
                self.refused(call, error)
                return
            if form == "plan_":
                bound.plan = made
            elif form == "i":
                self.start(bound, made)
            else:
                bound.check(made)

        return make

    def run_plan(self, key):
        (group, bound), started = self.common.choice(self.plans), self.common.random() < 0.6
        if bound is None or bound.plan is None or group.freed:
            return
        if bound.work:
            self.end(bound)
        if ARGS.verbose:
            print(f"{key} rank {WORLD.rank}: run started={started} {bound.call}", flush=True)
        bound.fill(key)
        counts["runs of plans"] += 1
        self.start(bound, bound.plan.start()) if started else bound.check(bound.plan())

    def own_mpi(self, key, group):
        """The program's own messages: a collective, or a long send that is pending across a barrier of hpcdl's."""
        kind, n = self.common.choice(["allreduce", "ring", "pending"]), self.common.choice([1, 5000, 300_000])
        if not group.comm:
            return
        if "block" not in ALSO:
            self.drain()
        comm, me, size = group.comm, group.rank, group.size
        mine, got = values_of(key, me, n, "int32", None, ""), np.empty(n, np.int32)
        expected = values_of(key, (me - 1) % size, n, "int32", None, "")
        if kind == "allreduce":
            comm.Allreduce(mine, got, MPI.BXOR)
            expected = reduced([values_of(key, rank, n, "int32", None, "") for rank in range(size)], "int32", "bxor")
        elif kind == "ring":
            comm.Sendrecv(mine, (me + 1) % size, 0, got, (me - 1) % size, 0)
        else:
            sending = comm.Isend(mine, (me + 1) % size, 16)
            receiving = comm.Irecv(got, (me - 1) % size, 16)
            if self.own.random() < 0.5:
                receiving.Wait()
            hpcdl.barrier(comm)
            MPI.Request.Waitall([sending, receiving])
        counts["own MPI"] += 1
        if not np.array_equal(got, expected):
            problems.append(f"{key}, rank {WORLD.rank}: the program's own {kind} has a wrong result")

    def mistake(self, key, group):
        """One rank passes another length: all must raise, and go on."""
        n, odd, started = (
            self.common.choice([3, 9000, 200_000]),
            self.common.randrange(group.size),
            self.common.random() < 0.5,
        )
        if not group.comm or group.size == 1:
            return
        x = np.ones(n + (group.rank == odd), np.float32)
        counts["mismatches"] += 1
        try:
            hpcdl.iallreduce(x, group.comm).wait() if started else hpcdl.allreduce(x, group.comm)
        except hpcdl.MismatchError:
            if (x == 1).all():
                return
        problems.append(f"{key}, rank {WORLD.rank}: a mismatch was not raised, or has changed x")

    def burst(self, key, group):
        """Many calls in quick succession, with up to 150 in flight."""
        common, flying = self.common, []
        n, algorithm = common.choice([1, 100, 5000, 40_000]), common.choice(["auto", "auto", "ring", "by_node"])
        calls = [(common.random() < 0.7, common.choice([None, common.randrange(group.size)])) for _ in range(150)]
        for number, (started, root) in enumerate(calls if group.comm else ()):
            x, options = np.full(n, number * (group.rank + 1), np.int32), {} if root is None else {"root": root}
            function = getattr(hpcdl, "i" * started + ("allreduce" if root is None else "broadcast"))
            made = function(x, group.comm, algorithm=algorithm, **options)
            factor = group.size * (group.size + 1) // 2 if root is None else root + 1
            flying.append((made if started else None, x, number * factor))
        self.own.shuffle(flying)
        for work, x, expected in flying:
            if work:
                work.wait()
            counts["checked"] += 1
            if not (x == expected).all():
                problems.append(f"{key}, rank {WORLD.rank}: a burst of {n} elements by {algorithm} has a wrong result")

    def run(self):
        common, own = self.common, self.own
        for step in range(ARGS.steps):
            groups = [each for each in self.groups if not each.freed]
            key, group, what = f"{self.name}.{step}", common.choice(groups), common.random()
            if what < 0.2 and self.plans:
                self.run_plan(key)
            elif 0.2 <= what < 0.27:
                self.own_mpi(key, group)
            elif 0.27 <= what < 0.29:
                self.mistake(key, group)
            elif 0.29 <= what < 0.33:
                started = common.random() < 0.5
                if group.comm:
                    counts["barriers"] += 1
                    waiting = argparse.Namespace(call=None, key=key)
                    self.start(waiting, hpcdl.ibarrier(group.comm)) if started else hpcdl.barrier(group.comm)
            elif 0.33 <= what < 0.36 and "free" in ALSO and len(groups) > 1:
                group.freed = True
                if group.comm:
                    for bound in [each for each in self.flying if getattr(each, "plan", None)]:
                        self.end(bound)
                    group.comm.Free()
            elif 0.36 <= what < 0.5 and "swap" in ALSO and len(groups) > 1:
                makers = [
                    self.collective(f"{key}{each.members}{n}", each, ("i",))
                    for n, each in enumerate(common.sample(groups, 2))
                ]
                for make in own.sample(makers, 2):
                    make()
            elif what > 0.98:
                self.burst(key, group)
            else:
                self.collective(key, group)()
            while self.flying and own.random() < 0.25:
                self.end(own.choice(self.flying))
            if own.random() < 0.03:
                gc.collect(own.randrange(2))
            if own.random() < 0.02:
                time.sleep(own.random() * 0.003)
        self.drain()

    def close(self):
        for request in self.standing:
            if request.Test():
                problems.append(f"{self.name}: a message has strayed into the program's communicator")
            else:
                request.Cancel()
                request.Wait()
        for _, bound in self.plans:
            if bound and bound.plan and self.own.random() < 0.5:
                bound.plan.close()
        for group in self.groups:
            if group.comm and not group.freed:
                group.comm.Free()
        merged = {}
        for bits in WORLD.allgather(self.bits):
            for key, value in bits.items():
                if merged.setdefault(key, value) != value and WORLD.rank == 0:
                    problems.append(f"{key}: the ranks' results differ in their bits")


def guarded(program):
    try:
        np.seterr(all="ignore")  # each thread has its own setting
        program.run()
    except BaseException:
        print(f"rank {WORLD.rank}, program {program.name}:\n{traceback.format_exc()}", file=sys.stderr, flush=True)
        time.sleep(0.5)
        WORLD.Abort(1)


def main():
    gc.freeze()  # or each collection would go through all imported modules
    began = time.monotonic()
    for seed in range(*map(int, ARGS.seeds.split(":"))):
        if WORLD.bcast(time.monotonic() - began > ARGS.seconds):
            break
        faulthandler.dump_traceback_later(ARGS.patience, exit=True)
        alarm = threading.Timer(ARGS.patience - 1, print, [f"seed {seed} hangs"], {"flush": True})
        alarm.daemon = True
        alarm.start()
        gc.set_threshold(random.Random(f"{seed} {WORLD.rank}").choice([700, 700, 50]), 10, 1000)
        sys.setswitchinterval(random.Random(seed).choice([5e-3, 1e-4, 1e-5]))
        threads = (ARGS.threads or seed % 4 == 3) and MPI.Query_thread() == MPI.THREAD_MULTIPLE
        programs = [Program(f"{seed}{letter}") for letter in ("abc" if threads else "a")]
        others = [threading.Thread(target=guarded, args=(each,)) for each in programs[1:]]
        for thread in others:
            thread.start()
        guarded(programs[0])
        for thread in others:
            thread.join()
        for each in programs:
            each.close()
        counts["programs"] += len(programs)
        counts["in threads"] += len(programs) * threads
        counts["last seed"] = seed
        alarm.cancel()
        del programs, each
        gc.collect()
    faulthandler.cancel_dump_traceback_later()
    found = [line for lines in WORLD.allgather(problems) for line in lines]
    if WORLD.rank == 0:
        print(*found[:20], f"{len(found)} wrong; rank 0 made {json.dumps(dict(sorted(counts.items())))}", sep="\n")
    sys.exit(bool(found))


if __name__ == "__main__":
    main()
