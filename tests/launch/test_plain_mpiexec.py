"""What only a launch shows of a program that mpiexec starts without hpcdl run."""

import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks

pytestmark = pytest.mark.thorough

BACKEND = """
import os, resource, socket, sys
from datetime import timedelta
from pathlib import Path
import torch
import torch.distributed as dist
from torch.distributed import init_process_group
from mpi4py import MPI
import hpcdl.torch

def listening():
    mine = {os.path.realpath(each).rpartition("/")[2] for each in Path("/proc/self/fd").iterdir()}
    rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()[1:]]
    return {row[1] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in mine}

def check_sum():
    dist.all_reduce(x := torch.ones(1))
    assert (x.item(), dist.get_rank()) == (2, world.rank)

world = MPI.COMM_WORLD
world.Barrier()
of_mpi = listening()
for named in ({"backend": "gloo"}, {"backend": "hpcdl", "rank": 0, "world_size": 3}):
    try:
        init_process_group(**named)
    except (ValueError, hpcdl.HpcdlError) as error:
        assert ("RANK expected" if len(named) == 1 else "rank 0 of 3") in str(error), error
    else:
        raise AssertionError(named)
for backend, method in (("hpcdl", f"file://{sys.argv[1]}"), ("hpcdl", None), ("cpu:hpcdl", "env://")):
    init_process_group(backend, method, timeout=timedelta(days=1))
    check_sum()
    dist.destroy_process_group()
assert dist.get_node_local_rank() == world.rank

init_process_group("hpcdl")
ours = listening() - of_mpi  # the watchdog, and on rank 0 the store
assert [each.partition(":")[0] for each in ours] == ["0100007F"] * (2 - world.rank), ours
soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (hard if world.rank else 256, hard))
ports = world.bcast([int(each.partition(":")[2], 16) for each in ours])
held = [socket.create_connection(("127.0.0.1", port), 10) for port in ports for _ in range(300 * world.rank)]
check_sum()
dist.barrier(dist.new_group())
Path(__file__).read_bytes()
dist.destroy_process_group()
"""


def test_the_backend_needs_no_variables_listens_on_loopback_and_outlasts_silent_connections(tmp_path):
    pytest.importorskip("torch", reason="torch is not installed")
    (script := tmp_path / "script.py").write_text(BACKEND)
    done = run_ranks(2, str(script), str(tmp_path / "store"), timeout_s=HANG_S)
    assert done.returncode == 0, done.stderr


FORKSERVER = """
import multiprocessing, sys

def state():
    return [name in sys.modules for name in ("colorsys", "mpi4py.MPI")], sys.modules["mpi4py.MPI"].Is_initialized()

if __name__ == "__main__":
    if sys.argv[1] == "after":
        import hpcdl
    multiprocessing.set_forkserver_preload(["__main__", "colorsys", "mpi4py.MPI"])
    import hpcdl
    with multiprocessing.get_context("forkserver").Pool(1) as pool:
        print(pool.apply_async(state).get())
"""


@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.real_start
def test_a_forkserver_preloads_the_programs_modules_without_starting_mpi(tmp_path, when):
    (script := tmp_path / "script.py").write_text(FORKSERVER + "    hpcdl.rank()\n")
    done = run_ranks(1, str(script), when, timeout_s=HANG_S)
    assert (done.returncode, done.stdout) == (0, "([True, True], False)\n"), done.stderr
