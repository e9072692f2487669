"""Rank 1 leaves, and the others make a call that needs it: python leaving.py EVENT:CALL:RANKS[:WHEN]...

Without WHEN both happen at once. With "before" rank 1 has gone before the call begins. With a number all ranks repeat
the call, and a signal kills rank 1 in the midst of one, that many milliseconds after the third. If HOSTS is set, each
rank runs on one of the hosts of cluster/hosts.py, which must be up.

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
from contextlib import suppress
from datetime import timedelta
from itertools import count
from pathlib import Path

import torch
import torch._dynamo
import torch.distributed as dist

import hpcdl.torch.backend.world  # once for all forks
from hpcdl.launch.bootstrap import open_mpi, process

sys.path.append(str(Path(__file__).parents[1]))
from cluster import hosts

AT_ONCE = 5
GLOO_TIMEOUT = timedelta(seconds=3)
"""Only by this does gloo notice that a member of a new group is missing. It always expires: nothing has to beat it."""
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


IN_NEW_GROUP = "meeting", "creating", "opening"
UNFINISHED = []


def new_group():
    dist.all_reduce(torch.ones(1), group=dist.new_group(timeout=NEVER if is_hpcdl() else GLOO_TIMEOUT))


def leave_in_new_group(call, leave):
    """Leave while waiting for the others, or when all have arrived: before or after MPI has made the communicator."""
    if is_hpcdl():
        from hpcdl.torch.backend import rendezvous, start

        module, name = {
            "meeting": (rendezvous, "poll"),
            "creating": (start, "without_blocking"),
            "opening": (start, "attach_channel"),
        }[call]
        setattr(module, name, lambda *_, **__: leave())
        new_group()
    leave()


def is_hpcdl():
    return dist.group.WORLD.name() == "hpcdl"


def move_mpi():
    """Over libfabric, a first message to a rank may stay unsent until the sender calls MPI again."""
    time.sleep(0.01)
    if is_hpcdl():
        from hpcdl.comm.pump import pump

        pump()


def checked_sum(length, **options):
    """A call that returns must have the right result, whenever its peer has died."""
    x = torch.full((length,), dist.get_rank() + 1.0)
    if work := dist.all_reduce(x, **options):
        work.wait()
    assert x.eq(sum(range(dist.get_world_size() + 1))).all()


def shift(x):
    rank, size = dist.get_rank(), dist.get_world_size()
    x.fill_(rank)
    received = torch.full_like(x, -1)
    for work in [dist.isend(x, (rank + 1) % size), dist.irecv(received, (rank - 1) % size)]:
        work.wait()
    assert received.eq((rank - 1) % size).all()
    dist.barrier()


def receive_in_vain(x, receive=dist.recv):
    try:
        receive(x.fill_(-1), 1)
    finally:
        assert x.eq(-1).all()


OWN_CALLS = {
    "allreduce": "long",
    "iallreduce": "long",
    "barrier": "blocking",
    "alltoallv": "blocking",
    "plan": "long",
    "ddp": "buckets",
    "checkpoint": "objects",
    "send": "send",
    "recv": "recv",
    "polled": "recv",
    "posted": "posted",
    "posted_irecv": "posted",
}
"""hpcdl's own calls, as own_NAME, each with the call that gloo makes in its place."""


def prepared_own(call, rank):
    """Like `prepared`, for one of OWN_CALLS."""
    long, size = torch.ones(1 << 20), dist.get_world_size()
    if call.startswith("posted"):
        hpcdl.sendrecv(long, 1 - rank, 1 - rank)
        receive = hpcdl.recv if call == "posted" else lambda x, source: hpcdl.irecv(x, source).wait()
        return UNFINISHED.append(hpcdl.isend(long, 0)) if rank == 1 else lambda: receive_in_vain(long, receive)
    if call in ("send", "recv"):
        return lambda: getattr(hpcdl, call)(long, 1)
    if call == "polled":
        return lambda: poll(hpcdl.irecv(long))
    if call == "ddp":
        model = hpcdl.torch.DistributedDataParallel(torch.nn.Linear(600, 600))
    plan = hpcdl.plan_allreduce(long) if call == "plan" else None
    checkpoint = f"checkpoint-{int(hpcdl.broadcast(torch.tensor(os.getpid())))}"
    run = {
        "allreduce": lambda: hpcdl.allreduce(long),
        "iallreduce": lambda: hpcdl.iallreduce(long).wait(),
        "barrier": hpcdl.barrier,
        "alltoallv": lambda: hpcdl.alltoallv(long[: 1000 * size], counts=[1000] * size),
        "plan": plan,
        "ddp": lambda: model(torch.ones(600)).sum().backward(),
        "checkpoint": lambda: hpcdl.torch.save_checkpoint(checkpoint, model=torch.nn.Linear(2, 2), models_differ=True),
    }[call]
    run()  # from now on the shortcuts know the call
    return run


def poll(work):
    while not work.is_completed():
        time.sleep(0.01)
    work.wait()


