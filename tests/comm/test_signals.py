"""Postponing signals leaves their handlers as they were."""

import faulthandler
import gc
import signal
import weakref

import numpy as np

from hpcdl.comm.signals import signals_postponed


def test_a_handler_runs_after_the_block_and_a_native_one_in_front_of_it_stays(tmp_path):
    seen = []
    before = signal.signal(signal.SIGUSR2, lambda *_: seen.append("handler"))
    with open(tmp_path / "stacks", "w") as file:
        faulthandler.register(signal.SIGUSR2, file, chain=True)
        try:
            with signals_postponed():
                signal.raise_signal(signal.SIGUSR2)
                seen.append("block")
            signal.raise_signal(signal.SIGUSR2)
        finally:
            faulthandler.unregister(signal.SIGUSR2)
            signal.signal(signal.SIGUSR2, before)
    assert seen == ["block", "handler", "handler"]
    assert "most recent call first" in (tmp_path / "stacks").read_text()


def test_a_postponed_signal_does_not_keep_the_interrupted_codes_arrays_alive():
    def interrupted():
        array = np.ones(1)
        with signals_postponed():
            signal.raise_signal(signal.SIGUSR2)
        return weakref.ref(array)

    before = signal.signal(signal.SIGUSR2, lambda *_: None)
    gc.disable()
    try:
        assert interrupted()() is None
    finally:
        gc.enable()
        signal.signal(signal.SIGUSR2, before)
