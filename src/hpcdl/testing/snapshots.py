"""Keep and update syrupy's snapshots of tests on ranks."""

from __future__ import annotations

import fcntl
from pathlib import Path

import pytest

from hpcdl_plugins import pytest_private as private
from hpcdl_plugins.pytest_marks import HAS_RANKS


def keep_unused(config: pytest.Config) -> None:
    """Turn off the search for unused snapshots. No process runs all tests, so each would delete the others'."""
    private.ignore_unused_snapshots(config)
    getattr(config, "workeroutput", {})[HAS_RANKS] = True


def write_updates(config: pytest.Config, rank: int, job_folder: Path | None) -> None:
    """With --snapshot-update, write rank 0's snapshots. Jobs take turns, since each rewrites whole files."""
    if not getattr(config.option, "update_snapshots", False):
        return
    if rank:
        private.drop_queued_snapshots(config)
    elif job_folder:
        with open(job_folder.with_name("hpcdl-snapshots.lock"), "a") as lock:
            fcntl.lockf(lock, fcntl.LOCK_EX)
            private.write_queued_snapshots(config)
