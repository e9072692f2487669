"""What a process with probes runs first. A test's processes all map one file, with a byte for each probe."""

import builtins
import hashlib
import mmap
import os
from pathlib import Path

FOLDER = Path(__file__).parents[2] / "build" / "branches"
VARIABLE = "BRANCHES_OF_TEST"
SIZE = 1 << 17


def file_of(test):
    return FOLDER / hashlib.sha1(test.encode()).hexdigest()


def switch(test):
    os.environ[VARIABLE] = test
    descriptor = os.open(file_of(test), os.O_RDWR | os.O_CREAT, 0o666)
    os.ftruncate(descriptor, SIZE)
    builtins._probes = mmap.mmap(descriptor, SIZE)
    os.close(descriptor)


def start():
    switch(os.environ.get(VARIABLE) or (FOLDER / "current").read_text())  # some tests clear the environment
    builtins._probes_plugin = Plugin


class Plugin:
    """For pytest, in the process that reports and on the ranks."""

    def __init__(self, on_rank, quick):
        self.on_rank, self.kind = on_rank, "quick" if quick else "thorough"

    def pytest_runtest_logstart(self, nodeid):
        if not self.on_rank:
            (FOLDER / "next").write_text(nodeid)
            (FOLDER / "next").replace(FOLDER / "current")
        switch(nodeid)

    def pytest_runtest_logreport(self, report):
        if not self.on_rank:
            with (FOLDER / "reports").open("a") as reports:
                print(self.kind, report.duration, report.outcome, report.nodeid, file=reports)
