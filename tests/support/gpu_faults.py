"""Let each call of the CUDA runtime or of NCCL fail in turn on one rank, and judge what all ranks get.

    mpiexec -n 2 python gpu_faults.py LIBRARY ROUTE STRIDE FORM:FAULT ...

It runs under the emulators, for tests/gpu/test_faults.py. All cases share one launch: after each, the emulator is
repaired. In place of ending the job, a rank asks the others to release whatever they wait for.
"""

import gc
import math
import os
import sys
import threading
import time
import traceback
import warnings
from contextlib import suppress
from functools import partial
from importlib import import_module
from itertools import count
from types import SimpleNamespace
from typing import NamedTuple

import fakenccl
import numpy as np
from gpus import with_cupy, with_torch
from limits import HANG_S
from mpi4py import MPI

import hpcdl
from hpcdl import settings
from hpcdl.arrays import pinned
from hpcdl.arrays.device import device_of
from hpcdl.arrays.handoff import stream_ordered
from hpcdl.cli.selftest.cases import put, read
from hpcdl.comm import channel as channels
from hpcdl.comm.progress import in_flight
from hpcdl.comm.waits import counts_of
from hpcdl.diagnostics import watch
from hpcdl.runtime import message_buffer, native
from hpcdl.runtime.compile import messages, slots
from hpcdl.runtime.gpu import short, shortcut
from hpcdl.runtime.gpu.nccl import setup as nccl_setup
from hpcdl.runtime.gpu.nccl import speed as nccl_speed
from hpcdl.runtime.gpu.nccl import watch as nccl_watch

WORLD = MPI.COMM_WORLD
LENGTH = 3000
POLL_S, ABORT_S = 0.002, 5
ROUTES = {
    # The settings, the algorithm, and the route that a plan must report.
    "nccl": ({"NCCL": True}, "auto", "NCCL"),
    "nccl between nodes": ({"NCCL": True, "NODES": "1+1"}, "auto", "NCCL"),
    "nccl's own": ({"NCCL": True}, "nccl", "NCCL"),
    "staged": ({}, "ring", "staged"),
    "short": ({}, "doubling", "staged"),
    "shortcut": ({}, "auto", "staged"),
    "native": ({}, "native", "staged"),
    "pointers": ({}, "ring", "device pointers"),
    "ipc": ({"CUDA_IPC": True}, "doubling", "CUDA IPC"),
    "ipc shortcut": ({"CUDA_IPC": True}, "ring", "CUDA IPC"),
}
TEXTS = {"lasting": "illegal memory access", "nccl passing": "NCCL", "nccl asynchronous": "NCCL"}
"""What the error of the failing rank must say. For the other faults it is "out of memory"."""


class Outcome(NamedTuple):
    """How a call has ended on one rank."""

    ending: str
    """One of "right", "wrong", "raised" and "job ended"."""
    error_class: str = ""
    text: str = ""


class Launcher:
    """Stands in for mpiexec: when one rank ends the job, the waits of all ranks end."""

    def __init__(self, switch):
        self._switch = switch
        self._comm = WORLD.Dup()
        self._serial = 0
        self._ending = threading.Lock()  # or the end of one case could reach the next one's communicators
        self.has_ended = False
        self.ended_at = math.inf
        self.description = ""
        self._deadline = time.monotonic() + HANG_S
        threading.Thread(target=self._watch, daemon=True).start()

    def begin(self, description):
        with self._ending:
            self._serial += 1
            self.has_ended = False
            self.ended_at = math.inf
        self.description = description
        self._deadline = time.monotonic() + HANG_S / 10

    def end_job(self):
        self.ended_at = min(self.ended_at, time.monotonic())
        for rank in range(WORLD.size):
            self._comm.send(self._serial, rank)

    def end_job_and_thread(self):
        self.end_job()
        sys.exit()

    def _watch(self):
        while True:
            time.sleep(5 * POLL_S)
            with self._ending:
                if self._comm.Iprobe() and self._comm.recv() == self._serial:
                    self.has_ended = True
                    # Abort first: a repaired device would send what its lost kernels have never computed.
                    for thread in free_nccl():
                        thread.join(ABORT_S if self._switch.has_struck() else 0)
                    self._switch.clear()
                    for channel in new_channels():
                        channel.verdict = hpcdl.HpcdlError("the job has ended")
            if time.monotonic() > self._deadline:
                stacks = "\n".join("".join(traceback.format_stack(frame)) for frame in sys._current_frames().values())
                print(f"{self.description}: rank {WORLD.rank} hangs\n{stacks}", file=sys.stderr, flush=True)
                watch.end_job()


