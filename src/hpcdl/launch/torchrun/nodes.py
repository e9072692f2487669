"""A job with one launcher a node, as under torchrun. The first launcher runs mpiexec for all nodes.

In place of ssh, mpiexec gets an agent that hands MPI's daemon for a node to that node's launcher. So the ranks inherit
their own launcher's environment, directory, arguments, cores and GPUs, and all launchers exit with the job's status.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import Any

from hpcdl.comm.launch import HYDRA, INTEL, LAUNCHERS, OPEN_MPI, SRUN, classify
from hpcdl.launch.options import Options, UsageError
from hpcdl.launch.torchrun import agent, supervisor
from hpcdl.launch.torchrun.rendezvous import SECRET, Link, Member

RANK_VARIABLES = re.compile(r"(PMI|PMIX|OMPI|PRTE|ORTE|MPI_LOCAL|HYDRA_PROXY|HYDI)(?!_MCA_|_ALLOW_RUN)[_A-Z]")
"""Matches the variables that make this process a rank of an outer srun or mpiexec."""
REPEATED_S = 2.0
"""srun signals every launcher. Within this time, the same signal from another node counts as a duplicate."""
PATIENCE_S = 30.0
"""After a launcher is lost, the ranks have this long to end on SIGTERM, as under torchrun."""
AGENT = (sys.executable, "-I", "-S", agent.__file__)


def tasks_as_launchers(options: Options, environ: Mapping[str, str] = os.environ) -> int | None:
    """Return how many tasks srun or mpiexec has started, if they are one a node and are to start the ranks."""
    launch = classify(environ)
    if launch.by not in LAUNCHERS or not launch.size or not options.per_node or options.total:
        return None
    if launch.by == SRUN:
        is_one_per_node = environ.get("SLURM_STEP_NUM_NODES", "1") == str(launch.size)
    else:
        is_one_per_node = "1" in (environ.get("OMPI_COMM_WORLD_LOCAL_SIZE"), environ.get("MPI_LOCALNRANKS"))
    # With one rank a node they are the ranks, unless srun has not connected them.
    needs_launcher = options.per_node > 1 or options.max_restarts or (launch.size > 1 and not launch.pmi)
    matches_node_count = launch.size in (options.nodes or (1,))
    return launch.size if is_one_per_node and needs_launcher and matches_node_count else None


def prepare_environment(python: Sequence[str], words: Sequence[str]) -> None:
    """Remove an outer launcher's variables, and store the ranks' command where `agent.py rank` reads it."""
    for name in [*filter(RANK_VARIABLES.match, os.environ)]:
        del os.environ[name]
    os.environ[agent.RANK_COMMAND] = json.dumps([os.getcwd(), python, words])


class FirstLauncher:
    """The launcher that runs mpiexec."""

    def __init__(self, ranks: int, members: Sequence[Member]) -> None:
        self._ranks, self._members = ranks, {member.address: member for member in members}
        self._address = members[0].link.connection.getsockname()[0] if members else "localhost"
        self._agents: dict[str, Link] = {}
        self._daemon_statuses: dict[str, SimpleQueue[int]] = {}
        self._vendor = ""
        self.lost: list[str] = []
        """The hosts whose launchers have gone."""

    @contextmanager
    def serving(self) -> Iterator[list[str]]:
        """Serve the ssh agents and the other launchers on threads. Yield the mpiexec command, without a program."""
        os.environ.pop(SECRET, None)
        with tempfile.TemporaryDirectory(prefix="hpcdl-") as folder, socket.socket(socket.AF_UNIX) as listener:
            path = os.path.join(folder, "socket")
            script = Path(folder, "ssh")
            if self._members:
                script.write_text(f'#!/bin/sh\nexec {shlex.join([*AGENT, "ssh", path])} "$@"\n')
                script.chmod(0o700)
                if len(path) > 100 or not os.access(script, os.X_OK) or re.search(r"[\s:]", folder):
                    raise UsageError(f"mpiexec's agent cannot run in {folder}: set TMPDIR to a short, plain path")
                listener.bind(path)
                listener.listen(socket.SOMAXCONN)
                threading.Thread(target=self._serve_agents, args=(listener,), daemon=True).start()
            for member in self._members.values():
                threading.Thread(target=self._listen_to_member, args=(member,), daemon=True).start()
            yield self._mpiexec_command(str(script))

    def _mpiexec_command(self, ssh: str) -> list[str]:
        """Return mpiexec with the options to start all nodes' ranks through the script `ssh`.

        For Open MPI, also set its MCA variables in this process's environment.
        """
        counts = {self._address: self._ranks} | {name: member.node.ranks for name, member in self._members.items()}
        hosts = ",".join(f"{name}:{count}" for name, count in counts.items())
        words, vendor = supervisor.mpiexec()
        self._vendor = vendor
        if vendor == OPEN_MPI:
            # Each setting under its name in Open MPI 5, and in 4.
            for prefix, plm, runtime in ("PRTE", "ssh", "prte"), ("OMPI", "rsh", "orte"):
                settings = {"plm": plm, f"plm_{plm}_agent": ssh, f"plm_{plm}_no_tree_spawn": "1", "ras": "^slurm"}
                settings[f"{runtime}_leave_session_attached"] = "1"
                settings["odls_base_num_threads"] = "0"  # a rank ends with the thread that has started it: agent.py
                os.environ.update({f"{prefix}_MCA_{name}": value for name, value in settings.items()})
            words += ["--host", hosts, "--map-by", "slot:OVERSUBSCRIBE", "--wdir", "/"]
        elif vendor in (HYDRA, INTEL):
            launcher = "-bootstrap" if vendor == INTEL else "-launcher"
            words += [launcher, "ssh", f"{launcher}-exec", ssh, "-localhost", self._address]
            words += ["-genvnone", "-wdir", "/"]
            if vendor == HYDRA:
                words += ["-hosts", hosts, "-rmk", "user"]
            else:  # Intel MPI ignores the counts after -hosts
                machines = Path(ssh).with_name("machines")
                machines.write_text(hosts.replace(",", "\n") + "\n")
                words += ["-machinefile", str(machines)]
        else:
            raise UsageError(f"one launcher a node needs the mpiexec of MPICH, Intel MPI or Open MPI, got {words[0]}")
        return [*words, "-n", str(sum(counts.values()))]

    def _serve_agents(self, listener: socket.socket) -> None:
        """Forward each ssh agent's command to its node's launcher; hang up if that node is unknown or lost."""
        with suppress(OSError):
            while True:
                link = Link(listener.accept()[0])
                request = link.receive()
                member = self._members.get(request.get("host", ""))
                if member is None or member.node.host in self.lost:
                    link.connection.close()
                else:
                    self._daemon_statuses[member.address] = SimpleQueue()
                    self._agents[member.address] = link
                    member.link.send(run=request["run"])

    def _listen_to_member(self, member: Member) -> None:
        """Relay another launcher's daemon exits and signals. If its connection is lost, end the job."""
        while message := member.link.receive():
            if "exit" in message:
                self._daemon_statuses[member.address].put(message["exit"])
                self._agents[member.address].send(**message)
            elif time.monotonic() - supervisor.signalled.get(message["signal"], -REPEATED_S) > REPEATED_S:
                supervisor.signalled[message["signal"]] = time.monotonic()
                os.kill(os.getpid(), message["signal"])
        if member.link.connection.fileno() >= 0:
            self.lost.append(member.node.host)
            print(f"hpcdl run: the launcher on {member.node.host} is gone, which ends the job", file=sys.stderr)
            if link := self._agents.get(member.address):
                self._daemon_statuses[member.address].put(agent.LOST)
                link.send(exit=agent.LOST)
            os.kill(os.getpid(), signal.SIGTERM)
            time.sleep(PATIENCE_S)  # Open MPI misses a signal while it starts ranks, and Hydra waits for their handlers
            supervisor.kill_mpiexec()

    def job_status(self, of_mpiexec: int) -> int:
        """Return the job's status. Open MPI's mpiexec also returns 0 when it has lost a node's daemon."""
        if self.lost:
            return 1
        if of_mpiexec or self._vendor != OPEN_MPI:
            return of_mpiexec
        try:
            return int(any(each.get(timeout=PATIENCE_S) for each in self._daemon_statuses.values()))
        except Empty:
            return 1

    def end(self, **message: Any) -> None:
        """Tell the other launchers the job's `status`, or why it was `refused`."""
        for member in self._members.values():
            member.link.send(**message)
            member.link.connection.close()


def follow(link: Link) -> int:
    """Run MPI's daemon at the first launcher's request, forward signals to that launcher; return the job's status."""
    os.environ.pop(SECRET, None)
    signals = SimpleQueue[int]()
    daemon = None

    def report_exit(process: subprocess.Popen[bytes]) -> None:
        status = process.wait()
        if process is daemon:  # and not that of an earlier attempt
            link.send(exit=128 - status if status < 0 else status)

    def forward_signals() -> None:
        while True:
            link.send(signal=signals.get())

    threading.Thread(target=forward_signals, daemon=True).start()
    while "run" in (message := link.receive()):
        supervisor.handle_signals(lambda signum, _: signals.put(signum))
        daemon = supervisor.start(["/bin/sh", "-c", message["run"]], stdin=subprocess.DEVNULL)
        threading.Thread(target=report_exit, args=(daemon,), daemon=True).start()
    if daemon:
        supervisor.stop(daemon, patience_s=5.0 if message else 0.0)
    if "refused" in message:
        raise UsageError(message["refused"])
    if not message:
        print(f"hpcdl run: the first launcher is gone, which ends the job on {socket.gethostname()}", file=sys.stderr)
    return int(message.get("status", 1))
