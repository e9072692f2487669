"""A torch that is newer than any tested gets one warning, and one that is too old an error."""

import re
import subprocess
import sys

import pytest
from limits import HANG_S
from pages import ROOT

torch = pytest.importorskip("torch")

from hpcdl.cli.doctor.node import about_devices  # noqa: E402
from hpcdl.torch.tested import NEWEST_TESTED, warn_if_untested  # noqa: E402

MAJOR, MINOR = NEWEST_TESTED


def test_the_pinned_torch_counts_as_tested() -> None:
    (pinned,) = re.findall(r"^torch==(\d+)\.(\d+)", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
    assert tuple(map(int, pinned)) <= NEWEST_TESTED
    assert f"\ntorch=={MAJOR}.{MINOR}." in (ROOT / "requirements-newest.txt").read_text()


@pytest.mark.parametrize(
    ("version", "rank", "warnings"),
    [
        ("2.9.0", 0, 0),
        (f"{MAJOR}.{MINOR}.7+cpu", 0, 0),
        (f"{MAJOR}.{MINOR + 1}.0a0+git1234", 0, 1),
        (f"{MAJOR + 1}.0.0", 0, 1),
        (f"{MAJOR + 1}.0.0", 1, 0),
    ],
)
@pytest.mark.thorough(but="2.9.0-0-0")
def test_the_first_rank_warns_of_a_later_version(version, rank, warnings, monkeypatch, recwarn) -> None:
    monkeypatch.setattr(torch, "__version__", version)
    monkeypatch.setenv("PMI_RANK", str(rank))
    warn_if_untested()
    assert [version in str(each.message) for each in recwarn] == [True] * warnings


@pytest.mark.thorough
@pytest.mark.real_start
def test_importing_the_torch_layer_warns_once() -> None:
    code = "import torch; torch.__version__ = '99.0.0'; import hpcdl.torch, hpcdl.horovod"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0 and done.stderr.count("torch 99.0.0 is newer") == 1, done.stderr


@pytest.mark.parametrize(
    ("version", "is_old"), [("1.13.1", True), ("2.8.0+cu128", True), ("2.9.0a0+git1", False), ("2.10.0", False)]
)
def test_the_doctor_warns_of_a_version_below_the_one_that_pip_requires(version, is_old) -> None:
    findings = about_devices({"ended": "", "torch": {"version": version, "devices": []}}, 0, 1)
    warnings = [each.observation for each in findings if each.level == "warning"]
    required = re.search(r'"(torch>=[\d.]+)"', (ROOT / "setup.py").read_text())[1]
    assert [version in each and f"'{required}'" in each for each in warnings] == [True] * is_old


AS_OLD_TORCH = """
import sys, torch
torch.__version__ = "2.8.0"
del torch.optim.Muon
import hpcdl
from hpcdl.cli.main import main
assert hpcdl.allreduce(torch.ones(1)) == 1
print("so far without a word", file=sys.stderr)
assert main(["train"]) == 2
assert main(["selftest", "--only", "ring,float32,sum,plain,7"]) == 0
import hpcdl.torch
"""


@pytest.mark.thorough
@pytest.mark.real_start
def test_an_older_torch_is_named_wherever_the_torch_layer_is_needed() -> None:
    done = subprocess.run([sys.executable, "-c", AS_OLD_TORCH], capture_output=True, text=True, timeout=HANG_S)
    named = [line for line in done.stderr.splitlines() if "needs torch 2.9 or newer, but this is torch 2.8.0" in line]
    assert [line.split(":")[0] for line in named] == ["hpcdl", "hpcdl", "ImportError"], done.stderr
    assert done.stderr.startswith("so far without a word")
