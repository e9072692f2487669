"""The measure of a node's memory counts each page once, even if the processes change while it reads them."""

import subprocess
import sys
import tempfile
from contextlib import ExitStack

import pytest
from pages import ROOT

sys.path.append(str(ROOT))

from benchmarks.training.sharded import resident

pytestmark = pytest.mark.real_start


MIB = 1 << 20
SLACK_MIB = 4
"""Python's own heap adds about 0.2 MiB. Pages that count twice, or not at all, make a difference of 8 or more."""
PROGRAM = """
import mmap, sys
def mapped(start, stop, flags=mmap.MAP_SHARED):
    memory = mmap.mmap(int(sys.argv[1]), (stop - start) << 20, flags, offset=start << 20)
    memory[::mmap.PAGESIZE] = bytes(len(memory) // mmap.PAGESIZE)
    return memory
for line in sys.stdin:
    exec(line)
    print(flush=True)
"""
SHARED, PRIVATE = "data = mapped(0, 16)", "data = mapped(0, 16, mmap.MAP_PRIVATE)"


def execute(process, line):
    print(line, file=process.stdin, flush=True)
    assert process.stdout.readline()


@pytest.fixture
def pair():
    """Two processes that execute lines of Python, and can map parts of one file."""
    with ExitStack() as stack:
        file = stack.enter_context(tempfile.TemporaryFile(dir="/dev/shm"))
        file.truncate(32 * MIB)
        command = [sys.executable, "-S", "-c", PROGRAM, str(file.fileno())]
        options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "pass_fds": [file.fileno()]}
        processes = [stack.enter_context(subprocess.Popen(command, **options)) for _ in range(2)]
        for each in processes:
            execute(each, "pass")
        yield processes


@pytest.mark.thorough
@pytest.mark.parametrize(("second", "mib"), [(SHARED, 16), ("data = mapped(8, 24)", 24), (PRIVATE, 32)])
def test_shared_pages_count_once_and_private_copies_again(pair, second, mib):
    pids = [each.pid for each in pair]
    idle = resident.resident_bytes(pids)
    execute(pair[0], SHARED)
    execute(pair[1], second)
    assert (resident.resident_bytes(pids) - idle) / MIB == pytest.approx(mib, abs=SLACK_MIB)


def test_pages_that_one_process_unmaps_during_the_measurement_count_once(pair):
    def pids():
        yield pair[0].pid
        execute(pair[0], "del data")
        yield pair[1].pid

    for each in pair:
        execute(each, SHARED)
    assert resident.shared_bytes(pids()) == 16 * MIB


@pytest.mark.parametrize(("before", "after"), [(SHARED, PRIVATE), (PRIVATE, SHARED)])
@pytest.mark.thorough
def test_data_that_moves_during_the_measurement_counts_once(pair, monkeypatch, before, after):
    def while_private(*args, real=resident.status_bytes):
        execute(pair[0], PRIVATE)
        nbytes = real(*args)
        execute(pair[0], after)
        return nbytes

    idle = resident.resident_bytes([pair[0].pid])
    execute(pair[0], before)
    monkeypatch.setattr(resident, "status_bytes", while_private)
    assert (resident.resident_bytes([pair[0].pid]) - idle) / MIB == pytest.approx(16, abs=SLACK_MIB)