class Sum:
    """An all-reduce of a strided or a contiguous array, in one of its forms."""

    has_own_kernels = False

    def __init__(self, library, comm, algorithm, form):
        self._comm = comm
        self._algorithm = algorithm
        self._form = form
        self._whole = library.ones(2 * LENGTH)
        self._x = self._whole[::2] if form == "strided" else self._whole[:LENGTH]
        self.device = device_of(self._x)
        self._plan = hpcdl.plan_allreduce(self._x, comm, algorithm=algorithm) if form == "plan" else None

    def fill(self, seed):
        self._values = np.arange(LENGTH, dtype="float32") + seed
        put(self._whole, np.repeat(self._values, 2) if self._form == "strided" else np.tile(self._values, 2))

    def run(self):
        if self._plan is not None:
            self._plan()
        elif self._form == "new plan":
            with hpcdl.plan_allreduce(self._x, self._comm, algorithm=self._algorithm) as plan:
                plan()
        elif self._form == "non-blocking":
            work = hpcdl.iallreduce(self._x, self._comm, algorithm=self._algorithm)
            while not work.has_ended:  # leaves it to the progress thread
                time.sleep(POLL_S)
            work.wait()
        elif self._form == "stream-ordered":
            with stream_ordered():
                hpcdl.allreduce(self._x, self._comm, algorithm=self._algorithm)
        else:
            hpcdl.allreduce(self._x, self._comm, algorithm=self._algorithm)

    def is_right(self):
        whole = read(self._whole)
        return np.array_equal(whole[::2] if self._form == "strided" else whole[:LENGTH], WORLD.size * self._values)


class Gather(Sum):
    """An all-gather of unequal lengths, whose result is allocated after the ranks have exchanged them."""

    def run(self):
        self._result = hpcdl.allgatherv(self._x[: LENGTH - WORLD.rank], self._comm)

    def is_right(self):
        parts = [self._values[: LENGTH - rank] for rank in range(WORLD.size)]
        return np.array_equal(read(self._result), np.concatenate(parts))


class Shift(Sum):
    """Each form of message, to the next rank: half of an array contiguous, and the rest in two strided views."""

    has_own_kernels = True
    """As after an error in the program's own code, the peer of a rank that fails waits until the job ends."""

    def __init__(self, library, comm, algorithm, form):
        super().__init__(library, comm, algorithm, form)
        self._out = library.ones(2 * LENGTH)
        counts_of(comm).check_errors = channels.channel(comm).check_errors  # by which the launcher ends a wait
        message_buffer._pool = pinned.Pool()

    def fill(self, seed):
        self._values = np.arange(2 * LENGTH, dtype="float32") + seed
        put(self._whole, self._values + WORLD.rank)

    def run(self):
        x, out, comm = self._whole, self._out, self._comm
        dest, source = (comm.rank + 1) % comm.size, (comm.rank - 1) % comm.size
        try:
            hpcdl.sendrecv(x[:LENGTH], dest, source, comm, out=out[:LENGTH])
            send = hpcdl.isend(x[LENGTH::2], dest, comm)
            hpcdl.recv(out[LENGTH::2], source, comm)
            receive = hpcdl.irecv(out[LENGTH + 1 :: 2], source, comm)
            hpcdl.send(x[LENGTH + 1 :: 2], dest, comm)
            hpcdl.waitall([send, receive])
        except Exception as error:
            MESSAGE_ERRORS.append(error)
            raise

    def is_right(self):
        return np.array_equal(read(self._out), self._values + (WORLD.rank - 1) % WORLD.size)