def prepared(call, rank):
    """Do what takes all ranks, and return the survivors' call."""
    if call.startswith("own_"):
        name = call.removeprefix("own_")
        return prepared_own(name, rank) if is_hpcdl() else prepared(OWN_CALLS[name], rank)
    x, long = torch.ones(4), torch.ones(1 << 20)
    if call in ("backward", "buckets"):
        width = 4 if call == "backward" else 600
        layers = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(3)))
        model = torch.nn.parallel.DistributedDataParallel(layers, bucket_cap_mb=1)
        return lambda: model(torch.ones(width)).sum().backward()
    if call == "posted":  # rank 1 announces a message, and leaves before its data has moved
        shift(long)
        return UNFINISHED.append(dist.isend(long, 0)) if rank == 1 else lambda: receive_in_vain(long)
    if call in ("new_group", *IN_NEW_GROUP):
        return new_group
    if call == "subgroup":  # on 3 ranks, rank 2 does not need rank 1
        pair, others = dist.new_group([0, 1]), dist.new_group([0, 2][: dist.get_world_size() - 1])
        return lambda: [dist.all_reduce(x, group=each) for each in ([others] if rank else [others, pair])]
    return {
        "blocking": lambda: checked_sum(4),
        "long": lambda: checked_sum(1 << 20),
        "asynchronous": lambda: checked_sum(1 << 20, async_op=True),
        "shift": lambda: shift(long),
        "short_sends": lambda: [dist.send(x, 1) for _ in count()],
        "recv": lambda: dist.recv(x, 1),
        "send": lambda: dist.send(long, 1),
        "future": lambda: dist.broadcast(x, 1, async_op=True).get_future().wait(),
        "objects": lambda: dist.all_gather_object([None] * dist.get_world_size(), rank),
        "monitored": dist.monitored_barrier,
        "bystanders": lambda: (
            dist.get_world_size() > 2 and (time.sleep(2 * rank), (dist.send if rank else dist.recv)(x, 2 - rank))
        ),
    }[call]


def wait_until_gone(folder):
    """Wait until rank 1's process has ended, and both hpcdl and MPI have had the chance to see that."""
    stat = Path("/proc", (folder / "pid").read_text(), "stat")
    with suppress(OSError):
        while stat.read_text().rpartition(")")[2].split()[0] != "Z":
            time.sleep(0.01)
    if is_hpcdl():
        from hpcdl.diagnostics.watch import watch

        while not watch().exits.any_absent:
            time.sleep(0.01)
    move_mpi()


def let_open_mpi_span_hosts():
    """hpcdl starts Open MPI's placeholders on one node only, as it cannot log in to others. Here hosts.py can."""
    invite, start_helper = open_mpi.invite, process.start_helper

    def start_on_hosts(command, **options):
        size, *program = command[command.index("-n") + 1 :]
        variables = {"PMIX_MCA_gds": "hash"}  # a rank does not see its daemon's /dev/shm
        line = hosts.Hosts(int(size)).mpiexec("openmpi", Path(command[0]).parent, 1, program, variables)
        return start_helper(line, **options)

    def invite_all(library, nodes, pids):
        process.start_helper = start_on_hosts
        return invite(library, nodes[:1], pids)

    open_mpi.invite = invite_all


def work(folder, backend, event, call, size, when, rank):
    if os.environ.get("HOSTS"):
        hosts.enter(rank + 1)
        let_open_mpi_span_hosts()
    notes = open(folder / str(rank), "w")  # noqa: SIM115  # buffered, as a log is
    atexit.register(lambda: print("exit handler", file=notes, flush=True))
    signal.signal(signal.SIGUSR1, lambda *_: None)
    os.environ["HPCDL_REPLACE_GLOO"] = "1" if backend == "hpcdl" else ""
    # gloo itself sometimes misses the death of a rank that it is sending to.
    may_miss = backend == "gloo" and (call in ("shift", "monitored") or when.isdecimal())
    timeout = timedelta(seconds=60) if may_miss else NEVER
    dist.init_process_group("gloo", f"file://{folder}/store", timeout, size, rank)
    assert dist.group.WORLD.name() == backend
    run = prepared(call, rank)
    dist.barrier()
    if rank == 1:
        (folder / "pid").write_text(str(os.getpid()))
    (folder / f"maps-{rank}").write_text(Path("/proc/self/maps").read_text())
    while len([*folder.glob("maps-*")]) < size:  # all have left the barrier
        move_mpi()
    for _ in range(3 if when.isdecimal() else 0):
        run()
    if rank == 1 and when.isdecimal():
        signal.setitimer(signal.ITIMER_REAL, int(when) / 1000)  # a thread could kill only when it has the GIL
        while True:
            run()
    if rank == 1:
        return leave_in_new_group(call, EVENTS[event]) if call in IN_NEW_GROUP else EVENTS[event]()
    if when == "before":
        wait_until_gone(folder)
    if event == "warned":
        os.kill(os.getpid(), signal.SIGUSR1)
    began = time.monotonic()
    try:
        run()
        while when.isdecimal():
            run()
        print("returned", file=notes)
    except AssertionError:
        print("got wrong data", file=notes)
        raise
    except RuntimeError as error:
        is_clear = backend == "gloo" or "rank 1 (" in str(error) or "MPI_ERR_PROC_FAILED" in str(error)
        print("raised" if is_clear else error, file=notes)
        print(f"{backend} {event} {call} {when} raised after {time.monotonic() - began:.1f} s", file=sys.stderr)
    del run
    dist.destroy_process_group()
    dist.init_process_group("gloo", f"file://{folder}/again", NEVER, size - 1, rank // 2)
    dist.all_reduce(total := torch.ones(1))
    print("continued with", total.item(), file=notes)
    return dist.destroy_process_group()


def start(backend, case):
    event, call, size, when = f"{case}:".split(":")[:4]
    folder, pids = Path(tempfile.mkdtemp(dir=os.getcwd())), []
    for rank in range(int(size)):
        if not (pid := os.fork()):
            sys.exit(work(folder, backend, event, call, int(size), when, rank))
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
