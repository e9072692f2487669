"""A SLURM over the hosts of one machine: a controller on the first, a node on each, and fake GPUs; needs root."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import stat
import subprocess
import tempfile
import time
import warnings
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from limits import HANG_S

from cluster import hosts
from cluster.hosts import ADDRESSES, NAMES, Hosts

DAEMONS = {"slurmctld": "slurm-wlm", "slurmd": "slurm-wlm", "sbatch": "slurm-wlm", "munged": "munge"}
SBIN = "/usr/sbin:/sbin"  # where Debian has the daemons, which is not on everybody's path
TAIL = 4000  # characters of a log to show
ENDED = {"COMPLETED", "FAILED", "CANCELLED", "TIMEOUT", "NODE_FAIL", "OUT_OF_MEMORY", "BOOT_FAIL", "DEADLINE"}

# SLURM's defaults hold, but for these lines. Each group says why its difference cannot change what a job does.
CONFIGURATION = """\
# Names and places, and a munged of the lab's own.
ClusterName=hpcdl
SlurmctldHost={names}1({addresses}1)
AuthInfo=socket={folder}/munge.socket
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool.%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.%n.pid
SlurmctldLogFile={folder}/slurmctld.log
SlurmdLogFile={folder}/slurmd.%n.log
# The default, proctrack/cgroup, would change this machine's cgroups. proctrack/tasks signals the same processes.
PluginDir={folder}:{plugins}
ProctrackType=proctrack/{tracker}
# The defaults from SLURM 23.11 on. Without DefMemPerCPU, which sites set too, each job would fill its nodes.
SelectType=select/cons_tres
SelectTypeParameters=CR_Core_Memory
DefMemPerCPU=64
# The nodes claim more cores than the machine has. The default TaskPlugin binds no task to them.
SlurmdParameters=config_overrides
# A job starts sooner. Nothing else is looked at more often.
SchedulerParameters=batch_sched_delay=0,sched_interval=1,bf_interval=1
# The hardware and the partition, which have no defaults.
GresTypes=gpu,seat
NodeName={names}[1-{nodes}] NodeAddr={addresses}[1-{nodes}] CPUs={cpus} Boards=1 SocketsPerBoard=1 \
CoresPerSocket={cpus} ThreadsPerCore=1 RealMemory=4000 Gres=gpu:2,seat:1 State=UNKNOWN
PartitionName=main Nodes=ALL Default=YES MaxTime=01:00:00 State=UP PriorityTier=2 PreemptMode=OFF
"""
PREEMPTION = """\
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
PartitionName=low Nodes=ALL MaxTime=01:00:00 State=UP PriorityTier=1 GraceTime=600
"""
"""A job of the partition low that has --gres=seat is preempted by one of main that asks for the same."""
PREEMPTION_BY_JOBS_SIGNAL = "SlurmctldParameters=preempt_send_user_signal\n"
"""Preemption then begins with the job's --signal. By default it begins with SIGTERM to the job's steps."""
TASKS, LINUXPROC = "tasks", "linuxproc"
"""The process trackers: one that signals only the tasks of a step, as the default does, and one that signals all."""
PMIX = next(Path("/usr/lib").glob("*/pmix2/lib"), None)
"""The folder of Debian's libpmix2. SLURM's plugin loads libpmix.so from there, wherever SLURM itself lies."""


def find(program: str) -> str:
    """Return the path of one of SLURM's programs; empty if it is not installed."""
    return shutil.which(program, path=f"{os.environ['PATH']}:{SBIN}") or ""


def missing() -> str:
    """Why there can be no SLURM here; empty if there can."""
    if why := hosts.missing():
        return why
    lacking = [daemon for daemon in DAEMONS if not find(daemon)]
    return f"there is no {lacking[0]}: apt-get install {DAEMONS[lacking[0]]}" if lacking else ""


def version() -> tuple[int, ...]:
    """Return the three numbers of SLURM's version."""
    return tuple(map(int, re.findall(r"\d+", hosts.run(find("slurmd"), "-V"))[:3]))


def installation() -> Path:
    """Return the folder that holds SLURM's usr/: the root, or where tests/tools/ci/current_slurm.sh has unpacked it."""
    programs = Path(find("slurmd")).parent
    return programs.parent if programs.name == "wrappers" else Path("/")


def build_tracker(folder: Path) -> Path:
    """Build proctrack/tasks for the installed SLURM in that folder. Return the folder of SLURM's own plugins."""
    (linuxproc,) = installation().glob("usr/lib/*/slurm-wlm/proctrack_linuxproc.so")
    major, minor, micro = version()
    macros = [f"-DVERSION={major << 16 | minor << 8 | micro}", f'-DLINUXPROC="{linuxproc}"']
    options = ["-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o", f"{folder}/proctrack_tasks.so"]
    hosts.run("cc", *macros, *options, str(Path(__file__).with_name("tasks_only.c")))
    return linuxproc.parent


