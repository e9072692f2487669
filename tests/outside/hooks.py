"""A plugin that disturbs and watches the runs of failing.py and inside.py, in the starter and in the ranks."""

import atexit
import faulthandler
import io
import os
import signal
import sys
import time
from pathlib import Path
from types import SimpleNamespace

import pytest

from hpcdl_plugins.pytest_marks import FOLDER
from hpcdl_plugins.pytest_plugin import is_rank

RANK = int(os.environ.get("PMI_RANK", os.environ.get("PMIX_RANK", -1)))
HAS_STARTER = FOLDER in os.environ or not is_rank()
defaults, seen = {}, set()
exits_later, exits_later_in_tests, naps = [], [], []


def left_s():
    return signal.getitimer(signal.ITIMER_REAL)[0]


def note(file, text):
    with open(file, "a") as lines:
        lines.write(f"{text}\n")


def set_constants(**values):
    constants = vars(sys.modules["hpcdl.testing.watch"])
    defaults.update({name: constants[name] for name in values.keys() - defaults.keys()})
    constants.update(values)


def dump_later(*arguments, exit=False, real=faulthandler.dump_traceback_later, **options):
    exits_later[:] = [True] * exit
    real(*arguments, exit=exit, **options)


def cancel_dump(real=faulthandler.cancel_dump_traceback_later):
    exits_later.clear()
    real()


if is_rank():
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    faulthandler.dump_traceback_later, faulthandler.cancel_dump_traceback_later = dump_later, cancel_dump
    atexit.register(lambda: note("limits at exit", left_s()))


def pytest_collection_modifyitems(items):
    """Only the process that reports deselects the right test, and leaves the order alone."""
    if not is_rank() or (RANK == 0 and not HAS_STARTER):
        items[:] = [item for item in items if item.originalname != "test_deselected"]
    else:
        items[:] = items[:0:-1]


def pytest_runtest_logstart(nodeid):
    note(f"hooks{RANK}", f"start {nodeid}")
    if not is_rank() and "results_arrive_early" in nodeid:
        job = sys.modules["hpcdl.testing.job"]
        job.time = SimpleNamespace(monotonic=lambda: time.monotonic() + 600 * len(naps), sleep=nap)
        vars(job).pop("open", None)


def pytest_runtest_logreport(report):
    note(f"hooks{RANK}", f"report {report.nodeid}")


def pytest_runtest_logfinish(nodeid):
    note(f"hooks{RANK}", f"finish {nodeid}")


def pytest_runtest_setup():
    exits_later_in_tests.append(bool(exits_later))


def nap(seconds):
    """Let ten minutes pass in each of the starter's first six naps after the test has begun and sent its limit."""
    if len(naps) == 6:
        Path("an hour later").touch()
    elif Path("has begun").exists():
        naps.append(seconds)
    time.sleep(seconds)


def pytest_collection_finish():
    if not is_rank():
        sys.modules["hpcdl.testing.job"].open = open_lagging


def open_lagging(path, mode):
    """Show the end of a file only at the second look, as a network file system may."""
    if mode != "rb":
        return open(path, mode)
    data = Path(path).read_bytes()
    is_new = len(data) not in seen
    seen.add(len(data))
    return io.BytesIO(data[:-5] if is_new else data)


@pytest.fixture(autouse=True)
def patient_ranks():
    """No rank gives up on another because the machine is busy."""
    set_constants(GRACE_S=900)


def pytest_sessionfinish():
    note("finished", RANK)
