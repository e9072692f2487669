"""hpcdl run in place of torchrun, once on each host."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from limits import HANG_S

from cluster.hosts import ADDRESSES, NAMES, Hosts, missing, pids
from cluster.slurm import until
from hpcdl.testing.launch import environment

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.skipif(bool(missing()), reason=missing()),
    pytest.mark.skipif(not (Path(sys.executable).parent / "mpiexec").exists(), reason="no mpiexec beside this python"),
]
NETWORK = {"UCX_TLS": "tcp,self,posix,cma", "OMPI_MCA_mpi_yield_when_idle": "1", "OMPI_MCA_pml": "ob1"}
TORCHTITAN = f"--nnodes 2 --nproc_per_node 2 --rdzv_id 101 --rdzv_backend c10d --rdzv_endpoint {ADDRESSES}2:29500"
PROGRAM = """
import json, os, socket, sys, time
import numpy as np
import hpcdl
names = "RANK LOCAL_RANK GROUP_RANK WORLD_SIZE TORCHELASTIC_RESTART_COUNT OF_NODE".split()
seen = [*map(os.environ.get, names), socket.gethostname(), sys.argv[1], int(hpcdl.allreduce(np.ones(1))[0])]
with open(f"rank{hpcdl.rank()}", "w") as file:
    json.dump(seen, file)
if hpcdl.rank() == 0:
    socket.create_server((os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]))).close()  # free for torch's store
hpcdl.barrier()
if sys.argv[2] == "sleep":
    time.sleep(1e6)
sys.exit(int(sys.argv[2]) * (hpcdl.rank() == 2))
"""
IGNORING_SIGTERM = f"import signal; signal.signal(signal.SIGTERM, signal.SIG_IGN)\n{PROGRAM}"


@pytest.fixture(scope="module")
def hosts():
    with Hosts(2, "") as hosts:
        yield hosts


def start(hosts, folder, host, line, last="0", program=PROGRAM, **variables):
    """Start a launcher in a directory of its own, with an argument and a variable of its own."""
    (own := folder / str(host)).mkdir(exist_ok=True)
    (own / "program.py").write_text(program)
    command = [sys.executable, "-m", "hpcdl", "run", *line.split(), "program.py", f"argument {host}", last]
    env = environment() | NETWORK | {"HOME": str(folder), "OF_NODE": str(host)} | variables
    env.pop("MPIEXEC", None)
    inside = hosts.command(host, ["sh", "-c", 'cd "$0" && echo $$ > pid && exec "$@"', str(own), *command])
    return subprocess.Popen(inside, env=env, text=True, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def ended(*launchers):
    said = [each.communicate(timeout=HANG_S)[0] for each in launchers]
    until(lambda: not pids([f"{NAMES}1", f"{NAMES}2"]), lambda: "".join(said), "nothing is left on the hosts")
    return [each.returncode for each in launchers], said


def seen(folder):
    return {int(file.name[4:]): [file.parent.name, *json.loads(file.read_text())] for file in folder.glob("*/rank*")}


def expected(places, restarts=0):
    """`places` has each rank's host, local rank and node."""
    size = len(places)
    return {
        rank: [*map(str, (host, rank, local, node, size, restarts, host)), f"{NAMES}{host}", f"argument {host}", size]
        for rank, (host, local, node) in enumerate(places)
    }


def test_torchtitans_line_starts_each_nodes_ranks_from_its_own_launcher(hosts, tmp_path):
    statuses, said = ended(*(start(hosts, tmp_path, host, TORCHTITAN) for host in (1, 2)))
    assert statuses == [0, 0], said
    assert seen(tmp_path) == expected([(2, 0, 0), (2, 1, 0), (1, 0, 1), (1, 1, 1)])
    assert (tmp_path / ".hpcdl-launch-secret").stat().st_mode & 0o777 == 0o600


