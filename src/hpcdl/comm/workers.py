"""A rank's workers never start MPI. Those of spawn and forkserver import the program anew, and with it mpi4py."""

import sys
from collections.abc import Sequence
from functools import wraps
from multiprocessing import forkserver, spawn
from typing import Any

from hpcdl.comm.launch import under_launcher

# Launchers pass a job's warning of its time limit on to a rank's children too.
_SETUP = "import mpi4py, signal; mpi4py.rc.initialize = False; signal.signal(signal.SIGUSR1, signal.SIG_IGN)"


class _WithoutMPI:
    """Turns MPI's start off when a worker unpickles it, ahead of the program."""

    def __reduce__(self) -> Any:
        return exec, (_SETUP, {})


def disable_mpi_in_workers() -> None:
    """Under an MPI launcher, keep the workers of multiprocessing from initialising MPI.

    MPI4PY_RC_INITIALIZE would do that too, but would also reach the programs that a rank starts.
    """
    if not under_launcher():
        return
    original = spawn.get_preparation_data

    @wraps(original)
    def get_preparation_data(name: str) -> dict[str, Any]:
        return original(name) | {"hpcdl": _WithoutMPI()}

    spawn.get_preparation_data = get_preparation_data
    _guard_forkserver()


def _guard_forkserver() -> None:
    """Keep the fork server's preloaded modules from starting MPI, whenever the program names them."""
    if any("from multiprocessing.forkserver import main" in word for word in sys.orig_argv):
        exec(_SETUP, {})  # this process is the server
    server: Any = vars(forkserver)["_forkserver"]

    def with_hpcdl_first(module_names: Sequence[str]) -> list[str]:
        # With __main__ the server would import the program before anything is unpickled.
        names = [name for name in module_names if name not in ("__main__", "hpcdl")]
        return ["hpcdl", *names] if names or "hpcdl" in module_names else []

    @wraps(forkserver.set_forkserver_preload)
    def set_preload(module_names: Sequence[str], **options: Any) -> None:
        server.set_forkserver_preload(with_hpcdl_first(module_names), **options)

    vars(forkserver)["set_forkserver_preload"] = set_preload
    server._preload_modules = with_hpcdl_first(server._preload_modules)
