"""The compiler's output changes only on purpose: `record.py --write` records it anew."""

import subprocess
import sys
from pathlib import Path

import pytest
from limits import HANG_S

OTHERS = [size for size in range(1, 18) if size != 3]


@pytest.mark.parametrize("sizes", [[3], pytest.param(OTHERS, marks=pytest.mark.thorough)], ids=["3", "others"])
def test_the_scripts_and_routines_are_those_recorded(sizes):
    command = [sys.executable, Path(__file__).with_name("record.py"), *map(str, sizes)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0, done.stderr
