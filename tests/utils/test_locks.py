"""Ctrl-C cannot leave a TryLock held. The explorer in tests/races tries real signals."""

import pytest

from hpcdl.utils.locks import TryLock


class InterruptedLock(TryLock):
    """Raises where a signal's handler can: as soon as the lock is taken."""

    def acquire(self, blocking):
        super().acquire(blocking)
        raise KeyboardInterrupt


def test_an_interrupt_right_after_the_lock_is_taken_releases_it():
    lock = InterruptedLock()
    with pytest.raises(KeyboardInterrupt):
        lock.attempt(pytest.fail)
    assert not lock.is_mine()
