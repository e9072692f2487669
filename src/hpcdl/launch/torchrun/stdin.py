"""Give rank 0 the launcher's own standard input. mpiexec would read all of it, also what a shell's loop still needs."""

from __future__ import annotations

import ctypes
import fcntl
import os
import secrets
import select
import socket
import stat
import struct
import sys
import threading
import time
from contextlib import suppress

CREDENTIALS = struct.Struct("iII")
"""Linux's struct ucred: process, user and group."""
PIPE_BYTES = 2**20
"""The greatest capacity of a pipe that Linux grants by default."""
POLL_S = 0.05
TAKES_INPUT = "hpcdl run: this long input is passed on to rank 0 in full, and none stays for a shell's loop"


def withhold(*, is_rank_0_here: bool) -> str:
    """Keep a file or pipe on standard input from mpiexec. Return the socket at which rank 0 can `take` it, or ""."""
    try:
        mode = os.fstat(0).st_mode
    except OSError:  # closed
        return ""
    if sys.platform != "linux" or stat.S_ISCHR(mode):  # a terminal, or /dev/null
        return ""
    if not is_rank_0_here:  # only mpiexec can carry it there
        _replace_by_copy(is_pipe=stat.S_ISFIFO(mode))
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


def _replace_by_copy(*, is_pipe: bool) -> None:
    """Have standard input give the same data, without taking it from the shell."""
    if is_pipe:
        reader, writer = os.pipe()
        threading.Thread(target=_copy_pipe, args=(os.dup(0), writer), name="hpcdl input", daemon=True).start()
        _replace_input(reader)
        return
    with suppress(OSError):  # a file is opened again, with a position of its own
        position = os.lseek(0, 0, os.SEEK_CUR)
        _replace_input(os.open("/proc/self/fd/0", os.O_RDONLY))
        os.lseek(0, position, os.SEEK_SET)


def _copy_pipe(source: int, destination: int) -> None:
    """Pass on what arrives in a pipe, and leave it there. Take it only if a full pipe would stop its writer."""
    scratch_reader, scratch_writer = os.pipe()
    with suppress(OSError):  # the scratch pipe is never the larger, so it is full if the source is
        for pipe in source, scratch_writer:
            fcntl.fcntl(pipe, fcntl.F_SETPIPE_SZ, PIPE_BYTES)
    ending = select.poll()
    ending.register(source, select.POLLHUP)
    tee = ctypes.CDLL(None).tee  # copies from the start of one pipe to another, and removes nothing
    copied = 0
    with suppress(BrokenPipeError), open(destination, "wb") as output:
        while True:
            has_ended = bool(ending.poll(0))
            length = tee(source, scratch_writer, ctypes.c_size_t(PIPE_BYTES), os.SPLICE_F_NONBLOCK)
            _, has_room, _ = select.select([], [scratch_writer], [], 0)
            data = os.read(scratch_reader, length) if length > 0 else b""
            output.write(data[copied:])
            output.flush()
            copied = len(data)
            if has_ended:
                return
            if not has_room:
                break
            time.sleep(POLL_S)
        print(TAKES_INPUT, file=sys.stderr, flush=True)
        os.read(source, copied)
        while data := os.read(source, PIPE_BYTES):
            output.write(data)
            output.flush()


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