MESSAGE_ERRORS = []
"""Their frames keep the works that never complete. If those were dropped, they would stay in flight."""


class Step:
    """The forward and backward pass of DistributedDataParallel, with two buckets."""

    has_own_kernels = True

    def __init__(self, library, comm, algorithm, form):
        import torch

        from hpcdl.torch import DistributedDataParallel

        self._module = torch.nn.Linear(LENGTH // 4, 4, device="cuda")
        self._model = DistributedDataParallel(self._module, comm=comm, algorithm=algorithm, bucket_cap_mb=0)
        self._x = library.ones(LENGTH // 4)
        self.device = device_of(self._x)

    def fill(self, seed):
        self._mean = seed + WORLD.size - 1
        self._x.fill_(seed + 2 * WORLD.rank)
        self._module.zero_grad()

    def run(self):
        self._model(self._x).sum().backward()

    def is_right(self):
        return (read(self._module.weight.grad) == self._mean).all() and (read(self._module.bias.grad) == 1).all()


def new_channels():
    return [channel for channel in channels.copied(channels._channels) if channel not in EARLIER_CHANNELS]


EARLIER_CHANNELS = set()
NCCL_COMMUNICATORS = []


def free_nccl():
    """Abort all communicators, each on a thread: one whose set-up was abandoned may be stuck in NCCL."""
    threads = []
    while NCCL_COMMUNICATORS:
        with suppress(IndexError):  # the launcher's thread has taken the last
            threads.append(threading.Thread(target=NCCL_COMMUNICATORS.pop().free, daemon=True))
            threads[-1].start()
    return threads


class Sweep:
    """The cases of one form and one fault."""

    def __init__(self, library, emulator, launcher, algorithm, form, fault):
        self._library = library
        self._launcher = launcher
        self._fault = fault
        self._switch = fakenccl.faults() if "nccl" in fault else emulator
        self._is_first_call = form == "first" or fault == "pinned memory"  # which later calls take from a pool
        # The peer's call has returned, and its stream waits for the failed GPU: a limit that the reference names.
        self._blocks_streams = settings.CUDA_IPC and form in ("stream-ordered", "ddp") and fault == "lasting"
        kind = {"ddp": Step, "counts": Gather, "messages": Shift}.get(form, Sum)
        self._make = partial(kind, library, algorithm=algorithm, form=form)
        self._job = None
        self._seeds = count(1)
        self._has_struck = False

    def attempt(self, job):
        """Run the job once, read its result as a program would, and return all ranks' outcomes."""
        may_strand_others = job.has_own_kernels or self._blocks_streams
        try:
            try:
                job.run()
            finally:
                self._disarm()
            may_strand_others = True
            outcome = Outcome("right" if job.is_right() else "wrong")
        except Exception as error:
            self._error = error  # its frames keep the memory that the repaired device may still write to
            outcome = Outcome("raised", type(error).__name__, f"{error} ({error.__cause__})")
        read_at = time.monotonic()
        if self._launcher.has_ended:
            outcome = Outcome("job ended")
        # After an error in the program's own code, the others may wait until this rank exits.
        self._wait_for_all(exits=outcome.ending == "raised" and may_strand_others)
        if (
            self._blocks_streams
            and min(WORLD.allgather(self._launcher.ended_at)) < read_at
            and outcome.ending == "wrong"
        ):
            outcome = Outcome("job ended")  # the repaired device has released the stream before this rank has heard
        return WORLD.allgather(outcome)

    def _disarm(self):
        """End the fault with the call, unless the device is lost."""
        self._has_struck |= self._switch.has_struck()
        if not (self._has_struck and self._fault == "lasting"):
            self._switch.clear()

    def _wait_for_all(self, *, exits):
        arrived = WORLD.Ibarrier()
        exit_time = time.monotonic() + 50 * POLL_S
        while not arrived.Test():
            time.sleep(POLL_S)
            if exits and time.monotonic() > exit_time:
                self._launcher.end_job()
                exits = False

    def _new_job(self):
        self._comm = WORLD.Dup()
        job = self._make(self._comm)
        job.fill(next(self._seeds))
        return job

    def _discard_job(self):
        """Leave nothing of a failed case running, and give the next case new communicators."""
        for channel in new_channels():
            channel.verdict = channel.verdict or hpcdl.HpcdlError("the case has ended")
            EARLIER_CHANNELS.add(channel)
        free_nccl()
        while in_flight:
            time.sleep(POLL_S)
        self._library.synchronize()
        nccl_setup.outcomes.clear()
        self._job = None
        WORLD.Barrier()

    def case(self, n, victim):
        """Let the n-th call fail on that rank. Return whether there was one, and what went wrong."""
        if self._job is None:
            self._job = self._new_job()
            if not self._is_first_call:
                assert {outcome.ending for outcome in self.attempt(self._job)} == {"right"}
        job = self._job
        job.fill(next(self._seeds))
        if "memory" in self._fault and self._library.name == "cupy":
            cupy = sys.modules["cupy"]
            cupy.get_default_memory_pool().free_all_blocks()
            cupy.get_default_pinned_memory_pool().free_all_blocks()
        WORLD.Barrier()
        self._has_struck = False
        if WORLD.rank == victim:
            self._switch.arm(self._fault.removeprefix("nccl "), n)
        outcomes = self.attempt(job)
        has_ended = any(WORLD.allgather(self._launcher.has_ended))
        has_struck = WORLD.bcast(self._has_struck, victim) or has_ended
        problems = self._judge(outcomes, victim)
        if self._fault == "lasting" and has_struck:
            problems += self._release_channels()
        self._switch.clear()
        WORLD.Barrier()
        if has_struck and self._fault != "lasting" and not (has_ended or job.has_own_kernels):
            problems += self._later_calls(job)
        if self._is_first_call or has_struck:
            self._discard_job()
        return has_struck, outcomes, problems

    def _judge(self, outcomes, victim):
        problems = [f"rank {rank} has a wrong sum" for rank, each in enumerate(outcomes) if each.ending == "wrong"]
        outcome = outcomes[victim]
        if outcome.ending != "raised":
            return problems
        if TEXTS.get(self._fault, "out of memory").lower() not in outcome.text.lower():
            problems.append(f"the error does not name the fault: {outcome}")
        is_own = outcome.error_class in ("CUDARuntimeError", "CUDADriverError", "AcceleratorError")
        is_own |= outcome.error_class == "RuntimeError" and outcome.text.startswith("cu")  # of a call of the driver
        # A fault on the progress thread may come before the program's next call, which is then refused.
        is_quoted = any(
            words in outcome.text
            for words in ("NCCL has failed", "The cause was AcceleratorError", "The cause was RuntimeError('cu")
        )
        if self._fault == "lasting" and not (is_own or is_quoted):
            problems.append(f"the error is not the library's: {outcome}")
        return problems

    def _release_channels(self):
        """Release the channel as the exit does, which must not raise although the GPU has failed."""
        try:
            for channel in new_channels():
                if self._switch.has_struck():
                    channel.release()
        except RuntimeError as error:
            return [f"releasing the communicator raises {error!r}"]
        return []

    def _later_calls(self, job):
        """After an error that has passed, a call on the same communicator may raise, and one on a new one may not."""
        job.fill(next(self._seeds))
        endings = {outcome.ending for outcome in self.attempt(job)}
        if "wrong" in endings:
            return ["the next call has a wrong sum"]
        if endings == {"right"} or "job ended" in endings:
            return []
        outcomes = self.attempt(self._new_job())
        endings = {outcome.ending for outcome in outcomes}
        return [] if endings == {"right"} or "job ended" in endings else [f"on a new communicator: {outcomes}"]


def scale_down(route, launcher):
    """Make short arrays take the paths of long ones, and shorten the times that a case would wait."""
    for name, value in ({"NCCL": False, "CUDA_IPC": False} | ROUTES[route][0]).items():
        setattr(settings, name, value)
    short.SHORT_BYTES = 4 * 4 * LENGTH if route in ("short", "shortcut") else 0
    if "shortcut" not in route:
        shortcut.find = lambda *_: None
    messages.MESSAGE_BYTES = 4096 if route in ("staged", "pointers") else 16384
    pinned.SLAB_BYTES = 64 << 10
    slots.ROUND_BYTES, slots.SLOT_BYTES = 4 << 10, 10 << 10
    nccl_setup.PATTERN_BYTES = nccl_speed.TIMED_BYTES = 4096
    nccl_speed.MUCH_SLOWER = float("inf")
    nccl_speed.LEAST_SAMPLES = 1
    watch.TICK_S = nccl_watch.POLL_S = 0.02
    nccl_watch.ABORT_DELAY_S = 0.2
    nccl_watch.report = lambda text: None
    nccl_watch.watch = SimpleNamespace(end_job=launcher.end_job_and_thread)
    # Only the real end of a job releases a rank from MPI_Allreduce. test_faults.py has a launch of its own for that.
    native.Reduction.blocking = property(lambda _: False, lambda _, value: None)
    create = nccl_watch.WatchedCommunicator.__init__

    def create_and_note(communicator, *arguments, **options):
        create(communicator, *arguments, **options)
        NCCL_COMMUNICATORS.append(communicator)

    nccl_watch.WatchedCommunicator.__init__ = create_and_note


def main():
    name, route, stride, *sweeps = sys.argv[1:]
    warnings.simplefilter("ignore")
    sys.unraisablehook = lambda _: None  # CuPy's destructors raise after a lasting error
    library = with_cupy() if name == "cupy" else with_torch()
    library.on(WORLD.rank % library.devices).__enter__()
    emulator = import_module("fakecuda" if name == "cupy" else "torchdevice").faults()
    launcher = Launcher(emulator)
    scale_down(route, launcher)
    _, algorithm, route_name = ROUTES[route]
    with hpcdl.plan_allreduce(library.ones(LENGTH), WORLD.Dup(), algorithm=algorithm) as plan:
        assert plan.route == route_name, plan.route
        plan()
    nccl_setup.outcomes.clear()  # else the first case would skip the set-up
    gc.freeze()  # CuPy collects garbage when memory runs out
    has_problems = False
    for form, fault in (each.split(":") for each in sweeps):
        sweep = Sweep(library, emulator, launcher, algorithm, form, fault)
        settings.NCCL_S = 0.5 if form == "first" and "nccl" in route and algorithm != "nccl" else HANG_S
        endings = []
        for n in count(1, int(stride)):
            launcher.begin(description := f"{name}, {route}, {form}, {fault}, call {n}")
            victim = len(endings) % WORLD.size
            has_struck, outcomes, problems = sweep.case(n, victim)
            for problem in problems:
                print(f"{description} on rank {victim}: {problem}", file=sys.stderr, flush=True)
            has_problems |= bool(problems)
            endings.append(outcomes[victim].ending if has_struck else "")
            if not any(endings[-WORLD.size :]) and len(endings) >= WORLD.size:
                break
        sweep._discard_job()
        if not any(endings):
            print(f"{form}:{fault}: the fault has never struck", file=sys.stderr, flush=True)
            has_problems = True
        if WORLD.rank == 0:
            counts = {ending: endings.count(ending) for ending in ("right", "raised", "job ended")}
            print(f"{form}:{fault}: {counts}", flush=True)
    has_problems = WORLD.allreduce(has_problems)
    if WORLD.rank == 0:
        print("some cases have failed" if has_problems else "all cases have passed", flush=True)
    WORLD.Barrier()
    os._exit(int(has_problems))  # MPI cannot be finalised with the failed cases' receives pending


if __name__ == "__main__":
    main()
