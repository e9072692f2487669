"""Keep and update syrupy's snapshots of tests on ranks."""

from __future__ import annotations

import fcntl
from pathlib import Path

import pytest

import hpcdl_pytest_private as private
from hpcdl_pytest_marks import HAS_RANKS


def keep_unused(config: pytest.Config) -> None:
    """Turn off the search for unused snapshots. No process runs all tests, so each would delete the others'."""
    config.option.disable_unused_snapshots = True
    getattr(config, "workeroutput", {})[HAS_RANKS] = True


def write_updates(config: pytest.Config, shared_folder: Path) -> None:
    """With --snapshot-update, write this rank's snapshots. Jobs take turns, since each rewrites a whole file."""
    if getattr(config.option, "update_snapshots", False):
        with open(shared_folder / "hpcdl-snapshots.lock", "a") as lock:
            fcntl.lockf(lock, fcntl.LOCK_EX)
            private.write_queued_snapshots(config)
