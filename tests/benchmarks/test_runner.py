"""`make bench NAME=...` finds each study, installs what it needs, and lists the studies for a wrong name."""

import re
import subprocess
import sys

import pytest
from pages import ROOT

sys.path.append(str(ROOT))

from benchmarks import run as runner

MPICH, OPEN_MPI, INTEL_MPI = (f"make --no-print-directory venv MPI={mpi}" for mpi in ("mpich", "openmpi", "impi"))


@pytest.fixture
def commands(monkeypatch):
    """The commands that the runner starts. None runs, and Intel MPI's set-up and the argument --fail give status 3."""
    started = []

    def run(*command):
        line = " ".join(map(str, command)).replace(f"{ROOT}/", "")
        started.append(line)
        if line == INTEL_MPI or "--fail" in command:
            raise subprocess.CalledProcessError(3, command)

    monkeypatch.setattr(runner, "run", run)
    monkeypatch.delenv("PYTHON", raising=False)
    monkeypatch.delenv("MPI", raising=False)
    return started


def test_a_wrong_name_lists_every_study_once_and_starts_nothing(commands, capsys):
    assert runner.main("sped") == 2 and not commands
    listed = " ".join(re.findall(r"(?m)^  (.*)", capsys.readouterr().err)).split()
    assert len({*listed}) == len(listed) == len([*(ROOT / "benchmarks").glob("*/**/run.py")])
    assert {*listed} >= runner.IN_ONE_SESSION
    assert runner.UNDER_ONE_MPI | runner.UNDER_OPEN_MPI | runner.IN_THE_OVERVIEW | {"frameworks"} <= {*listed}


def test_the_speed_study_goes_on_without_intel_mpi_and_renews_the_overview(commands):
    assert runner.main("speed", "--only", "map") == 0
    study = ".venv/bin/python benchmarks/speed/collectives/run.py --only map"
    assert commands == [MPICH, OPEN_MPI, INTEL_MPI, study, ".venv/bin/python benchmarks/overview.py"]


def test_a_failed_study_gives_its_status_and_leaves_the_overview_alone(commands):
    assert runner.main("racks", "--fail") == 3
    assert commands[-1] == ".venv/bin/python benchmarks/speed/racks/run.py --fail"


def test_a_study_of_failed_ranks_runs_under_open_mpi(commands):
    runner.main("survive-soak")
    assert commands == [OPEN_MPI, ".venv-openmpi/bin/python benchmarks/techniques/survive_soak/run.py"]


def test_nothing_is_installed_for_a_python_of_ones_own(commands, monkeypatch):
    monkeypatch.setenv("PYTHON", "python3")
    runner.main("buckets")
    assert commands == ["python3 benchmarks/training/buckets/run.py"]
