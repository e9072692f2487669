"""Open MPI on one node: rank 0 runs mpiexec on placeholders, and each rank takes the identity of one of them."""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
import threading
from collections.abc import Sequence

from hpcdl.errors import HpcdlError
from hpcdl.launch.bootstrap import placeholder, process
from hpcdl.launch.bootstrap.exchange import Message
from hpcdl.launch.options import UsageError
from hpcdl.launch.torchrun.supervisor import OPEN_MPI, mpiexec

START_S = 120.0


def invite(library: str, nodes: Sequence[str], pids: Sequence[int]) -> list[Message]:
    """Start the placeholders for these processes, and return what each needs to join."""
    if len({*nodes}) > 1 or not library.startswith("Open MPI v5."):
        raise HpcdlError(
            f"that takes pip's MPICH, or Open MPI 5 on one node, and this is {library} on {len({*nodes})} node(s)"
        )
    if sys.platform != "linux":
        raise HpcdlError("with Open MPI that needs Linux")
    try:
        launcher, kind = mpiexec()
    except UsageError as error:
        raise HpcdlError(str(error)) from None
    if kind != OPEN_MPI:
        raise HpcdlError(f"{launcher[0]} is not the mpiexec of {library}; name that in the variable MPIEXEC")
    size = len(pids)
    command = [*launcher, "--host", f"localhost:{size}", "-n", str(size), *process.python(placeholder.__file__, *pids)]
    streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    started = process.start_helper(command, env=process.without_launcher(), **streams)
    assert started.stdout is not None
    limit, name = threading.Timer(START_S, started.terminate), secrets.token_hex(8)
    limit.start()
    found, said = {}, []
    try:
        for line in started.stdout:
            if line.startswith(b"{"):
                variables = json.loads(line)
                found[int(variables["PMIX_RANK"])] = {"name": name, "variables": variables}
            else:
                said.append(line.decode(errors="replace"))
            if len(found) == size:
                return [found[rank] for rank in range(size)]
    finally:
        limit.cancel()
    raise HpcdlError(f"{launcher[0]} has ended with status {started.wait()}: {''.join(said).strip()}")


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
