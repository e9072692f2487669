"""A job file of an earlier release that would fail only at its time limit is refused at its start."""

import os
import subprocess
import sys

import pytest
from job_scripts import files_of, finished
from limits import HANG_S

pytestmark = [pytest.mark.real_start, pytest.mark.thorough]
REMEDY = "copy it again from jobs/"


@pytest.mark.parametrize(
    ("release", "name"),
    [("73688df", "run"), ("25de798", "container"), ("800d6e9", "container"), ("9ef2be3", "container")],
)
def test_an_old_job_file_is_refused_before_its_program_runs(tmp_path, release, name):
    text = (files_of(release, tmp_path, "jobs") / "jobs" / f"{name}.sbatch").read_text()
    run = finished(tmp_path, text, "-c", "print('has run')", programs={"launch": 'exec "$@"'})
    assert (run.status, run.requeued) == (2, []), run.log
    assert REMEDY in run.log and "has run" not in run.lines


def test_the_commands_are_refused_too(tmp_path):
    """Under Open MPI, train.sbatch of 0.2.0 and 0.3.0 waits for this file to end an mpiexec that hangs."""
    env = os.environ | {"HPCDL_EXITED": str(tmp_path / "exited")}
    command = [sys.executable, "-m", "hpcdl", "train", "--help"]
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 2 and REMEDY in done.stderr
