"""Several hosts on this machine, and what is summed up and learnt across them."""

from __future__ import annotations

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest
from limits import HANG_S
from pages import ROOT
from ulfm import PYTHON, needs_ulfm

from cluster.hosts import ADDRESSES, NAMES, NAMESPACES, Hosts, ip, missing
from hpcdl.testing.launch import environment, is_open_mpi, marked_pids

MPIEXEC = Path(sys.executable).with_name("mpiexec")
pytestmark = [pytest.mark.thorough, pytest.mark.skipif(bool(missing()), reason=missing())]

SUMS = """
import numpy as np, hpcdl
from mpi4py import MPI
from hpcdl.comm.channel import channel
comm = MPI.COMM_WORLD
assert channel(comm).nodes == ((0, 1), (2, 3)), channel(comm).nodes
for length in (3, 100_003):
    total = 10 + 4 * (np.arange(length) % 7)
    for x in (np.empty(length, "float32"), hpcdl.empty(length, "float32", comm)):
        for name in ("by_node", "by_node:binary_blocks", "ring", "auto"):
            x[:] = comm.rank + 1 + np.arange(length) % 7
            hpcdl.allreduce(x, comm, algorithm=name)
            assert (x == total).all(), (name, x, total)
print(f"{comm.rank} on {MPI.Get_processor_name()} is right.", flush=True)
"""

RECEIVE = """
import socket, time
with socket.create_server(("", 7777)) as server:
    print("listening", flush=True)
    connection, _ = server.accept()
    began, received = time.monotonic(), 0
    while part := connection.recv(1 << 16):
        received += len(part)
    print(received, time.monotonic() - began)
"""
SEND = f"import socket; socket.create_connection(('{ADDRESSES}1', 7777)).sendall(bytes(4_000_000))"

CONGESTION = """
import socket, sys
if sys.argv[1:]:
    connection = socket.create_connection((sys.argv[1], 7777))
else:
    server = socket.create_server(("", 7777))
    print("listening", flush=True)
    connection, _ = server.accept()
print(connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, 16).rstrip(bytes(1)).decode())
"""

REACH = """
import socket, sys, time
began = time.monotonic()
try:
    socket.create_connection((sys.argv[1], 7777), timeout=2)  # what is lost at first is sent again
except ConnectionRefusedError:
    print("there", time.monotonic() - began)  # and nobody listens
except OSError as error:
    print(error)
"""

KILLED = """
import os, subprocess
from cluster.hosts import Hosts
hosts = Hosts(3).__enter__()
left = subprocess.Popen(hosts.command(3, ["sh", "-c", "echo there; sleep 600"]), stdout=subprocess.PIPE)
left.stdout.readline()
os._exit(0)
"""


def left() -> list[str]:
    return [path.name for path in NAMESPACES.glob(f"{NAMES}*")]


def said(line: list[str]) -> str:
    return subprocess.run(line, stdout=subprocess.PIPE, text=True, timeout=HANG_S, check=True).stdout


def seconds_to_reach(hosts: Hosts, host: int, other: int) -> float | None:
    there, *seconds = said(hosts.command(host, [sys.executable, "-c", REACH, f"{ADDRESSES}{other}"])).split()
    return float(seconds[0]) if there == "there" else None


def reached(hosts: Hosts, *pairs: tuple[int, int]) -> list[bool]:
    return [seconds_to_reach(hosts, *pair) is not None for pair in pairs]


@pytest.mark.skipif(not MPIEXEC.exists(), reason="no mpiexec of MPICH or Open MPI beside this python")
def test_ranks_of_two_hosts_know_where_they_are_get_the_right_sums_and_train_an_unchanged_program() -> None:
    def run(*words: str) -> str:
        mpi = "openmpi" if is_open_mpi() else "mpich"
        line = hosts.mpiexec(mpi, MPIEXEC.parent, 2, [sys.executable, *words], {"OMP_NUM_THREADS": "1"})
        done = subprocess.run(line, capture_output=True, text=True, timeout=HANG_S, env=environment())
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    with Hosts(2) as hosts:
        sums = run("-c", SUMS)
        assert all(f"{rank} on {NAMES}{rank // 2 + 1} is right." in sums for rank in range(4))
        if find_spec("torch"):
            trained = run("-m", "hpcdl.run", str(ROOT / "examples" / "unchanged_ddp.py"))
            losses = [text for text in trained.splitlines() if text.startswith("epoch ")]
            assert len(losses) == 3 and all(text.endswith("over 4 ranks") for text in losses)


