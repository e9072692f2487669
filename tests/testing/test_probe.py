"""A rank replies to a probe while it computes, and not while it waits for others. No signal leaves this process."""

import os
import signal
from functools import partial
from types import FunctionType

import pytest

from hpcdl.testing.probe import PROBE, REPLY, BusyProbe

GONE, OTHER = 1 << 23, (1 << 23) + 1  # above the highest process ID


@pytest.fixture
def sent(monkeypatch):
    """The signals for other processes."""
    signals, handlers = [], {number: signal.getsignal(number) for number in (PROBE, REPLY)}

    def kill(pid, number):
        if pid == GONE:
            raise ProcessLookupError
        signals.append((pid, number))

    monkeypatch.setattr(os, "kill", kill)
    yield signals
    for number, handler in handlers.items():
        signal.signal(number, handler)


def call_through(functions, innermost):
    """Call `innermost` from a stack of functions that claim these full names, the outermost first."""
    for name in reversed(functions):
        module, _, function = name.rpartition(".")
        code = (lambda inner: inner()).__code__.replace(co_name=function)
        innermost = partial(FunctionType(code, {"__name__": module}), innermost)
    innermost()


def test_a_reply_counts_until_the_next_probe(sent):
    probe = BusyProbe({os.getpid(), GONE, OTHER})
    assert not probe.has_reply
    signal.raise_signal(REPLY)
    assert probe.has_reply
    probe.send()
    assert not probe.has_reply and sent == [(OTHER, PROBE)]


@pytest.mark.parametrize(
    ("stack", "is_busy"),
    [
        ("test_it.test", True),
        ("test_it.test hpcdl_tasks.load", True),
        ("test_it.test hpcdl.api.allreduce", False),
        ("test_it.test mpi4py.util.sync.wait", False),
        ("test_it.test hpcdl.api.allreduce numpy.add", False),
        ("hypothesis.core.run hpcdl.testing.examples.run_example test_it.test", True),
        *((f"hpcdl.testing.run {name}.call test_it.test", True) for name in ("_pytest", "pluggy", "hypothesis")),
        ("test_it.test hpcdl.torch.load importlib._bootstrap.load", True),
    ],
)
def test_a_rank_replies_unless_its_test_is_inside_hpcdl_or_mpi4py(sent, stack, is_busy):
    BusyProbe({os.getpid(), OTHER})
    call_through(stack.split(), partial(signal.raise_signal, PROBE))
    assert sent == [(OTHER, REPLY)] * is_busy