class Slurm:
    """A SLURM whose nodes have two GPUs each, with `more` lines in slurm.conf; nothing outlives the `with` block."""

    def __init__(self, nodes: int, folder: Path, *, cpus: int = 4, more: str = "", tracker: str = TASKS) -> None:
        self.cpus, self.more, self.tracker = cpus, more, tracker
        self.hosts, self.folder, self.conf = Hosts(nodes), folder, folder / "slurm.conf"
        self._environ = dict(os.environ)  # threads run commands while the fixtures of each test change os.environ

    def __enter__(self) -> Slurm:
        with ExitStack() as stack:
            stack.enter_context(self.hosts)  # on which daemons, steps and ranks all run
            self._bring_up()
            stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.hosts.__exit__()

    def _bring_up(self) -> None:
        self.folder.mkdir(parents=True, exist_ok=True)
        known = {"names": NAMES, "addresses": ADDRESSES, "nodes": self.hosts.count, "folder": self.folder}
        known |= {"cpus": self.cpus, "tracker": self.tracker, "plugins": build_tracker(self.folder)}
        self.conf.write_text(CONFIGURATION.format(**known) + self.more)
        if version() >= (24, 5):  # slurmd would set up cgroups, whatever the tracker
            (self.folder / "cgroup.conf").write_text("CgroupPlugin=disabled\n")
        for gpu in range(2):
            os.mknod(self.folder / f"gpu{gpu}", stat.S_IFCHR | 0o666, os.makedev(1, 3))  # as /dev/null
        (self.folder / "gres.conf").write_text(f"Name=gpu File={self.folder}/gpu[0-1]\nName=seat Count=1\n")
        if PMIX:
            shutil.copytree(installation() / PMIX.relative_to("/"), self.folder / "pmix")
            shutil.copy(self.folder / "pmix" / "libpmix.so.2", self.folder / "pmix" / "libpmix.so")
            (self.folder / "mpi.conf").write_text("PMIxCliTmpDirBase=/dev/shm\n")  # the hosts share one /tmp

        # A munged of our own, so that the machine's, if it has one, is left alone.
        key = self.folder / "munge.key"
        key.write_bytes(os.urandom(128))
        key.chmod(0o400)
        files = {"key-file": key} | {f"{what}-file": self.folder / f"munge.{what}" for what in ("pid", "log", "seed")}
        options = [f"--{name}={file}" for name, file in files.items()]
        self.on(1, "munged", "--force", f"--socket={self.folder}/munge.socket", *options)
        self._start_daemon(1, "slurmctld", "-c")
        for number in range(1, self.hosts.count + 1):
            self.start_node(number)
        self._wait_until_idle()

    def start_node(self, number: int) -> None:
        """Start a node's slurmd, which knows of nothing that was before."""
        spool = self.folder / f"spool.{NAMES}{number}"
        shutil.rmtree(spool, ignore_errors=True)
        spool.mkdir()
        self._start_daemon(number, "slurmd", "-N", f"{NAMES}{number}")

    def _start_daemon(self, host: int, *argv: str) -> None:
        """Start one of SLURM's daemons. It and its jobs, and nothing else, see this SLURM's own PMIx library."""
        mount = shlex.join(["mount", "--bind", f"{self.folder}/pmix", str(PMIX)]) if PMIX else ":"
        self.on(host, "sh", "-c", f"{mount} && exec {shlex.join(argv)}")

    def lose_node(self, number: int) -> None:
        """Cut a node off and kill all that runs there; SLURM is told so, which else it would find out in minutes."""
        assert number > 1, "the controller is on node 1"
        node = f"{NAMES}{number}"
        hosts.ip("-n", node, "link", "set", "eth0", "down")  # first, so that nobody hears of it
        hosts.kill_all([node])
        self.on(1, "scontrol", "update", f"nodename={node}", "state=down", "reason=lost")

    def bring_back(self, number: int) -> None:
        """Start a lost node anew."""
        hosts.ip("-n", f"{NAMES}{number}", "link", "set", "eth0", "up")
        self.start_node(number)
        self.on(1, "scontrol", "update", f"nodename={NAMES}{number}", "state=resume")

    def resume_drained(self) -> None:
        """Return to service the nodes that a race in SLURM before 25.05.1 has drained (SchedMD's ticket 22864).

        If a step's tasks end just as it is told to terminate, slurmstepd starts its monitor of unkillable tasks a
        second time, nothing stops that one, and after 60 s it drains the node.
        """
        for line in self.on(1, "sinfo", "-h", "-N", "-o", "%N %E").splitlines():
            node, _, reason = line.partition(" ")
            if reason.startswith("Kill task failed"):
                warnings.warn(f"SLURM drained {node}: {reason}", stacklevel=2)
                with suppress(RuntimeError):  # it was listed for two partitions, or another thread was first
                    self.on(1, "scontrol", "update", f"nodename={node}", "state=resume")

    def _wait_until_idle(self) -> None:
        self.resume_drained()
        idle = ["idle"] * self.hosts.count  # with a star behind it SLURM has not heard from the node
        until(lambda: self.on(1, "sinfo", "-hN", "-pmain", "-o", "%t").split() == idle, self.log, "all are idle")

    def on(self, host: int, *argv: str, cwd: Path | None = None, env: Mapping[str, str] | None = None) -> str:
        """What a command prints on that host; RuntimeError with what it complains of if it fails."""
        path = f"{os.environ['PATH']}:{SBIN}"
        variables = {**(self._environ if env is None else env), "PATH": path, "SLURM_CONF": str(self.conf)}
        # Not Hosts.command, which starts Python: polling a job by that would take half a core.
        command = hosts.shell_on(f"{NAMES}{host}", shlex.join(argv))
        with tempfile.TemporaryFile("w+") as said:  # not a pipe: a daemon that stays would keep its reader waiting
            streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": said, "stderr": said}
            done = subprocess.run(command, cwd=cwd or self.folder, env=variables, timeout=HANG_S, **streams)
            said.seek(0)
            text = said.read()
        if done.returncode:
            raise RuntimeError(f"{' '.join(argv)} on {NAMES}{host}: {text.strip()}\n{self.log()}")
        return text

    def submit(self, *argv: str | Path, cwd: Path, env: Mapping[str, str]) -> Job:
        """Hand a script to sbatch, with options ahead and its arguments behind; cwd will hold its log."""
        self.on(1, "scancel", "--user=root")  # what a failed test has left, else all tests behind it fail
        # Where the job before is not over on each node, what that node still does to end it may meet this one's start.
        self._wait_until_idle()
        return self.submit_beside(*argv, cwd=cwd, env=env)

    def submit_beside(self, *argv: str | Path, cwd: Path, env: Mapping[str, str]) -> Job:
        """Submit a job, and leave the others running."""
        words = map(str, argv)
        return Job(self, int(self.on(1, "sbatch", "--parsable", *words, cwd=cwd, env=env).split()[-1]), cwd)

    def log(self) -> str:
        return "slurmctld's log:\n" + "".join(file.read_text()[-TAIL:] for file in self.folder.glob("slurmctld.log"))


