"""Give rank 0 the launcher's own standard input. mpiexec would read all of it, also what a shell's loop still needs."""

from __future__ import annotations

import os
import secrets
import socket
import stat
import struct
import sys
import threading
from contextlib import suppress

CREDENTIALS = struct.Struct("iII")
"""Linux's struct ucred: process, user and group."""


def withhold(*, is_rank_0_here: bool) -> str:
    """Keep a file or pipe on standard input from mpiexec. Return the socket at which rank 0 can `take` it, or ""."""
    try:
        mode = os.fstat(0).st_mode
    except OSError:  # closed
        return ""
    if sys.platform != "linux" or stat.S_ISCHR(mode):  # a terminal, or /dev/null
        return ""
    if not is_rank_0_here:  # only mpiexec can carry it there, but a file can be read with a position of its own
        with suppress(OSError):
            position = os.lseek(0, 0, os.SEEK_CUR)
            _replace_input(os.open("/proc/self/fd/0", os.O_RDONLY))
            os.lseek(0, position, os.SEEK_SET)
        return ""
    name = f"hpcdl-input-{secrets.token_hex(8)}"
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(f"\0{name}")
    listener.listen()
    threading.Thread(target=_serve, args=(listener, os.dup(0)), name="hpcdl input", daemon=True).start()
    _replace_input(os.open(os.devnull, os.O_RDONLY))
    return name


def take(name: str) -> None:
    """Make the launcher's standard input this process's. If it is out of reach, a read fails, and finds no end."""
    descriptors: list[int] = []
    with socket.socket(socket.AF_UNIX) as connection, suppress(OSError):
        connection.connect(f"\0{name}")
        descriptors = socket.recv_fds(connection, 1, 1)[1]
    _replace_input(descriptors[0] if descriptors else os.open(os.devnull, os.O_WRONLY))


def _serve(listener: socket.socket, descriptor: int) -> None:
    """Hand the descriptor to this user's processes: to rank 0 of each attempt."""
    while True:
        connection, _ = listener.accept()
        with connection, suppress(OSError):
            credentials = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size)
            _, user, _ = CREDENTIALS.unpack(credentials)
            if user == os.geteuid():
                socket.send_fds(connection, [b"."], [descriptor])


def _replace_input(descriptor: int) -> None:
    os.dup2(descriptor, 0)
    os.close(descriptor)
