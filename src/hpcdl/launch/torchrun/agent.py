"""Two small programs that mpiexec runs in a job with one launcher a node. They use the standard library only.

agent.py ssh SOCKET [ssh's options] HOST COMMAND...   has that node's launcher run the command, and exits as it does
agent.py rank ATTEMPT                                 becomes a rank, with the command line of this node's launcher
"""

from __future__ import annotations

import ctypes
import json
import os
import signal
import socket
import sys

RANK_COMMAND = "_HPCDL_RANK_COMMAND"
"""A launcher's directory, interpreter and words, which MPI's daemon passes on to the ranks of its node."""
LOST = 255
"""ssh's status for a host that it cannot reach."""
PR_SET_PDEATHSIG = 1


def ssh(path: str, words: list[str]) -> int:
    """Hand the command to the first launcher, which listens on this Unix socket, and return its status."""
    while words[0].startswith("-"):
        words = words[1:]
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(path)
        connection.sendall(json.dumps({"host": words[0], "run": " ".join(words[1:])}).encode() + b"\n")
        answer = connection.makefile().readline()
    return int(json.loads(answer)["exit"]) if answer else LOST


def rank(attempt: str) -> None:
    """Replace this process by a rank, with the directory and command line of this node's launcher."""
    directory, python, words = json.loads(os.environ.pop(RANK_COMMAND))
    os.chdir(directory)
    os.environ["PWD"] = directory
    # When a daemon is lost, Open MPI's mpiexec exits without ending its own ranks, and Hydra waits for the orphans.
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, int(signal.SIGKILL))
    os.execvp(python[0], [*python, f"--attempt={attempt}", *words])


if __name__ == "__main__":
    if sys.argv[1] == "rank":
        rank(sys.argv[2])
    sys.exit(ssh(sys.argv[2], sys.argv[3:]))
