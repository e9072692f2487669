"""Build one_session.c, and preload it into the processes that tests start."""

import os
import subprocess
from contextlib import suppress
from pathlib import Path

SOURCE = Path(__file__).with_suffix(".c")
LIBRARY = SOURCE.with_suffix(".preload.so")
AUTOGROUP = Path("/proc/sys/kernel/sched_autogroup_enabled")


def preload() -> None:
    """Do so where it helps and can be done; without it the tests are only slower."""
    # LD_PRELOAD cannot quote a space or a colon, and another launcher may start ranks on other kinds of machine.
    if os.environ.get("LD_PRELOAD") or os.environ.get("MPIEXEC") or {*str(LIBRARY)} & {*" :"}:
        return
    with suppress(OSError, subprocess.CalledProcessError):
        if AUTOGROUP.read_text().strip() != "1":
            return
        if not LIBRARY.exists() or LIBRARY.stat().st_mtime < SOURCE.stat().st_mtime:
            partial = LIBRARY.with_suffix(f".{os.getpid()}.so")  # another pytest may build it at the same time
            flags = ["-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC"]
            subprocess.run(["cc", *flags, "-o", partial, SOURCE], check=True)
            partial.replace(LIBRARY)
        os.environ["LD_PRELOAD"] = str(LIBRARY)
