"""Run the ranks under their launcher, let every request to stop reach them, and collect their report."""

from __future__ import annotations

import signal
import time
from collections.abc import Mapping
from contextlib import ExitStack
from functools import cache, partial

from hpcdl.jobs import job
from hpcdl.jobs.choice import OPEN_MPI, is_srun
from hpcdl.jobs.closing import Closer
from hpcdl.jobs.failure import SrunLog
from hpcdl.jobs.idle_step import idle_step, python_tool
from hpcdl.jobs.job_report import REQUESTS, STOPPED, VARIABLE
from hpcdl.jobs.outcome import CANCELLATION, LIMIT, Outcome, Report, decide, is_cut_off
from hpcdl.jobs.partial_stop import PartialStop
from hpcdl.jobs.report import Collector
from hpcdl.jobs.site import Mpi
from hpcdl.jobs.supervisor import Supervisor, lasted

HUNG_AFTER_S = 30.0
"""How long mpiexec may outlive ranks that have failed or stopped. It may crash or deadlock then."""
PATIENCE_S = 30.0
"""How long a request to stop waits for the first word of ranks that may be unable to report."""


def run_ranks(
    supervisor: Supervisor,
    launcher: list[str],
    python_command: list[str],
    variables: Mapping[str, str],
    mpi: Mpi,
    closer: Closer,
    *,
    is_plain: bool = False,
    may_filter: bool = False,
    requeues_at_limit: bool = False,
) -> Outcome:
    """Run the ranks' command under the launcher, and return the job's outcome.

    `is_plain` says that hpcdl has chosen the launcher, and that the ranks run this Python. `may_filter` says that the
    user's options for the launcher may keep variables from the ranks. With `requeues_at_limit`, SLURM's SIGTERM at the
    time limit is a request to stop, and no cancellation.
    """
    variables = dict(variables)
    report = Report()
    is_mpiexec = not is_srun(launcher)
    # Under mpiexec, srun's tasks are MPI's daemons.
    launchers_failure = str if is_mpiexec else SrunLog().first_failure
    collector = Collector(report, launchers_failure)
    if is_mpiexec and mpi.vendor == OPEN_MPI:
        variables = _shielded_daemons(mpi) | variables
    elif is_mpiexec and mpi.vendor == "MPICH" and is_plain and not may_filter:  # so the ranks reset their mask
        variables |= _shielded_proxies(variables)
    can_report = "--with-ft" not in launcher  # under ULFM a rank may die without failing the job
    patient_until = time.monotonic() + PATIENCE_S

    def is_ready() -> bool:
        """Return whether SIGUSR1 may be sent: the ranks listen, or will never say so."""
        is_silent = not (will_report or report.started) and time.monotonic() >= patient_until
        return report.is_listening or is_silent

    def deliver(number: int, substitute: int = 0) -> bool:
        """Record a request, and send it through the reporters. Return False if there are none, or a firewall."""
        substitute = substitute or number
        collector.note_request(substitute)
        return report.is_listening and collector.signal_ranks(number, substitute)

    def may_requeue_at_limit() -> bool:
        return (requeues_at_limit or supervisor.is_asked) and job.has_timed_out()

    partial_stop = PartialStop(collector, closer, may_requeue_at_limit)
    note_once = cache(job.note)  # SLURM sends one signal to the steps and to the script

    def pass_on(number: int) -> None:
        """Bring a signal that SLURM has sent to the job to the ranks of mpiexec. Those of srun have had it."""
        note_once(f"the job has got {signal.Signals(number).name}, which asks the ranks to stop")
        is_preemption = number == signal.SIGTERM and not supervisor.is_cancelled
        report.is_preempted |= is_preemption
        if number == signal.SIGTERM:
            partial_stop.note_sigterm()
        # A program that would die of SIGTERM while its job goes on is asked to stop instead.
        if deliver(number, signal.SIGUSR1 if is_preemption and is_mpiexec else number):
            return
        if supervisor.is_cancelled and not (is_ready() and job.is_ending()):
            supervisor.terminate()
        elif is_mpiexec:
            supervisor.request_stop("SLURM's signal cannot be passed on to every rank")

    def on_step_signal(number: int) -> None:
        if not supervisor.is_cancelled:  # else this process has had SLURM's SIGTERM too
            pass_on(number)

    may_hang = is_mpiexec and (is_plain or mpi.vendor == OPEN_MPI)
    is_overdue = lasted(lambda: may_hang and collector.is_over(), HUNG_AFTER_S)

    def is_hung() -> bool:
        if is_overdue():
            job.warn(f"mpiexec has not exited {HUNG_AFTER_S:g} s after the ranks have failed or stopped: killing it")
        return is_overdue()

    supervisor.on_sigterm = partial(pass_on, signal.SIGTERM)
    supervisor.deliver = deliver
    supervisor.on_tick = partial_stop.check
    with ExitStack() as stack:
        if can_report:
            is_one_node = variables.get("SLURM_JOB_NUM_NODES", "1") == "1"
            variables[VARIABLE] = stack.enter_context(collector.serving(is_one_node=is_one_node))
            if "SLURM_JOB_NUM_NODES" in variables:
                if is_mpiexec:  # before SLURM 22.05 the idle step would block mpiexec's
                    variables.setdefault("SLURM_OVERLAP", "1")
                # Under srun it comes second, so that the ranks' step keeps its number and its options.
                stack.enter_context(idle_step(variables, on_step_signal, lambda: is_mpiexec or report.is_listening))
        is_plain = is_plain and can_report and bool(variables[VARIABLE])
        will_report = is_plain and not may_filter
        report.is_certain = will_report and is_mpiexec
        if is_plain:  # importing hpcdl can take long, and only then does a rank block SIGUSR1 by itself
            blocked = [signal.SIGUSR1] if will_report else []
            python_command = [*python_tool("shield.py", *blocked), *python_command]
        command = [*launcher, *python_command]
        # Where SLURM sends SIGTERM to every process, Open MPI's mpiexec would kill the ranks, and MPICH's repeat it.
        if is_shielded := is_mpiexec and is_plain:
            command = [*python_tool("shield.py", signal.SIGTERM), *command]
        status = supervisor.run(command, variables, is_hung=is_hung, is_ready=is_ready, blocks_sigterm=is_shielded)
    if is_overdue():  # its status is only its answer to our signal
        status = 128 + signal.SIGKILL
    if closer.is_closed:
        return Outcome(STOPPED if closer.is_queued else status)
    has_stopped = report.stopped_senders() - report.left_waiting or status == STOPPED
    report.is_preemption_denied = report.is_preempted and job.was_preempted() is False
    is_only_warned = report.is_preemption_denied and not has_stopped
    report.is_preempted &= not is_only_warned
    judge = partial(decide, report, status, is_asked=supervisor.is_asked)
    may_requeue = judge(is_cancelled=False).requeue or report.is_stopping()
    has_simply_finished = not (may_requeue or status or report.signals)
    # SLURM signals the ranks before this process, so it is asked.
    is_ending = supervisor.is_cancelled or (not has_simply_finished and job.is_ending())
    if may_requeue and is_ending:
        report.is_preempted = False
        report.has_timed_out = may_requeue_at_limit()
        supervisor.is_cancelled = not report.has_timed_out
    outcome = judge(is_cancelled=supervisor.is_cancelled or (is_only_warned and not report.has_timed_out))
    if outcome.warning and can_report and (is_mpiexec or outcome.status == STOPPED):
        job.warn(outcome.warning)
    outcome = outcome._replace(
        seems_preempted=report.is_preempted and not report.is_preemption_denied,
        failure=report.failure or launchers_failure(),
        has_stopped_for_limit=report.has_timed_out,
    )
    has_saved_in_time = outcome.requeue and outcome.is_confirmed
    terminated_at = min(partial_stop.terminated_at, time.monotonic())
    if is_ending and not has_saved_in_time and is_cut_off(report, outcome.status, terminated_at):
        return outcome._replace(ended_by=LIMIT if report.has_timed_out or job.has_timed_out() else CANCELLATION)
    return outcome


