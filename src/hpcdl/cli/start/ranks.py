"""Run the ranks under their launcher, let every request to stop reach them, and collect their report."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import pairwise
from pathlib import Path

from hpcdl.cli.start import job
from hpcdl.cli.start.choice import OPEN_MPI, is_srun
from hpcdl.cli.start.outcome import Outcome, Report, decide
from hpcdl.cli.start.report import Collector
from hpcdl.cli.start.site import Mpi
from hpcdl.cli.start.supervisor import KILL_AFTER_S, Supervisor, lasted
from hpcdl.comm.reporter import VARIABLE

ENTRY_POINTS = (("-m", "hpcdl"), ("-m", "hpcdl.run"))
HUNG_AFTER_S = 30.0
"""How long mpiexec may outlive a rank that has failed. It may crash or deadlock then."""
PATIENCE_S = 30.0
"""How long a request to stop waits for the first word of ranks that may be unable to report."""


def run_ranks(
    supervisor: Supervisor,
    command: list[str],
    variables: Mapping[str, str],
    mpi: Mpi,
    *,
    is_certain: bool = False,
    requeues_at_limit: bool = False,
    patience_s: float | None = None,
) -> Outcome:
    """Run the launch command, and return the job's outcome.

    `is_certain` is that of `Report`. With `requeues_at_limit`, SLURM's SIGTERM at the time limit is a request to stop,
    and no cancellation. `patience_s` replaces PATIENCE_S.
    """
    variables, report = dict(variables), Report()
    collector = Collector(report)
    is_mpiexec = not any(is_srun([word]) for word in command)  # env may come first
    is_open_mpi = is_mpiexec and mpi.vendor == OPEN_MPI
    if is_open_mpi:
        variables = _shielded_daemons(mpi) | variables
    # Only hpcdl's own entry points report. Under ULFM a rank may die without failing the job.
    python_at = next((at - 1 for at, pair in enumerate(pairwise(command)) if pair in ENTRY_POINTS), None)
    can_report = python_at is not None and "--with-ft" not in command
    patient_until = time.monotonic() + (PATIENCE_S if patience_s is None else patience_s)

    def is_ready() -> bool:
        """Return whether SIGUSR1 may be sent: the ranks listen, or will never say so."""
        is_silent = not (report.is_certain or report.started) and time.monotonic() >= patient_until
        return report.is_listening or is_silent

    is_overdue = lasted(
        lambda: (is_open_mpi or (is_mpiexec and is_certain)) and (collector.has_failed or collector.has_stopped),
        HUNG_AFTER_S,
    )

    def is_hung() -> bool:
        if is_overdue():
            job.warn(f"mpiexec has not exited {HUNG_AFTER_S:g} s after a rank ended with an error status: killing it")
        return is_overdue()

    with ExitStack() as stack:
        if can_report:
            is_one_node = variables.get("SLURM_JOB_NUM_NODES", "1") == "1"
            variables[VARIABLE] = stack.enter_context(collector.serving(is_one_node=is_one_node))
            supervisor.stop_requests.append(collector.has_signal_missed_ranks)
            if is_mpiexec and variables.get("SLURM_JOB_NUM_NODES") == "1":
                supervisor.stop_requests.append(stack.enter_context(_idle_step(variables)))
        report.is_certain = is_certain and can_report and bool(variables[VARIABLE])
        if report.is_certain:  # importing hpcdl can take long, and only then do the reporters block it
            command = [*command[:python_at], *_shield(signal.SIGUSR1), *command[python_at:]]
        # SLURM sends SIGTERM to all processes of a job that it ends, and Open MPI's mpiexec would then kill the ranks.
        if is_shielded := is_open_mpi and report.is_certain:
            command = [*_shield(signal.SIGTERM), *command]
        status = supervisor.run(command, variables, is_hung=is_hung, is_ready=is_ready, blocks_sigterm=is_shielded)
    if is_overdue():  # its status is only its answer to our signal
        status = 128 + signal.SIGKILL
    judge = partial(decide, report, status, is_asked=supervisor.is_asked)
    # Only a requeue depends on the job's state. SLURM signals the ranks before this process, so it is asked.
    if judge(is_cancelled=False).requeue and (supervisor.is_cancelled or job.is_ending()):
        supervisor.is_cancelled = not (requeues_at_limit and job.has_timed_out())
    outcome = judge(is_cancelled=supervisor.is_cancelled)
    if outcome.remark and can_report:
        job.warn(outcome.remark)
    return outcome


def _shield(*signals: int) -> list[str]:
    """Return the words before a command that start it with these signals blocked."""
    script = Path(__file__).with_name("shield.py")
    return [sys.executable, "-I", "-S", str(script), ",".join(f"{number:d}" for number in signals)]


def _shielded_daemons(mpi: Mpi) -> dict[str, str]:
    """Return the variable that keeps signals to the job's steps from Open MPI's daemons. Its ranks still get them."""
    agent = _shield(signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM)
    if any(" " in word for word in agent):  # Open MPI splits the value at spaces
        job.warn("Python or hpcdl has a space in its path, so a signal to the job's steps kills Open MPI's daemons")
        return {}
    if any(f"Open MPI v{major}." in mpi.version for major in "234"):
        return {"OMPI_MCA_orte_launch_agent": " ".join([*agent, "orted"])}
    return {"PRTE_MCA_prte_launch_agent": " ".join([*agent, "prted"])}


@contextmanager
def _idle_step(variables: Mapping[str, str]) -> Iterator[Callable[[], bool]]:
    """Keep a step that does nothing. Yield a function to poll, which returns True once if a request has killed it.

    On a single node mpiexec starts no step, so nothing else would receive the signals that SLURM sends to steps.
    """
    command = ["srun", "--overlap", "--ntasks=1", "--mpi=none", "--job-name=hpcdl-signals", "cat"]
    quiet = subprocess.DEVNULL
    try:
        step = subprocess.Popen(command, env=variables, stdin=subprocess.PIPE, stdout=quiet, stderr=quiet)
    except OSError:  # as in a container
        yield lambda: False
        return
    try:
        yield lambda: step.returncode is None and step.poll() in (128 + signal.SIGUSR1, 128 + signal.SIGTERM)
    finally:
        with suppress(subprocess.TimeoutExpired):
            step.communicate(timeout=KILL_AFTER_S)  # cat ends with its input
        step.kill()
        step.wait()
