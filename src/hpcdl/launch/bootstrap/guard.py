"""Watch a rank while it is in MPI_Init: python guard.py PID SECONDS FILES [SERVER_FD]

MPI_Init holds the GIL, and spins for ever if another rank dies in it. So this kills the rank when the time is over
or the PMI server hangs up. The end of standard input says that the rank has left MPI_Init, or has died. In every case
the files of the patterns are removed: MPI keeps them mapped, and no later kill can leave them behind.
"""

import glob
import os
import select
import signal
import sys
from contextlib import suppress


def main(pid: int, limit_s: float, files: str, server: int | None) -> None:
    """Kill the rank `pid` if MPI_Init times out or the PMI server hangs up. In any case, remove MPI's `files`."""
    events = select.poll()
    events.register(0, select.POLLIN)
    if server is not None:
        events.register(server, getattr(select, "POLLRDHUP", select.POLLHUP))
    ready = dict(events.poll(1000 * limit_s))
    if 0 not in ready and os.getppid() == pid:
        reason = "another rank has ended" if ready else f"it has not returned within {limit_s:g} s"
        with suppress(OSError):
            os.write(2, f"hpcdl: ending process {pid} in MPI_Init, since {reason}\n".encode())
        os.kill(pid, signal.SIGKILL)
        os.read(0, 1)
    for file in [file for pattern in files.split() for file in glob.glob(pattern)]:
        with suppress(OSError):  # another rank's guard was first
            os.unlink(file)


if __name__ == "__main__":
    main(int(sys.argv[1]), float(sys.argv[2]), sys.argv[3], int(sys.argv[4]) if sys.argv[4:] else None)