def _shielded_daemons(mpi: Mpi) -> dict[str, str]:
    """Return the variable that keeps signals to the job's steps from Open MPI's daemons."""
    agent = python_tool("shield.py", *REQUESTS)
    if any(" " in word for word in agent):  # Open MPI splits the value at spaces
        job.warn("Python or hpcdl has a space in its path, so a signal to the job's steps kills Open MPI's daemons")
        return {}
    if any(f"Open MPI v{major}." in mpi.version for major in "234"):
        return {"OMPI_MCA_orte_launch_agent": " ".join([*agent, "orted"])}
    return {"PRTE_MCA_prte_launch_agent": " ".join([*agent, "prted"])}


def _shielded_proxies(variables: Mapping[str, str]) -> dict[str, str]:
    """Return the variable that keeps SIGUSR2 from MPICH's daemons, if srun starts them. They handle other requests."""
    shield = python_tool("shield.py", signal.SIGUSR2)
    launchers = {variables.get(name, "slurm") for name in ("HYDRA_LAUNCHER", "HYDRA_BOOTSTRAP")}
    if launchers != {"slurm"} or any(" " in word for word in shield):
        return {}
    # These words come last in srun's line, before the daemon.
    return {"HYDRA_LAUNCHER_EXTRA_ARGS": " ".join([*variables.get("HYDRA_LAUNCHER_EXTRA_ARGS", "").split(), *shield])}