class Job:
    """One that was submitted."""

    def __init__(self, slurm: Slurm, number: int, cwd: Path) -> None:
        self.slurm, self.number, self.cwd = slurm, number, cwd
        self.looked = 0.0

    def log(self) -> str:
        """What it has written so far, the parts of an array one after the other."""
        return "".join(file.read_text() for file in sorted(self.cwd.glob(f"*-{self.number}*.log")))

    def states(self) -> list[str]:
        """Where it stands, by `scontrol show job`; an array's parts."""
        said = self.slurm.on(1, "scontrol", "--oneliner", "show", "job", str(self.number))
        return [word.removeprefix("JobState=") for word in said.split() if word.startswith("JobState=")]

    def wait(self, state: str) -> None:
        """Wait until it is in that state, and no longer if it has ended in another."""

        def there() -> bool:
            states = set(self.states())
            assert not states & ENDED - {state}, f"job {self.number} is {states}, not {state}\n{self.logs()}"
            return states == {state}

        until(there, self.logs, f"job {self.number} is {state}")

    def wait_for(self, pattern: str) -> None:
        """Wait until a line of its log begins with what matches the pattern."""

        def there() -> bool:
            found = re.search(f"^{pattern}", self.log(), re.MULTILINE)
            if not found and time.monotonic() > self.looked + 2:  # not each time: it takes longer than to read the log
                states, self.looked = set(self.states()), time.monotonic()
                assert not states & ENDED, f"job {self.number} is {states} and has not said {pattern}\n{self.logs()}"
            return bool(found)

        until(there, self.logs, f"job {self.number} says {pattern}")

    def begin_now(self) -> None:
        """Let it begin again; by itself SLURM has a job wait two minutes."""
        # Those of its first run take away, at their end, sockets that the second one's have by the same name. And nodes
        # tell the two runs apart by the second in which they began and ended.
        until(lambda: not self._steps(), self.logs, f"the steps of job {self.number} have ended")
        self.slurm.resume_drained()
        self.slurm.on(1, "scontrol", "update", f"JobId={self.number}", "StartTime=now+2")

    def _steps(self) -> list[int]:
        """The processes that look after its steps."""
        found = []
        for pid in hosts.pids([f"{NAMES}{number}" for number in range(1, self.slurm.hosts.count + 1)]):
            with suppress(OSError):  # it ended just now
                if f"slurmstepd: [{self.number}." in Path(f"/proc/{pid}/cmdline").read_text():
                    found.append(pid)
        return found

    def logs(self) -> str:
        """The end of the controller's log, and of its own."""
        return f"{self.slurm.log()}\njob {self.number}'s log:\n{self.log()[-TAIL:]}"


def until(true: Callable[[], object], log: Callable[[], str], what: str) -> None:
    """Wait for it; TimeoutError with the log if it does not come."""
    end = time.monotonic() + HANG_S
    while not true():
        if time.monotonic() > end:
            raise TimeoutError(f"not within {HANG_S} s: {what}\n{log()}")
        time.sleep(0.2)
