#!/usr/bin/env python3
"""Hosts on one machine: network namespaces with a name, an address and a /dev/shm each; needs root and iproute2.

As a script it is to MPI's launchers what ssh is to them elsewhere: hosts.py [ssh's options] HOST COMMAND...
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, TextIO

sys.path.append(str(Path(__file__).parents[1] / "support"))  # launchers and benchmarks run this without pytest
from limits import HANG_S

NAMES, ADDRESSES = "hpcdl-", "10.77.0."  # host 3 is hpcdl-3 with 10.77.0.3; no other names are touched
SWITCH = f"{NAMES}switch"
BRIDGE, OTHER = "bridge", "other"  # where all are plugged in, and where those are that were parted from the rest
NAMESPACES, LOCK = Path("/run/netns"), Path("/run/hpcdl-hosts.lock")
HERE = str(Path(__file__).resolve())
WAIT_S = 60
CONGESTION = "cubic"
"""Linux's usual congestion control. A host's routes name it, since a namespace inherits the machine's."""

# $0 is the name, $1 what is in /etc/hosts, $2 the command. The second /dev/shm hides the file in the first one, which
# must stay: a host's command runs commands on other hosts, and nothing can be mounted over a file that was removed.
# Open MPI names its session directory by the process ID alone, and does not start where a killed daemon has left one of
# that name. So each command, and each job that it submits, keeps them in a new place that goes with the host.
ENTER = """set -e
hostname "$0"
mount -t tmpfs tmpfs /dev/shm
printf %s "$1" > /dev/shm/hosts
mount --bind /dev/shm/hosts /etc/hosts
mount -t tmpfs tmpfs /dev/shm
export PRTE_MCA_prte_tmpdir_base=/dev/shm/sessions.$$
exec sh -c "$2"
"""


def missing() -> str:
    """Why there can be no hosts here; empty if there can."""
    if os.geteuid() != 0:
        return "hosts in network namespaces need root"
    tools = {"ip": "iproute2", "tc": "iproute2", "nsenter": "util-linux", "unshare": "util-linux"}
    lacking = [tool for tool in tools if not shutil.which(tool)]
    if lacking:
        return f"there is no {lacking[0]}: apt-get install {tools[lacking[0]]}"
    tried = subprocess.run(["unshare", "--net", "--uts", "--ipc", "--mount", "true"], capture_output=True, text=True)
    return f"no namespaces can be made here: {tried.stderr.strip()}" if tried.returncode else ""


