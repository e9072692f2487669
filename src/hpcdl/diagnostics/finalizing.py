"""Report a rank that waits long in MPI_Finalize: python finalizing.py TEXT SECONDS PORT ADDRESS...

mpi4py calls MPI_Finalize after Python has stopped its threads, so the report takes a process. The other rank's watchdog
cannot give it either: some of mpi4py's calls hold the GIL. This file needs only the standard library.
"""

from __future__ import annotations

import os
import select
import socket
import sys
from contextlib import suppress

CONNECT_S = 2.0


def start(text: str, seconds: float, port: int, addresses: list[str]) -> None:
    """Have the text printed after that time, if this process still exists and that watchdog's port is still open."""
    if not sys.executable or getattr(sys, "frozen", False):  # there is no interpreter to start
        return
    command = [sys.executable, "-I", "-S", __file__, text, str(seconds), str(port), *addresses]
    with suppress(OSError):
        reading, _ = os.pipe()  # the other end stays open until this process ends
        os.posix_spawn(command[0], command, os.environ, file_actions=[(os.POSIX_SPAWN_DUP2, reading, 0)])


def main(text: str, seconds: float, port: int, addresses: list[str]) -> None:
    """Wait, and print the text unless the rank has exited or the other rank has ended its program."""
    has_exited, _, _ = select.select([0], [], [], min(seconds, 1e9))
    if has_exited:
        return
    for address in addresses:
        with suppress(OSError), socket.create_connection((address, port), CONNECT_S):
            os.write(2, f"{text}\n".encode())
            return


if __name__ == "__main__":
    main(sys.argv[1], float(sys.argv[2]), int(sys.argv[3]), sys.argv[4:])
