"""The compiler's output changes only on purpose: `record.py --write` records it anew."""

import subprocess
import sys
from pathlib import Path

import pytest
from limits import HANG_S

SAMPLE = [2, 4, 7, 17]
SIZES = {"3": [3], "sample": SAMPLE, "others": [size for size in range(1, 18) if size not in (3, *SAMPLE)]}


@pytest.mark.thorough
@pytest.mark.parametrize("sizes", SIZES.values(), ids=SIZES)
@pytest.mark.exhaustive(but="3")
def test_the_scripts_and_routines_are_those_recorded(sizes):
    command = [sys.executable, Path(__file__).with_name("record.py"), *map(str, sizes)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0, done.stderr
