"""A torch that is newer than any tested gets one warning."""

import re
import subprocess
import sys

import pytest
from limits import HANG_S
from pages import ROOT

torch = pytest.importorskip("torch")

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