@pytest.mark.exhaustive
def test_variables_name_the_nodes_and_all_launchers_end_with_the_status_of_the_last_restart(hosts, tmp_path):
    common = {"PET_NNODES": "2", "PET_MASTER_ADDR": f"{NAMES}1", "PET_MASTER_PORT": "29511", "PET_MAX_RESTARTS": "1"}
    own = [{"PET_NODE_RANK": str(node), "PET_NPROC_PER_NODE": str(node + 1)} for node in (0, 1)]
    statuses, said = ended(*(start(hosts, tmp_path, node + 1, "", "7", **common, **own[node]) for node in (0, 1)))
    assert statuses == [7, 7] and "restart 1 of 1" in said[0], said
    assert seen(tmp_path) == expected([(1, 0, 0), (2, 0, 1), (2, 1, 1)], restarts=1)


def sleeping_job(hosts, folder, program=PROGRAM):
    """Return the launchers of a job whose ranks are outside MPI. Host 2 has the first launcher."""
    launchers = [
        start(hosts, folder, each, TORCHTITAN.replace("node 2", "node 1"), "sleep", program) for each in (1, 2)
    ]
    until(lambda: len([*folder.glob("*/rank*")]) == 2, lambda: "", "the ranks run")
    return launchers


@pytest.mark.parametrize(("host", "number"), [(1, signal.SIGTERM), (1, signal.SIGKILL), (2, signal.SIGKILL)])
@pytest.mark.exhaustive(but="1-15")
def test_the_end_of_any_launcher_ends_the_job(hosts, tmp_path, host, number):
    launchers = sleeping_job(hosts, tmp_path)
    os.kill(int((tmp_path / str(host) / "pid").read_text()), number)
    statuses, said = ended(*launchers)
    assert all(statuses) and (number == signal.SIGTERM or "is gone" in said[2 - host]), said
    assert number != signal.SIGTERM or statuses[0] == statuses[1]


@pytest.mark.exhaustive
def test_a_lost_launcher_also_ends_ranks_that_ignore_sigterm(hosts, tmp_path):
    launchers = sleeping_job(hosts, tmp_path, IGNORING_SIGTERM)
    os.kill(int((tmp_path / "1/pid").read_text()), signal.SIGKILL)
    statuses, said = ended(*launchers)
    assert statuses[1] == 1 and "is gone" in said[1], said


def test_a_lost_daemon_fails_the_job_and_leaves_no_rank(hosts, tmp_path):
    launchers = sleeping_job(hosts, tmp_path, IGNORING_SIGTERM)
    for pid in pids([f"{NAMES}1"]):
        with suppress(OSError):  # it has ended meanwhile
            if Path(f"/proc/{pid}/comm").read_text() in ("prted\n", "hydra_pmi_proxy\n"):
                os.kill(pid, signal.SIGKILL)
    statuses, said = ended(*launchers)
    assert statuses[0] == statuses[1] != 0, said


@pytest.mark.parametrize(
    ("other", "variables", "says"),
    [
        (TORCHTITAN.replace("nnodes 2", "nnodes 3"), {}, ["--nnodes is 2 on hpcdl-2 and 3 on hpcdl-1"] * 2),
        (f"{TORCHTITAN} missing.py", {}, ["hpcdl-1 has no file"] * 2),
        (TORCHTITAN, {"HPCDL_LAUNCH_SECRET": "another"}, ["another secret", "only 1 of 2 nodes"]),
    ],
    ids=["nnodes", "file", "secret"],
)
@pytest.mark.exhaustive(but="nnodes")
def test_a_job_that_cannot_start_is_refused_on_all_nodes(hosts, tmp_path, other, variables, says):
    first = start(hosts, tmp_path, 2, f"--rdzv-conf join_timeout={5 if variables else 100} {TORCHTITAN}")
    statuses, said = ended(start(hosts, tmp_path, 1, other, **variables), first)
    assert statuses == [2, 2] and not seen(tmp_path), said
    assert all(words in text and text.count("\n") == 1 for words, text in zip(says, said, strict=True)), said
