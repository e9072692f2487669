"""Seeded random programs of messages, which must give what mpi4py alone gives on NumPy arrays.

All ranks draw the same program. Each side of a message is an array of some library and layout, or mpi4py's own call.
As a program it runs SEEDS seeds with CuPy and torch on a GPU: mpiexec -n 2 python message_programs.py SEEDS
"""

import random
import sys
from functools import partial

import numpy as np
from gpus import with_cupy, with_torch
from mpi4py import MPI

import hpcdl
from hpcdl.cli.selftest.cases import put, read

ROUNDS = 12
LENGTHS = 0, 2, 6, 1000, 40_000
"""The longest is too long for MPI to send before its receive is posted."""
LAYOUTS = {
    # From the number of elements, the shape of a whole array and the view of it that is sent or received.
    "contiguous": (lambda n: (n + 2,), lambda whole: whole[1:-1]),
    "column": (lambda n: (n, 3), lambda whole: whole[:, 1]),
    "transposed": (lambda n: (n // 2, 3), lambda whole: whole[:, :2].T),
}


class Side:
    """An array that sends or receives. Without `convert`, mpi4py's calls run on a contiguous copy of it."""

    def __init__(self, convert, layout, length, dtype, first):
        shape_of, view_of = LAYOUTS[layout]
        values = ((np.arange(np.prod(shape_of(length))) + first) % 101).astype(dtype).reshape(shape_of(length))
        self.whole = convert(values) if convert else values
        self.x = view_of(self.whole)
        self.copy = None if convert else self.x.flatten()
        self.status = MPI.Status()

    def send(self, comm, dest, tag):
        return hpcdl.send(self.x, dest, comm, tag=tag) if self.copy is None else comm.Send(self.copy, dest, tag)

    def isend(self, comm, dest, tag):
        return hpcdl.isend(self.x, dest, comm, tag=tag) if self.copy is None else comm.Isend(self.copy, dest, tag)

    def recv(self, comm, source, tag):
        if self.copy is None:
            assert hpcdl.recv(self.x, source, comm, tag=tag, status=self.status) is self.x
        else:
            comm.Recv(self.copy, source, tag, self.status)

    def irecv(self, comm, source, tag):
        if self.copy is None:
            return hpcdl.irecv(self.x, source, comm, tag=tag, status=self.status)
        return comm.Irecv(self.copy, source, tag)

    def sendrecv(self, comm, dest, source, tag, out):
        if self.copy is None:
            options = {"sendtag": tag, "recvtag": tag, "status": out.status, "out": None if out is self else out.x}
            assert hpcdl.sendrecv(self.x, dest, source, comm, **options) is out.x
        else:
            comm.Sendrecv(self.copy.copy(), dest, tag, out.copy, source, tag, out.status)

    def outcome(self, has_status):
        if self.copy is not None:
            self.x[...] = self.copy.reshape(self.x.shape)
        status = has_status and (self.status.source, self.status.tag, self.status.Get_count())
        return status, read(self.whole).tobytes()


class Program:
    """One run on one rank. Each of `converters` turns a NumPy array into a library's; None stands for mpi4py."""

    def __init__(self, comm, seed, converters, dtypes, *, is_oracle):
        self.comm = comm
        self.rng = random.Random(seed)
        self.converters = converters
        self.dtypes = dtypes
        self.is_oracle = is_oracle
        self.outcomes = []

    def run(self):
        for _ in range(ROUNDS):
            self.dtype = self.rng.choice(self.dtypes)
            self.rng.choice([self.pair, self.shift, self.batch])()
        return self.outcomes

    def side(self, rank, length, converters=None):
        """Draw a side on all ranks, and return it on `rank`."""
        convert, layout = self.rng.choice(converters or self.converters), self.rng.choice([*LAYOUTS])
        first = self.rng.randrange(101)
        if rank == self.comm.rank:
            return Side(None if self.is_oracle else convert, layout, length, self.dtype, first)
        return None

    def note(self, side, *, has_status=False):
        self.outcomes.append(side.outcome(has_status))

    def pair(self):
        """A blocking send and receive. Only the tag or the source is a wildcard, or a later message could match."""
        source, dest = self.rng.sample(range(self.comm.size), 2)
        length = self.rng.choice(LENGTHS)
        sender, receiver = self.side(source, length), self.side(dest, length + self.rng.choice([0, 4]))
        pattern = self.rng.choice([(source, source), (MPI.ANY_SOURCE, source), (source, MPI.ANY_TAG)])
        if sender:
            sender.send(self.comm, dest, source)
            self.note(sender)
        if receiver:
            receiver.recv(self.comm, *pattern)
            self.note(receiver, has_status=True)

    def shift(self):
        """A sendrecv round a ring, or along a line, whose ends have no neighbour."""
        size = self.comm.size
        distance, is_ring, length = self.rng.randrange(size), self.rng.random() < 0.5, self.rng.choice(LENGTHS)
        for rank in range(size):
            converters = self.rng.choice([[None], [each for each in self.converters if each]])
            x = out = self.side(rank, length, converters)
            if self.rng.random() < 0.6:
                out = self.side(rank, length + self.rng.choice([0, 4]), converters)
            if x:
                peers = rank + distance, rank - distance
                dest, source = (peer % size if is_ring or 0 <= peer < size else MPI.PROC_NULL for peer in peers)
                x.sendrecv(self.comm, dest, source, 99, out)
                self.note(x)
                self.note(out, has_status=True)

    def batch(self):
        """Non-blocking messages with few tags, so that their order matters, and a collective among them."""
        rng, comm = self.rng, self.comm
        capacity, any_tag = rng.choice(LENGTHS), rng.random() < 0.3
        sends, receives = [], []
        for _ in range(rng.randint(1, 8)):
            source, dest = rng.randrange(comm.size), rng.randrange(comm.size)
            tag = source + comm.size * rng.randrange(2)  # only this rank sends with it
            length = rng.choice([each for each in LENGTHS if each <= capacity][-2:])
            pattern = (source, MPI.ANY_TAG) if any_tag else (rng.choice([source, MPI.ANY_SOURCE]), tag)
            sends.append((self.side(source, length), dest, tag))
            receives.append((self.side(dest, capacity), *pattern))
        rng.shuffle(receives)
        calls = [(Side.isend, sends), (Side.irecv, receives)]
        rng.shuffle(calls)
        ending, total = rng.choice(["waitall", "reversed", "polled"]), np.array([comm.rank + 1.0])
        collective = None if self.is_oracle else hpcdl.iallreduce(total, comm)
        started = [(side, start(side, comm, *rest)) for start, group in calls for side, *rest in group if side]
        if self.is_oracle:
            comm.Allreduce(MPI.IN_PLACE, total)
        elif ending == "waitall":
            hpcdl.waitall([*(work for _, work in started), collective])
        else:
            collective.wait()
        for side, work in reversed(started):
            if side.copy is not None:
                work.Wait(side.status)
            elif ending == "reversed":
                work.wait()
            while side.copy is None and not work.is_completed():
                pass
        receivers = [side for side, *_ in receives]
        for side, _ in started:
            self.note(side, has_status=side in receivers and ending != "waitall")  # which takes no request's status
        self.outcomes.append(total.tolist())


def check(comm, seeds, converters, dtypes):
    """Run each seed's program with hpcdl's calls among mpi4py's, and with mpi4py's alone, and compare."""
    differences = []
    for seed in seeds:
        runs = (Program(comm, seed, [*converters, None], dtypes, is_oracle=each).run() for each in (False, True))
        differences += [(seed, n) for n, (found, expected) in enumerate(zip(*runs, strict=True)) if found != expected]
    assert not differences, f"these seeds and outcomes differ on rank {comm.rank}: {differences}"


def on_gpu(library, values):
    """Return an array on the current GPU, which gets these float32 values from a kernel that is still pending."""
    x, source = library.ones(values.size), library.ones(values.size)
    put(source, values.reshape(-1))
    library.work()
    x *= source
    return x.reshape(values.shape)


def check_on_gpus(comm, seeds, libraries):
    check(comm, seeds, [np.asarray, *(partial(on_gpu, library) for library in 2 * libraries)], ["float32"])


if __name__ == "__main__":
    cupy, torch, world = with_cupy(), with_torch(), MPI.COMM_WORLD
    with cupy.on(world.rank % cupy.devices), torch.on(world.rank % torch.devices):
        check_on_gpus(world, range(int(sys.argv[1])), [cupy, torch])
    print("no difference")
