"""The loops that readers copy from the pages handle a real signal as the pages say."""

import re
from pathlib import Path

import pytest
from limits import HANG_S
from pages import ROOT, blocks

from hpcdl.testing import run_ranks


def planted(program: str, signal: str, when: str, before: str) -> str:
    """The program, signalling itself if `when` holds, just before the one line that starts with `before`."""
    line = rf"\1if {when}: os.kill(os.getpid(), signal.{signal})\n\g<0>"
    program, found = re.subn(rf"^( +){re.escape(before)}", line, program, flags=re.MULTILINE)
    assert found == 1, f"{found} lines start with {before}"
    return "import os, signal\n" + program


@pytest.mark.thorough
def test_the_stopped_loop_exits_with_75_and_resumes_with_its_optimiser(tmp_path: Path) -> None:
    pytest.importorskip("torch", reason="torch is not installed")
    page = ROOT / "docs" / "pytorch" / "checkpoints.md"
    (program,) = (block.text for block in blocks(page) if "preemption" in block.text)
    signalled = planted(program, "SIGUSR1", "(step, comm.rank) == (12, 1)", before="optimizer.step()")
    stopped = run_ranks(2, "-c", signalled, cwd=tmp_path, timeout_s=HANG_S)
    assert stopped.returncode == 75, stopped

    # Adam counts its steps, and reaches all 30 only if its state was saved and loaded.
    program += "if comm.rank == 0: print(12 < done < 30, {int(each['step']) for each in optimizer.state.values()})\n"
    resumed = run_ranks(2, "-c", program, cwd=tmp_path, timeout_s=HANG_S)
    assert (resumed.returncode, resumed.stdout) == (0, "True {30}\n"), resumed
