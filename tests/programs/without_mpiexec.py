"""Workers that no MPI launcher starts, for test_torchrun.py: python without_mpiexec.py CASE...

Each case forks new workers, which is far quicker than importing torch again, and prints a line of JSON with what each
has returned or raised.
"""

import json
import multiprocessing
import os
import signal
import socket
import sys
import tempfile
import threading
import time
import types
from contextlib import suppress
from datetime import timedelta
from pathlib import Path

sys.path.append(str(Path(__file__).with_name("stand_ins")))  # torch's plugin looks whether Lightning is installed

import torch
import torch.distributed as dist
from torch.distributed import init_process_group

import hpcdl.torch
import hpcdl.torch.backend.world

FOLDER = Path(tempfile.mkdtemp(dir="."))
TIMEOUT = timedelta(days=1)  # the test's own limit ends a hang
HELD = []


def summed():
    dist.all_reduce(x := torch.ones(3))
    assert x.tolist() == [dist.get_world_size()] * 3
    return dist.group.WORLD.name()


def group(name, rank, size, backend="hpcdl", method=None):
    """The backend that has summed in a new default group, or why there is none."""
    try:
        init_process_group(backend, method or f"file://{FOLDER.resolve()}/{name}", TIMEOUT, size, rank)
    except hpcdl.HpcdlError as error:
        return str(error)
    try:
        return summed()
    finally:
        dist.destroy_process_group()


def free_port():
    """Bind a port for good, without listening: a store can still take it, and no outgoing connection can."""
    # On all addresses, as the store binds it: a port that is free on one may be in use on another.
    HELD.append(held := socket.socket(socket.AF_INET6 if socket.has_dualstack_ipv6() else socket.AF_INET))
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind(("", 0))
    return held.getsockname()[1]


def by_tcp(rank, size, port):
    before = dict(os.environ)
    found = [group("", rank, size, method=f"tcp://127.0.0.1:{port}") for _ in range(2)]
    assert not [name for name in os.environ.keys() - before.keys() if name.startswith(("PMI_", "PMIX_RANK"))]
    return [*found, hpcdl.rank() == rank, hpcdl.local_size()]


def by_env(rank, size, port):
    """Inside a step of srun, whose variables are not about these workers."""
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), RANK=str(rank), WORLD_SIZE=str(size))
    os.environ.update(PMI_FD="99", PMI_RANK="0", PMI_SIZE="2", PMI_JOBID="1", SLURM_STEP_ID="0", SLURM_JOB_ID="1")
    return [group("", -1, -1, method="env://"), os.environ["PMI_FD"]]


def beside_gloo(rank, size, port):
    init_process_group("gloo", f"tcp://127.0.0.1:{port}", TIMEOUT, size, rank)
    dist.all_reduce(x := torch.ones(1), group=(ours := dist.new_group(backend="hpcdl")))
    return [summed(), ours.name(), x.item()]


def worlds(rank, size, port, backend="hpcdl"):
    """Two workers make a world; then one of them with a third, the two in another order, and the two as at first."""
    found = []
    for number, members in enumerate(([0, 1], [0, 2], [1, 0], [0, 1])):
        if rank in members:
            method = f"tcp://127.0.0.1:{port}" if number == 1 else None
            found.append(group(number, members.index(rank), 2, backend, method))
    return found


def alone(rank, size, port, backend="hpcdl"):
    if rank == 1:
        hpcdl.rank()
    return group("", rank, size, backend, f"tcp://127.0.0.1:{port}")


def worlds_of_gloo(rank, size, port):
    os.environ["HPCDL_REPLACE_GLOO"] = "1"
    return worlds(rank, size, port, "gloo")


def alone_of_gloo(rank, size, port):
    os.environ["HPCDL_REPLACE_GLOO"] = "1"
    return alone(rank, size, port, "gloo")


def names(rank, size, port):
    found = []
    for number, (value, backend) in enumerate([("0", "gloo"), ("1", "gloo"), ("on", None), ("1", "cpu:gloo")]):
        os.environ["HPCDL_REPLACE_GLOO"] = value
        init_process_group(backend, f"file://{FOLDER.resolve()}/{number}", TIMEOUT, size, rank)
        groups = [dist.new_group(), dist.new_group(backend="gloo"), dist.new_group([0])][: 3 - rank]
        found.append([summed(), *{each.name() for each in groups}, dist.get_backend(groups[1])])
        dist.monitored_barrier(groups[1])
        dist.destroy_process_group()
    os.environ["HPCDL_REPLACE_GLOO"] = "perhaps"
    return [*found, group("last", rank, size, "gloo")]


def other_mpi(rank, size, port):
    hpcdl.launch.bootstrap.try_mpi = lambda: hpcdl.launch.bootstrap.Probe("Intel(R) MPI Library")
    return group("", rank, size, method=f"tcp://127.0.0.1:{port}")


