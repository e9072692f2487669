"""What Open MPI's mpiexec starts in place of a rank: python placeholder.py PID...

It prints the variables that make a process this rank, and keeps mpiexec running until all these processes have ended.
"""

import json
import os
import sys
import time

POLL_S = 0.1
"""A pidfd would need no polling, but conda-forge's Python lacks it, and containers and older kernels refuse it."""


def start_time(pid: int) -> bytes | None:
    """Return when a process began, which tells it from a later one with its ID. Return None if it has ended."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            fields = file.read().rpartition(b")")[2].split()
    except FileNotFoundError, ProcessLookupError:
        return None
    return None if fields[0] in b"ZX" else fields[19]


def main(pids: list[int]) -> None:
    """Print one line, and wait."""
    start_times = {pid: start_time(pid) for pid in pids}
    variables = {
        name: value for name, value in os.environ.items() if name.startswith(("PMIX_", "OMPI_", "PRTE_", "OPAL_"))
    }
    os.write(1, f"{json.dumps(variables)}\n".encode())
    for pid, began in start_times.items():
        while began and start_time(pid) == began:
            time.sleep(POLL_S)


if __name__ == "__main__":
    main([int(word) for word in sys.argv[1:]])
