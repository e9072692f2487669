"""Tell a job file of release 0.5.0 or earlier that a rank has exited with an error status. See also job_report.py.

When ranks on several nodes finalise MPI and then exit with a status other than 0, the mpiexec of Open MPI 5.0 may crash
or deadlock. The job would then report a wrong status, or hold its nodes until its time limit.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress

WRITE_AT_END_OF_INPUT = 'exec 3<&0; (read -r line <&3; echo "$1" >> "$2") &'


@contextmanager
def report_exit() -> Iterator[None]:
    """Wrap a main function: if it fails, the file $HPCDL_EXITED gets a line with the status after the process ends."""
    file = os.environ.pop("HPCDL_EXITED", None)
    pid = os.getpid()  # a child that fails does not end the job
    status = 0
    try:
        yield
    except SystemExit as error:
        status = error.code % 256 if isinstance(error.code, int) else int(error.code is not None)
        raise
    except Exception:
        status = 1
        raise
    finally:
        if status and file and os.getpid() == pid:
            with suppress(OSError):  # the launcher still reports the status
                _write_after_exit(file, status)


def _write_after_exit(file: str, status: int) -> None:
    """Have a shell write the status after the process ends: threads, exit handlers and MPI_Finalize may be slow."""
    import subprocess

    reader, _writer = os.pipe()  # the writing end closes with this process
    subprocess.run(
        ["/bin/sh", "-c", WRITE_AT_END_OF_INPUT, "sh", str(status), file],
        stdin=reader,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,  # the launcher kills this rank's process group
    )
