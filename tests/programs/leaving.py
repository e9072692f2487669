"""Rank 1 leaves while the others are in a call: python leaving.py EVENT:CALL:RANKS...

Each case runs on gloo, and under HPCDL_REPLACE_GLOO, in forks that end as programs do. A line of JSON has, by backend,
each rank's exit status and the notes that it has written.
"""

import atexit
import gc
import json
import os
import signal
import sys
import tempfile
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch._dynamo
import torch.distributed as dist

import hpcdl.torch.backend.world  # noqa: F401  # once for all forks

AT_ONCE = 5
NEVER = timedelta(days=1)  # the test's own limit ends a hang


def warned():
    os.kill(os.getpid(), signal.SIGUSR1)
    dist.destroy_process_group()


EVENTS = {
    "destroys": dist.destroy_process_group,
    "exits": lambda: sys.exit(3),
    "raises": lambda: 1 / 0,
    "killed": lambda: os.kill(os.getpid(), signal.SIGKILL),
    "warned": warned,
    "returns": lambda: None,
    "terminated": lambda: os.kill(os.getpid(), signal.SIGTERM),
    "vanishes": lambda: os._exit(0),
}


def prepared(call, rank):
    """Do what takes all ranks, and return the survivors' call."""
    x, long = torch.ones(4), torch.ones(1 << 20)
    if call == "backward":
        model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
        return lambda: model(x).backward()
    if call == "subgroup":  # on 3 ranks, rank 2 does not need rank 1
        pair, others = dist.new_group([0, 1]), dist.new_group([0, 2][: dist.get_world_size() - 1])
        return lambda: [dist.all_reduce(x, group=each) for each in ([others] if rank else [others, pair])]
    return {
        "blocking": lambda: dist.all_reduce(x),
        "asynchronous": lambda: dist.all_reduce(long, async_op=True).wait(),
        "recv": lambda: dist.recv(x, 1),
        "send": lambda: dist.send(long, 1),
        "future": lambda: dist.broadcast(x, 1, async_op=True).get_future().wait(),
        "objects": lambda: dist.all_gather_object([None] * dist.get_world_size(), rank),
        "monitored": dist.monitored_barrier,
        "bystanders": lambda: (
            dist.get_world_size() > 2 and (time.sleep(2 * rank), (dist.send if rank else dist.recv)(x, 2 - rank))
        ),
    }[call]


def work(folder, backend, event, call, size, rank):
    notes = open(folder / str(rank), "w")  # noqa: SIM115  # buffered, as a log is
    atexit.register(lambda: print("exit handler", file=notes, flush=True))
    signal.signal(signal.SIGUSR1, lambda *_: None)
    os.environ["HPCDL_REPLACE_GLOO"] = "1" if backend == "hpcdl" else ""
    dist.init_process_group("gloo", f"file://{folder}/store", NEVER, size, rank)
    assert dist.group.WORLD.name() == backend
    run = prepared(call, rank)
    dist.barrier()
    (folder / f"maps-{rank}").write_text(Path("/proc/self/maps").read_text())
    while len([*folder.glob("maps-*")]) < size:  # all have left the barrier
        time.sleep(0.01)
    if rank == 1:
        return EVENTS[event]()
    if event == "warned":
        os.kill(os.getpid(), signal.SIGUSR1)
    began = time.monotonic()
    try:
        run()
        print("returned", file=notes)
    except RuntimeError as error:
        print("raised" if backend == "gloo" or "rank 1 (" in str(error) else error, file=notes)
        print(f"{backend} {event} {call} raised after {time.monotonic() - began:.1f} s", file=sys.stderr)
    del run
    dist.destroy_process_group()
    dist.init_process_group("gloo", f"file://{folder}/again", NEVER, size - 1, rank // 2)
    dist.all_reduce(total := torch.ones(1))
    print("continued with", total.item(), file=notes)
    return dist.destroy_process_group()


def start(backend, case):
    event, call, size = case.split(":")
    folder, pids = Path(tempfile.mkdtemp(dir=os.getcwd())), []
    for rank in range(int(size)):
        if not (pid := os.fork()):
            sys.exit(work(folder, backend, event, call, int(size), rank))
        pids.append(pid)
    return folder, pids


def outcomes(folder, pids):
    statuses = [os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in pids]
    return [[status, *(folder / str(rank)).read_text().splitlines()] for rank, status in enumerate(statuses)]


gc.freeze()  # else each fork copies all memory when it exits
for first in range(1, len(sys.argv), AT_ONCE):
    cases = sys.argv[first : first + AT_ONCE]
    for started in [{backend: start(backend, case) for backend in ("gloo", "hpcdl")} for case in cases]:
        print(json.dumps({backend: outcomes(*each) for backend, each in started.items()}), flush=True)
