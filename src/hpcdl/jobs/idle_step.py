"""The idle step, by which hpcdl start learns of the signals that SLURM sends to the job's steps.

Preemption and scancel --signal go to the steps' tasks: the ranks under srun, and else mpiexec's daemons, if it has any.
"""

from __future__ import annotations

import re
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from hpcdl.jobs import job
from hpcdl.jobs.choice import PER_TASK, drop
from hpcdl.jobs.job_report import REQUESTS
from hpcdl.jobs.supervisor import KILL_AFTER_S

SRUN = "srun --overlap --nodes=1 --ntasks=1 --mem=0 --gres=none --mpi=none --job-name=hpcdl-signals"
OF_THE_RANKS = (
    f"{PER_TASK} SLURM_GPU* SLURM_*_PER_GPU SLURM_GRES* SLURM_TRES_* SLURM_DIST_* SLURM_HOSTFILE "
    "SLURM_STD*MODE SRUN_INPUT SRUN_OUTPUT SRUN_ERROR"
)
"""What srun would take as options, and then refuse a step of one task without GPUs, or divert its streams."""
POLL_S = 0.05


def python_tool(name: str, *signals: int) -> list[str]:
    """Return the words that start a script of this package, with these signals as its argument, in milliseconds."""
    script = Path(__file__).with_name(name)
    return [sys.executable, "-I", "-S", str(script), ",".join(f"{number:d}" for number in signals) or ","]


@contextmanager
def idle_step(
    variables: Mapping[str, str], on_signal: Callable[[int], None], is_due: Callable[[], bool]
) -> Iterator[None]:
    """Keep a step that only listens, from when `is_due` until the block ends. Warn if it ends sooner.

    Another thread calls `on_signal` for each signal that SLURM sends to it.
    """
    command = [*SRUN.split(), *python_tool("idle_task.py", *REQUESTS)]
    variables = dict(variables)
    drop(variables, OF_THE_RANKS)
    is_over = threading.Event()
    starting = threading.Lock()
    steps: list[subprocess.Popen[bytes]] = []

    def run() -> None:
        while not (is_due() or is_over.wait(POLL_S)):
            pass
        pipe = subprocess.PIPE
        with starting, suppress(OSError):  # there is no srun in a container, of which the log has warned
            if not is_over.is_set():
                steps.append(
                    subprocess.Popen(command, env=variables, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT)
                )
        for step in steps:
            reason = _listen(step, on_signal)
            if not (is_over.is_set() or job.is_ending()):
                job.warn(
                    f"the step hpcdl-signals has ended, so preemption and scancel --signal may be missed: {reason}"
                )

    listener = threading.Thread(target=run, daemon=True)
    listener.start()
    try:
        yield
    finally:
        with starting:
            is_over.set()
        for step in steps:
            assert step.stdin
            step.stdin.close()  # which ends the task
        listener.join(KILL_AFTER_S)  # a signal that has ended the ranks may still be on its way here
        for step in steps:
            step.kill()
            step.wait()


def _listen(step: subprocess.Popen[bytes], on_signal: Callable[[int], None]) -> str:
    """Pass the step's signals on until it ends. Return its status and its last messages."""
    assert step.stdout
    messages = deque[str](maxlen=3)
    with step.stdout:
        for line in step.stdout:
            if found := re.search(rb"hpcdl-signal (\d+)", line):
                on_signal(int(found[1]))
            else:
                messages.append(line.decode(errors="replace").strip())
    return "; ".join([*messages, f"srun's status is {step.wait()}"])
