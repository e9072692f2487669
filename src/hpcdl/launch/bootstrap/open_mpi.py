"""Open MPI on one node: rank 0 runs mpiexec on placeholders, and each rank takes the identity of one of them."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
import threading
from collections.abc import Sequence

from hpcdl.comm.launch import OPEN_MPI
from hpcdl.errors import HpcdlError
from hpcdl.launch.bootstrap import placeholder, process
from hpcdl.launch.bootstrap.exchange import Message
from hpcdl.launch.options import UsageError
from hpcdl.launch.torchrun.supervisor import mpiexec

START_S = 120.0


def invite(library: str, nodes: Sequence[str], pids: Sequence[int]) -> list[Message]:
    """Run mpiexec with one placeholder per process, and return each rank's invitation: its placeholder's variables."""
    if len({*nodes}) > 1 or not library.startswith("Open MPI v5."):
        raise HpcdlError(
            f"that takes pip's MPICH, or Open MPI 5 on one node, and this is {library} on {len({*nodes})} node(s)"
        )
    if sys.platform != "linux":
        raise HpcdlError("with Open MPI that needs Linux")
    try:
        launcher, vendor = mpiexec()
    except UsageError as error:
        raise HpcdlError(str(error)) from None
    if vendor != OPEN_MPI:
        raise HpcdlError(f"{launcher[0]} is not the mpiexec of {library}; name that in the variable MPIEXEC")
    size = len(pids)
    program = process.isolated_python(placeholder.__file__, *pids)
    command = [*launcher, "--host", f"localhost:{size}", "-n", str(size), *program]
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    child = process.start_helper(command, env=process.without_launcher(), **streams)
    assert child.stdout is not None
    timer = threading.Timer(START_S, child.terminate)
    name = secrets.token_hex(8)
    timer.start()
    invitations, output = {}, []
    try:
        for line in child.stdout:
            if line.startswith(b"{"):
                variables = json.loads(line)
                invitations[int(variables["PMIX_RANK"])] = {"name": name, "variables": variables}
            else:
                output.append(line.decode(errors="replace"))
            if len(invitations) == size:
                return [invitations[rank] for rank in range(size)]
    finally:
        timer.cancel()
    raise HpcdlError(f"{launcher[0]} has ended with status {child.wait()}: {''.join(output).strip()}")


def join(invitation: Message) -> None:
    """Initialise MPI as the rank that a placeholder was started for."""
    variables = invitation["variables"]
    if not _has_shared_memory(os.environ.get("OMPI_MCA_btl", "")):  # noqa: SIM112
        # Without its fault tolerance, Open MPI aborts a rank as soon as a peer's TCP connection closes.
        variables = {"OMPI_MCA_mpi_ft_enable": "1"} | variables
    process.initialize(invitation["name"], variables)


def _has_shared_memory(transports: str) -> bool:
    """Return whether this list of transports allows shared memory. A leading ^ excludes those that follow."""
    is_listed = bool({"sm", "vader"} & {*transports.lstrip("^").split(",")})
    return not transports or is_listed != transports.startswith("^")
