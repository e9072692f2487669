"""Waiting for a state, where a sleep would only make it likely."""

import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from types import SimpleNamespace

from limits import HANG_S

from hpcdl.diagnostics import record


def until(condition):
    deadline = time.monotonic() + HANG_S
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.001)


def stop_clock(monkeypatch, module):
    """Stop `time.monotonic` for one module. Return a function that advances it by some seconds."""
    seconds = [time.monotonic()]
    monkeypatch.setattr(f"{module}.time", SimpleNamespace(**vars(time) | {"monotonic": lambda: sum(seconds)}))
    return seconds.append


@contextmanager
def once_all_wait(comm, action, *, absent):
    """Call `action` on each rank once all ranks but `absent` wait in a collective that they entered in this block."""
    copy, began = comm.Dup(), record.now()

    def is_waiting():
        return any(each[record.WAITS] and each[record.STARTED] >= began for each in record.in_flight())

    def run():
        until(lambda: comm.rank == absent or is_waiting())
        until(copy.Ibarrier().Test)
        action()

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(run)
        yield
        future.result()
    copy.Free()


@contextmanager
def interrupted_after_a_lock():
    """Raise KeyboardInterrupt in this block as soon as `acquire` has returned, as Ctrl-C can. Expect it to come out."""

    def press(frame, event, function):
        if event == "c_return" and function.__name__ == "acquire":
            raise KeyboardInterrupt

    try:
        sys.setprofile(press)
        yield
    except KeyboardInterrupt:
        return
    finally:
        sys.setprofile(None)
    raise AssertionError("no KeyboardInterrupt came out")
