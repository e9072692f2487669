"""The master address and the watchdog's port of a job on several hosts."""

import subprocess
import sys
from pathlib import Path

import pytest
from limits import HANG_S

from cluster.hosts import ADDRESSES, NAMES, Hosts, missing
from hpcdl.testing.launch import environment, is_open_mpi

BIN = Path(sys.executable).parent
pytestmark = [
    pytest.mark.thorough,
    pytest.mark.skipif(bool(missing()), reason=missing()),
    pytest.mark.skipif(not (BIN / "mpiexec").exists(), reason="no mpiexec of MPICH or Open MPI beside this python"),
]

PROGRAM = """
import os, sys, time
from pathlib import Path
from mpi4py import MPI
from hpcdl.launch import master
from hpcdl.diagnostics.watch import watch
address, _ = master(MPI.COMM_WORLD)
Path(sys.argv[1], str(MPI.COMM_WORLD.rank)).touch()
until = time.monotonic() + int(sys.argv[2])
while len(os.listdir(sys.argv[1])) < 2:  # without MPI, as in torch's rendezvous
    assert time.monotonic() < until, "the other rank is still in master()"
    time.sleep(0.01)
os.write(1, f"{address} {[each.getsockname()[0] for each in watch().server._sockets]}\\n".encode())
"""


def test_all_ranks_get_the_master_address_without_further_mpi_calls_and_listen_on_the_interface(tmp_path):
    variables = {"HPCDL_INTERFACE": "eth0", "MPIR_CVAR_CH4_NETMOD": "ofi"}  # libfabric sends only inside MPI calls
    with Hosts(2) as hosts:
        program = [sys.executable, "-c", PROGRAM, str(tmp_path), str(HANG_S // 2)]
        line = hosts.mpiexec("openmpi" if is_open_mpi() else "mpich", BIN, 1, program, variables)
        done = subprocess.run(line, capture_output=True, text=True, env=environment(), timeout=HANG_S)
    assert done.returncode == 0, done.stderr
    assert sorted(done.stdout.splitlines()) == [f"{ADDRESSES}1 ['{ADDRESSES}{host}']" for host in (1, 2)]


STORE = """
import os, sys
from pathlib import Path
import torch.distributed as dist
import hpcdl.torch
dist.init_process_group("hpcdl", *sys.argv[1:])
rows = [line.split() for table in Path("/proc/net").glob("tcp*") for line in table.read_text().splitlines()[1:]]
if dist.get_rank() == 0:
    print([row[1].partition(":")[0] for row in rows if row[3] == "0A" and row[1].endswith(f":{29500:04X}")])
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.parametrize(
    ("per_host", "runner", "arguments", "address"),
    [
        ([1, 1], ["-m", "hpcdl.run", "--rdzv-endpoint", f"{NAMES}1:29500"], [], "01004D0A"),
        ([2], [], ["tcp://localhost:29500"], "0100007F"),
    ],
    ids=["a host's name", "without hpcdl run"],
)
def test_torchs_store_listens_only_where_the_ranks_look_for_it(per_host, runner, arguments, address):
    pytest.importorskip("torch", reason="torch is not installed")
    with Hosts(len(per_host)) as hosts:
        program = [sys.executable, *runner, "-c", STORE, *arguments]
        line = hosts.mpiexec("openmpi" if is_open_mpi() else "mpich", BIN, per_host, program)
        done = subprocess.run(line, capture_output=True, text=True, env=environment(), timeout=HANG_S)
    assert (done.returncode, done.stdout) == (0, f"['{address}']\n"), done.stderr
