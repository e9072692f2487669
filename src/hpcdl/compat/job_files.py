"""The Python half of sbatch.sh, which serves released job files by the code of `hpcdl start`."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from importlib.resources import files
from math import inf
from pathlib import Path

from hpcdl.cli.slurm import seconds_of
from hpcdl.cli.start import job
from hpcdl.cli.start.choice import choose, shell_line
from hpcdl.cli.start.outcome import UNSAVED_AT_LIMIT
from hpcdl.cli.start.ranks import run_ranks
from hpcdl.cli.start.site import JobError, Mpi, Site
from hpcdl.cli.start.supervisor import Supervisor
from hpcdl.cli.start.survivors import run_survivors, time_before_limit


def main(words: list[str]) -> int:
    """Print sbatch.sh, or run the step of it that the first word names."""
    if not words:
        print(files("hpcdl.compat").joinpath("sbatch.sh").read_text(), end="")
        return 0
    step, *arguments = words
    try:
        if step == "supervise":
            return _supervise(*arguments)
        if step == "plan":
            print(_plan(arguments))
        elif step == "survive":
            status = run_survivors(Supervisor(), arguments[1:], os.environ, arguments[0])
            Path(os.environ["STATUS"]).write_text(str(status))  # the shell tells it from our own failure
        else:
            seconds = time_before_limit(seconds_of(arguments[0]))
            print(0 if seconds == inf else int(seconds))
    except JobError as error:
        job.report(f"job {os.environ['SLURM_JOB_ID']}: {error}")
        return 1
    return 0


class Unanswered(Exception):
    """A command that the job's shell must run for us."""


class Host(Site):
    """The node as seen from a container. The shell runs each command, and starts us again with all answers so far."""

    def __init__(self, answers: Iterator[str], variables: Mapping[str, str]) -> None:
        super().__init__(variables)
        self._answers = answers

    def run(self, *command: str) -> tuple[bool, str]:
        answer = next(self._answers, None)
        if answer is None:
            raise Unanswered(shell_line(list(command), self.variables, os.environ))
        return answer.endswith("+ "), answer.removesuffix("+ ")

    def which(self, program: str) -> str | None:
        succeeded, path = self.run("/bin/sh", "-c", 'command -v "$0"', program)
        return path.strip() if succeeded else None

    def exists(self, path: str) -> bool:
        return self.run("/bin/sh", "-c", 'test -e "$0"', path)[0]


def _plan(answers: list[str]) -> str:
    """Return shell code that sets the launch line and its environment, or that asks the shell a question."""
    in_container = not shutil.which("srun")
    try:
        make_site = partial(Host, iter(answers)) if in_container else Site
        launch = choose(os.environ, make_site, mpiexec_only=bool(os.environ.get("needs_mpiexec")))  # noqa: SIM112
    except Unanswered as question:
        return f"hpcdl_question={shlex.quote(str(question))}"
    for warning in launch.warnings:
        job.warn(warning)
    lines = [shlex.join(["printf", r"%s\n", launch.summary()])]
    removed = sorted(os.environ.keys() - launch.variables.keys())
    launcher = launch.launcher
    if not os.environ.get("hpcdl_keep_variables"):  # noqa: SIM112
        lines += [f"unset {shlex.quote(name)}" for name in removed]
    elif removed and not os.environ.get("LAUNCH"):  # env.sh leaves a job its variables
        launcher = ["env", *(word for name in removed for word in ("-u", name)), *launcher]
    for name, value in launch.variables.items():
        if os.environ.get(name) != value or name == "OMP_NUM_THREADS":
            lines.append(f"export {name}={shlex.quote(value)}")
    known = {"mpi": launch.mpi.vendor, "prefix": launch.mpi.prefix, "ranks": str(launch.ranks)}
    known |= {"hpcdl_job_id": job.job_id(), "hpcdl_in_container": "yes" if in_container else ""}
    lines += [f"{name}={shlex.quote(value)}" for name, value in known.items()]
    return "\n".join([*lines, f"launch=({shlex.join(launcher)})"])


def _supervise(vendor: str, stop_file: str, shell_pid: str, script: str, *command: str) -> int:
    """Run a launch line. The shell adds a line to `stop_file` for each SIGUSR1, and reads from its existence `$asked`.

    Bash runs no trap until a pipeline has ended. A launch in a subshell therefore gets the `script`, whose --signal
    says when to stop, and the `shell_pid` to watch. One that begins after the signal gets only the `script`.
    """
    supervisor = Supervisor()
    supervisor.stop_requests.append(_growth_of(Path(stop_file)))
    if shell_pid:
        supervisor.stop_requests.append(ShellWatch(int(shell_pid)).was_signalled)
    with suppress(OSError):
        text = Path(script).read_text(errors="replace")
        if found := re.search(r"^#SBATCH +--signal=B:(?:SIG)?USR1@(\d+)", text, re.MULTILINE):
            supervisor.stop_requests.append(job.Clock().alarm(lambda record: int(found[1])))
    outcome = run_ranks(supervisor, list(command), os.environ, Mpi(vendor), patience_s=0)
    if outcome.warning == UNSAVED_AT_LIMIT and outcome.requeue:  # the shell takes SLURM's SIGTERM for a cancellation
        job.requeue(lambda: False)
    if supervisor.is_asked or outcome.requeue:
        with suppress(OSError):
            Path(stop_file).touch()
    return outcome.status


def _growth_of(file: Path) -> Callable[[], bool]:
    """Return a function that says whether the file has grown since its last call."""
    size = 0

    def has_grown() -> bool:
        nonlocal size
        before = size
        try:
            size = file.stat().st_size
        except OSError:
            size = 0
        return size > before

    return has_grown


class ShellWatch:
    """Notices a signal at a shell that waits for a pipeline: it wakes and sleeps again, though no child has ended."""

    def __init__(self, pid: int) -> None:
        self._folder = Path(f"/proc/{pid}")
        self._baseline = self._settled_sample()
        self._checked_at = time.monotonic()

    def was_signalled(self) -> bool:
        """Return whether the shell has been woken by a signal since the last call."""
        sample = self._settled_sample()
        if time.monotonic() - self._checked_at > 2:  # the job was suspended, which wakes the shell too
            self._baseline = None
        self._checked_at = time.monotonic()
        if sample is None:
            return False
        before = self._baseline or sample
        self._baseline = sample
        return before[0] == sample[0] and before[1] != sample[1]

    def _settled_sample(self) -> tuple[str, str] | None:
        first = self._sample()
        time.sleep(0.01)
        return first if first == self._sample() else None

    def _sample(self) -> tuple[str, str] | None:
        """Return the page faults of the shell's ended children and how often it has slept; None unless it waits."""
        with suppress(OSError, IndexError):
            sleeps = re.findall(r"^voluntary_ctxt_switches:\s*(\d+)", (self._folder / "status").read_text(), re.M)[0]
            if (self._folder / "wchan").read_text() == "do_wait":
                return (self._folder / "stat").read_text().rpartition(")")[2].split()[8], sleeps
        return None