@needs_ulfm
def test_open_mpi_starts_though_killed_daemons_had_the_same_process_ids(tmp_path, monkeypatch):
    monkeypatch.delenv("PRTE_MCA_prte_tmpdir_base", raising=False)
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    with Hosts(2) as hosts:
        last, limit = (int(Path("/proc/sys/kernel", name).read_text()) for name in ("ns_last_pid", "pid_max"))
        for pid in range(last, last + 2000):
            folder = tmp_path / f"prted.{pid % limit}"
            folder.mkdir()
            (folder / f"pmix.{NAMES}2.tool").touch()
        names = said(hosts.mpiexec("openmpi", PYTHON.parent, 1, ["hostname"]))
    assert sorted(names.split()) == [f"{NAMES}1", f"{NAMES}2"]


def test_a_host_has_a_name_and_a_shm_of_its_own_and_sends_and_receives_no_faster_than_its_rate() -> None:
    with Hosts(2, rate="100mbit", both_ways=True) as hosts:
        for host, other in ((1, 2), (2, 1)):
            script = f"hostname; touch /dev/shm/{host}; ls /dev/shm; getent hosts {NAMES}{other}; echo 'a  b'"
            name, file, address, spaced = said(hosts.command(host, ["sh", "-c", script])).splitlines()
            assert (name, file, spaced) == (f"{NAMES}{host}", str(host), "a  b")
            assert address.split() == [f"{ADDRESSES}{other}", f"{NAMES}{other}"]
        receiver = hosts.command(1, [sys.executable, "-c", RECEIVE])
        sender = hosts.command(2, [sys.executable, "-c", SEND])
        for _ in range(2):
            with subprocess.Popen(receiver, stdout=subprocess.PIPE, text=True) as process:
                assert process.stdout and process.stdout.readline() == "listening\n"
                said(sender)
                received, seconds = process.stdout.readline().split()
            assert int(received) == 4_000_000
            assert float(seconds) >= 0.75 * 4_000_000 / (100e6 / 8)  # bursts save 7 %
            ip(*f"netns exec {NAMES}2 tc qdisc replace dev eth0 root pfifo".split())  # now the receiver's end alone


@pytest.mark.parametrize("client", [1, 2], ids=["same_host", "other_host"])
def test_both_ends_of_a_connection_use_cubic_and_the_machines_default_is_unchanged(client: int) -> None:
    default = Path("/proc/sys/net/ipv4/tcp_congestion_control")
    before = default.read_text()
    with Hosts(2) as hosts:
        hosts.cut(2)
        hosts.mend(2)
        server = hosts.command(1, [sys.executable, "-c", CONGESTION])
        with subprocess.Popen(server, stdout=subprocess.PIPE, text=True) as process:
            assert process.stdout and process.stdout.readline() == "listening\n"
            assert said(hosts.command(client, [sys.executable, "-c", CONGESTION, f"{ADDRESSES}1"])) == "cubic\n"
            assert process.stdout.readline() == "cubic\n"
        assert default.read_text() == before


def test_with_a_delay_an_answer_takes_it_there_and_back() -> None:
    with Hosts(2, delay_s=0.05) as hosts:
        assert (seconds_to_reach(hosts, 1, 2) or 0) >= 1.5 * 0.05


def test_hosts_that_are_cut_off_or_parted_reach_only_each_other_until_they_are_mended() -> None:
    with Hosts(4) as hosts:
        hosts.part(2, 4)
        assert reached(hosts, (2, 4), (1, 3), (1, 2)) == [True, True, False]
        hosts.mend(2)
        hosts.cut(3)
        assert reached(hosts, (1, 2), (1, 3)) == [True, False]


def test_what_a_killed_run_has_left_behind_is_taken_down_and_a_second_run_waits_for_the_first(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    code = f"import sys; sys.path.insert(0, {str(ROOT / 'tests')!r})\n{KILLED}"
    mark = {"HPCDL_TEST_HOST": "left behind"}
    subprocess.run([sys.executable, "-c", code], check=True, timeout=HANG_S, env=environment(mark))
    assert len(left()) == 4
    monkeypatch.setattr("cluster.hosts.WAIT_S", 0)
    with Hosts(1) as hosts:
        assert not marked_pids("HPCDL_TEST_HOST=left behind")
        assert len(left()) == 2
        with pytest.raises(TimeoutError, match="another process has hosts up"), Hosts(1):
            pass
        for host in (0, 2):
            with pytest.raises(ValueError, match=f"there is no host {host}"):
                hosts.command(host, ["true"])
    assert left() == []