class Hosts:
    """So many hosts on one switch, each sending at most at the rate, if any; nothing outlives the `with` block.

    If both ways, what comes to a host is held to the rate too, as by a switch's port. With a delay each frame is on its
    way for so many seconds; such a switch can neither cut nor part hosts.
    """

    def __init__(self, count: int, rate: str = "1gbit", delay_s: float = 0, *, both_ways: bool = False) -> None:
        if not 1 <= count <= 254:
            raise ValueError(f"there can be 1 to 254 hosts, not {count}")
        self.count, self.rate, self.delay_s, self.both_ways = count, rate, delay_s, both_ways

    def __enter__(self) -> Hosts:
        with ExitStack() as stack:
            stack.enter_context(locked())
            stack.callback(take_down)
            take_down()  # what a killed run has left behind
            self._bring_up(stack)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _bring_up(self, stack: ExitStack) -> None:
        ip("netns", "add", SWITCH)
        for bridge in (BRIDGE, OTHER):
            ip(*f"-n {SWITCH} link add {bridge} up type bridge".split())
        for number in range(1, self.count + 1):
            host, port = f"{NAMES}{number}", self._port(number)
            ip("netns", "add", host)
            ip(*f"link add eth0 netns {host} type veth peer name {port} netns {SWITCH}".split())
            ip("-n", SWITCH, "link", "set", port, *(() if self.delay_s else ("master", BRIDGE)), "up")
            ip("-n", host, "addr", "add", f"{ADDRESSES}{number}/24", "dev", "eth0")
            for link in ("lo", "eth0"):
                ip("-n", host, "link", "set", link, "up")
            for route in f"{ADDRESSES}0/24", f"local {ADDRESSES}{number} table local":  # to the others, and to itself
                ip(*f"-n {host} route replace {route} dev eth0 src {ADDRESSES}{number} congctl {CONGESTION}".split())
            if self.rate:
                self.limit(number, self.rate)
        if self.delay_s:
            words = [sys.executable, str(Path(HERE).with_name("delay.py")), str(self.delay_s)]
            words += [self._port(number) for number in range(1, self.count + 1)]
            switch = subprocess.Popen(["nsenter", f"--net={NAMESPACES / SWITCH}", *words], stdout=subprocess.PIPE)
            stack.enter_context(switch)
            stack.callback(switch.kill)
            if not (switch.stdout and switch.stdout.readline()):
                raise RuntimeError(f"{shlex.join(words)} has ended with status {switch.wait()}")

    def limit(self, number: int, rate: str) -> None:
        """Set the rate of that host's link."""
        ends = (f"{NAMES}{number}", "eth0"), (SWITCH, self._port(number))
        for where, end in ends if self.both_ways else ends[:1]:
            run("tc", "-n", where, *f"qdisc replace dev {end} root tbf rate {rate} burst 128kb latency 100ms".split())

    def command(self, host: int, argv: Sequence[str]) -> list[str]:
        """What to run for argv to run on that host, numbered from 1."""
        self._port(host)
        return [sys.executable, HERE, f"{NAMES}{host}", shlex.join(argv)]

    def mpiexec(
        self,
        mpi: str,
        bin_dir: Path,
        per_host: int | Sequence[int],
        argv: Sequence[str],
        env: Any = (),
        extra: Sequence[str] = (),
        *,
        own_cores: bool = False,
    ) -> list[str]:
        """What to run for argv to run in so many ranks on every host, or on each, under the MPI of that bin/.

        With `own_cores` each rank will bind itself to a core of its own, so Open MPI keeps its default of not yielding.
        """
        counts = dict(enumerate([per_host] * self.count if isinstance(per_host, int) else per_host, 1))
        most = max(counts.values())
        if mpi == "mpich":
            # Else UCX looks for faster networks, and in shared memory that the hosts do not share.
            ours = {"UCX_TLS": "tcp,self" if most == 1 else "tcp,self,posix,cma"}
            places = ",".join(f"{ADDRESSES}{number}:{count}" for number, count in counts.items())
            options = ["-launcher", "ssh", "-launcher-exec", HERE, "-hosts", places]
        elif mpi == "openmpi":
            ours = {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
            places = ",".join(f"{NAMES}{number}:{count}" for number, count in counts.items())
            # Told how to place them, it takes no other advice from the environment.
            mapping = f"ppr:{most}:node" if min(counts.values()) == most else "slot"
            options = ["--prtemca", "plm_ssh_agent", HERE, "--host", places, "--map-by", mapping]
            # Without yielding a message takes 8 ms where ranks outnumber cores.
            settings = f"pml ob1  btl tcp,self,sm  btl_tcp_if_include eth0  mpi_yield_when_idle {not own_cores:d}"
            options += [word for setting in settings.split("  ") for word in ("--mca", *setting.split())]
        elif mpi == "impi":
            ours = {"FI_PROVIDER": "tcp", "I_MPI_FABRICS": "shm:ofi", "I_MPI_PIN": "0"}
            if sum(counts.values()) > len(os.sched_getaffinity(0)):
                ours |= {"I_MPI_THREAD_YIELD": "2", "I_MPI_SPIN_COUNT": "1"}
            options = ["-bootstrap", "ssh", "-bootstrap-exec", HERE, "-iface", "eth0"]
            # It ignores the counts in a list of hosts, and would fill each host's cores.
            options += ["-hosts", ",".join(f"{ADDRESSES}{number}" for number in counts), "-ppn", str(most)]
        else:
            raise ValueError(f"mpi is mpich, openmpi or impi, not {mpi!r}")
        variables = [f"{name}={value}" for name, value in (ours | dict(env)).items()]
        launcher = [str(bin_dir / "mpiexec"), *options, *extra, "-n", str(sum(counts.values()))]
        return self.command(1, ["env", *variables, *launcher, *argv])

    def cut(self, number: int) -> None:
        """Pull that host's cable: what is on its way is lost, and no process is told."""
        ip("-n", SWITCH, "link", "set", self._port(number), "down")

    def part(self, *numbers: int) -> None:
        """Put these hosts on a switch of their own: they reach each other, and none of the rest."""
        for number in numbers:
            ip("-n", SWITCH, "link", "set", self._port(number), "master", OTHER)

    def mend(self, number: int) -> None:
        """Plug that host in again, where the others are, and wait until it has seen that."""
        ip("-n", SWITCH, "link", "set", self._port(number), "master", BRIDGE, "up")
        end = time.monotonic() + HANG_S
        while "LOWER_UP" not in (said := ip("-n", f"{NAMES}{number}", "link", "show", "eth0")) or " UP " not in said:
            if time.monotonic() > end:
                raise TimeoutError(f"host {number} is plugged in, and has no network: {said.strip()}")
            time.sleep(0.01)
        for each in range(1, self.count + 1):  # who has asked for it in vain would not ask again for a second
            ip("-n", f"{NAMES}{each}", "neigh", "flush", "dev", "eth0")

    def _port(self, number: int) -> str:
        """Where its cable ends on the switch."""
        if not 1 <= number <= self.count:
            raise ValueError(f"there is no host {number}: they are 1 to {self.count}")
        return f"port{number}"


def enter(number: int) -> None:
    """Move this process, which must have one thread, to that host. A fork starts there sooner than a command does."""
    libc, name = ctypes.CDLL(None, use_errno=True), f"{NAMES}{number}"
    new_mounts, new_uts, new_ipc = 0x20000, 0x4000000, 0x8000000  # of <sched.h>
    with open(NAMESPACES / name) as network:
        if libc.setns(network.fileno(), 0) or libc.unshare(new_mounts | new_uts | new_ipc):
            raise OSError(ctypes.get_errno(), f"cannot enter {name}")
    run("mount", "--make-rprivate", "/")
    run("mount", "-t", "tmpfs", "tmpfs", "/dev/shm")
    socket.sethostname(name)


def locked() -> TextIO:
    """The open file that says that hosts are up; waits while another process has some, and goes with the process."""
    file, end = LOCK.open("a"), time.monotonic() + WAIT_S
    while True:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return file
        except BlockingIOError:
            if time.monotonic() > end:
                file.close()
                raise TimeoutError(f"another process has hosts up for more than {WAIT_S} s (it locks {LOCK})") from None
            time.sleep(0.1)


def take_down() -> None:
    """End all that runs on the hosts, and remove them."""
    names = sorted(path.name for path in NAMESPACES.glob(f"{NAMES}*"))
    kill_all(names)
    for name in names:
        ip("netns", "del", name)


def kill_all(names: Sequence[str]) -> None:
    end = time.monotonic() + HANG_S
    while running := pids(names):
        if time.monotonic() > end:
            raise TimeoutError(f"processes {running} on {', '.join(names)} cannot be ended")
        for pid in running:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.01)


