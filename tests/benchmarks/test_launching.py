"""A study's command that fails or hangs is reported, and does not end the study."""

import sys

import pytest
from pages import ROOT

sys.path.append(str(ROOT))

from benchmarks import launching


@pytest.mark.real_start
@pytest.mark.thorough
def test_what_fails_or_hangs_is_a_problem_and_not_an_end() -> None:
    def python(code: str, limit_s: float = 30) -> str:
        return launching.run([sys.executable, "-c", code], {}, limit_s)

    assert (python("print('fine')"), python("raise ValueError('bad')")) == ("", "exit status 1: ValueError: bad")
    hang = "import subprocess, time; subprocess.Popen(['sleep', '600'], start_new_session=True); time.sleep(600)"
    assert python(hang, 1) == "still running after 1 s"
