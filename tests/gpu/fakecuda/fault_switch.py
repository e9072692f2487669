"""The Python side of fault_switch.h: make the n-th call of an emulator fail."""

import ctypes

FAULTS = {"lasting": 1, "passing": 2, "device memory": 4, "pinned memory": 8, "asynchronous": 16}


class Faults:
    """The switch of one emulator, whose functions begin with `prefix`."""

    def __init__(self, library, prefix):
        self._arm = getattr(library, f"{prefix}_arm")
        self._has_struck = getattr(library, f"{prefix}_has_struck")

    def arm(self, fault, n):
        """Let the n-th call from now on that can have this fault fail, counted from 1."""
        self._arm(FAULTS[fault], ctypes.c_long(n))

    def has_struck(self):
        """Return whether that call has been made."""
        return bool(self._has_struck())

    def clear(self):
        """Let calls succeed again, even after a lasting error, from which no real GPU recovers."""
        self._arm(0, ctypes.c_long(0))