def pids(names: Sequence[str]) -> list[int]:
    """The processes that run on these hosts."""
    return [int(pid) for name in names for pid in ip("netns", "pids", name).split()]


def run(*words: str) -> str:
    """What a command prints; RuntimeError if it fails."""
    done = subprocess.run(words, capture_output=True, text=True, timeout=HANG_S)
    if done.returncode:
        raise RuntimeError(f"{shlex.join(words)}: {done.stderr.strip()}")
    return done.stdout


ip = partial(run, "ip")


def shell_on(name: str, line: str) -> list[str]:
    """Return the command that runs a shell's command line on the host of that name."""
    others = sorted(int(path.name.removeprefix(NAMES)) for path in NAMESPACES.glob(f"{NAMES}[0-9]*"))
    known = "127.0.0.1 localhost\n" + "".join(f"{ADDRESSES}{other} {NAMES}{other}\n" for other in others)
    apart = ["unshare", "--uts", "--ipc", "--mount", "sh", "-c", ENTER, name, known, line]
    return ["nsenter", f"--net={NAMESPACES / name}", *apart]


def main(words: Sequence[str]) -> None:
    """Become a shell's command line on that host, as ssh would run it, but with this process's environment."""
    rest = list(words)
    while rest and rest[0].startswith("-"):
        rest = rest[2 if rest[0] in ("-o", "-l", "-p", "-F", "-i") else 1 :]
    if len(rest) < 2:
        sys.exit("usage: hosts.py [ssh's options] HOST COMMAND...")
    host, line = rest[0], " ".join(rest[1:])
    number = re.fullmatch(rf"(?:{re.escape(NAMES)}|{re.escape(ADDRESSES)})(\d+)", host)
    namespace = NAMESPACES / f"{NAMES}{number[1] if number else ''}"
    if number is None or not namespace.exists():
        sys.exit(f"hosts.py: there is no host {host}")
    os.execvp("nsenter", shell_on(namespace.name, line))


if __name__ == "__main__":
    main(sys.argv[1:])
