"""A diagnostic file on a full disk costs a warning, and a full log does not keep a failed job alive."""

import json
import os
import subprocess
import sys
from collections import deque

import pytest
from limits import HANG_S

from hpcdl.diagnostics import record
from hpcdl.diagnostics.trace import Tracer
from hpcdl.testing import run_ranks

pytestmark = [
    pytest.mark.skipif(not os.path.exists("/dev/full"), reason="there is no /dev/full"),
    pytest.mark.real_start,
]

FILLS_UP = """
import resource, sys
from hpcdl.diagnostics.trace import Tracer
resource.setrlimit(resource.RLIMIT_FSIZE, (100, 100))
tracer = Tracer(sys.argv[1], 0, "host")
for number in range(9):
    tracer.write([f'"event {number} of this rank"'], 0, False)
"""


@pytest.mark.parametrize("name", ["/dev/full", "fifo", "absent/trace.json"])
def test_a_trace_that_cannot_be_written_is_one_warning(name, tmp_path, capsys):
    os.mkfifo(tmp_path / "fifo")
    try:
        Tracer(str(tmp_path / name), 0, "host").write(["{}"], 0, True)
    finally:
        record.copy_to(deque(maxlen=0))
    (line,) = capsys.readouterr().err.splitlines()
    assert name in line and line.endswith("no trace is written")


def test_a_trace_stays_valid_when_the_disk_fills_up_within_a_write(tmp_path):
    file = tmp_path / "trace.json"
    done = subprocess.run([sys.executable, "-B", "-c", FILLS_UP, file], capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0 and done.stderr.count("it ends here") == 1, done.stderr
    assert json.loads(file.read_text()) == [f"event {number} of this rank" for number in range(4)]


@pytest.mark.thorough
def test_a_rank_that_raises_ends_the_job_with_its_trace_and_log_on_a_full_disk():
    program = """
import os, time, numpy, hpcdl
for descriptor in (1, 2):
    os.dup2(os.open("/dev/full", os.O_WRONLY), descriptor)
hpcdl.allreduce(numpy.ones(3))
if hpcdl.rank():
    raise KeyboardInterrupt
time.sleep(1e6)
"""
    assert run_ranks(2, "-c", program, env={"HPCDL_TRACE": "/dev/full"}, timeout_s=HANG_S).returncode == 130
