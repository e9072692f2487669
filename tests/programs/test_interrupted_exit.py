"""A rank that is interrupted in a collective and exits at once leaves no peer waiting."""

from limits import HANG_S

from hpcdl.testing import run_ranks

PROGRAM = """
import signal
import numpy as np
import hpcdl
from hpcdl.diagnostics import record, watch

def interrupt_the_wait(*_):
    if any(operation[record.WAITS] for operation in record.in_flight()):
        signal.setitimer(signal.ITIMER_REAL, 0)
        raise KeyboardInterrupt

x = np.ones(1 << 20, np.float32)
hpcdl.allreduce(x, algorithm="ring")
if hpcdl.rank() == 0:
    signal.signal(signal.SIGALRM, interrupt_the_wait)
    signal.setitimer(signal.ITIMER_REAL, 0.05, 0.05)
else:
    while not watch.has_left(0):
        signal.sigtimedwait([], 0.01)
try:
    hpcdl.allreduce(x, algorithm="ring")
except (KeyboardInterrupt, hpcdl.RankEndedError) as error:
    print(type(error).__name__, flush=True)
"""


def test_a_peer_that_comes_after_the_exit_raises():
    job = run_ranks(2, "-c", PROGRAM, timeout_s=HANG_S)
    assert "KeyboardInterrupt" in job.stdout and "RankEndedError" in job.stdout, job.stdout + job.stderr