def failing_init(rank, size, port, backend="hpcdl"):
    """Rank 1's site asks for transports that its node lacks."""
    if rank == 1:
        os.environ.update(UCX_TLS="rc", UCX_NET_DEVICES="lo", MPIR_CVAR_CH4_NETMOD="ucx", OMPI_MCA_pml="missing")
    return group("", rank, size, backend, f"tcp://127.0.0.1:{port}")


def failing_init_of_gloo(rank, size, port):
    os.environ["HPCDL_REPLACE_GLOO"] = "1"
    return failing_init(rank, size, port, "gloo")


def serialized_of_gloo(rank, size, port):
    os.environ.update(HPCDL_REPLACE_GLOO="1", MPI4PY_RC_THREAD_LEVEL="serialized")
    return group("", rank, size, "gloo", f"tcp://127.0.0.1:{port}")


def stuck_in_new_group(rank, size, port):
    """Rank 1 arrives, and then does not enter MPI's call."""
    init_process_group("hpcdl", f"tcp://127.0.0.1:{port}", TIMEOUT, size, rank)
    from hpcdl.torch.backend import start

    start.LEAST_OPENING_S, meet = 0, start.wait_for_members

    def meet_and_stay(store, *arguments):
        meet(store, *arguments[:-1], TIMEOUT.total_seconds())
        while rank == 1:
            if (FOLDER / "stuck_in_new_group-0.json").exists():
                raise RuntimeError("stayed")
            time.sleep(0.01)

    start.wait_for_members = meet_and_stay
    dist.new_group(timeout=timedelta(seconds=0.2))


def killed(rank, size, port):
    """Nothing supervises these workers: the others' calls must end by themselves."""
    init_process_group("hpcdl", f"tcp://127.0.0.1:{port}", timedelta(days=1), size, rank)
    summed()
    dist.barrier()
    if rank == 1:
        time.sleep(0.1)  # before the watchdog's first tick
        os.kill(os.getpid(), signal.SIGKILL)
    return dist.recv(torch.ones(1), 1) if rank else summed()


def stuck_in_mpi(rank, size, port):
    """Rank 1 is killed, and a call of MPI in rank 0's wait never returns."""
    init_process_group("hpcdl", f"tcp://127.0.0.1:{port}", TIMEOUT, size, rank)
    from hpcdl.comm.backoff import Backoff
    from hpcdl.diagnostics import watch

    summed()
    if rank == 1:
        while not (FOLDER / "stuck").exists():
            time.sleep(0.01)
        os.kill(os.getpid(), signal.SIGKILL)
    work = dist.irecv(torch.ones(1), 1)

    def stay(*_):
        if threading.current_thread() is threading.main_thread():
            (FOLDER / "stuck").touch()
        threading.Event().wait()

    watch.STUCK_S, Backoff.pause = 0, stay
    work.wait()


def early_end(rank, size, port):
    """Rank 0, which has started the server, ends long before the others."""
    init_process_group("hpcdl", f"file://{FOLDER.resolve()}/early", TIMEOUT, size, rank)
    rest = dist.new_group([1, 2])
    dist.broadcast(pid := torch.tensor(os.getpid()), 0)
    if rank == 0:
        return None
    with suppress(ProcessLookupError):
        while True:
            os.kill(int(pid), 0)
            time.sleep(0.1)
    time.sleep(1)
    dist.all_reduce(x := torch.ones(1), group=rest)
    return x.item()


def lightning(rank, size, port):
    """Lightning's connector looks for an MPI launcher by importing mpi4py.MPI."""
    module = {"__name__": "lightning.fabric.plugins.environments.mpi"}
    exec("def detect():\n try: from mpi4py import MPI\n except ImportError: return 'none'\n return 'started'", module)

    def connect(self):
        return module["detect"]()

    def detected(backend):
        strategy = types.SimpleNamespace(process_group_backend=backend)
        return connect(types.SimpleNamespace(_strategy_flag=strategy))

    found = [detected("hpcdl")]
    for value in ("1", ""):
        os.environ["HPCDL_REPLACE_GLOO"] = value
        found.append(detected(None))
    return found


def work(case, rank, size, port):
    try:
        found = globals()[case](rank, size, port)
    except Exception as error:
        found = f"{type(error).__name__}: {error}"
        print(f"{case}, rank {rank}: {found}", file=sys.stderr)  # the others may now wait for ever
    (FOLDER / f"{case}-{rank}.json").write_text(json.dumps(found))
    if (MPI := sys.modules.get("mpi4py.MPI")) and not hpcdl.launch.bootstrap.world_name():
        MPI.Finalize()  # else an MPI that has started alone leaves a file in /dev/shm


def main():
    for case, _, size in (word.partition(":") for word in sys.argv[1:]):
        fork, port, size = multiprocessing.get_context("fork"), free_port(), int(size)
        workers = [fork.Process(target=work, args=(case, rank, size, port)) for rank in range(size)]
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
        files = [FOLDER / f"{case}-{rank}.json" for rank in range(size)]
        print(json.dumps([json.loads(file.read_text()) if file.exists() else "died" for file in files]), flush=True)


if __name__ == "__main__":
    main()
