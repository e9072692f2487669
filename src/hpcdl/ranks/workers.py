"""A rank's workers never start MPI. Those of spawn and forkserver import the program anew, and with it mpi4py."""

from multiprocessing import set_forkserver_preload, spawn
from typing import Any

from hpcdl.ranks.launch import under_launcher


class _WithoutMPI:
    """Is unpickled in a worker ahead of the program."""

    def __reduce__(self) -> Any:
        # Launchers pass a job's warning of its time limit on to a rank's children too.
        code = "import mpi4py, signal; mpi4py.rc.initialize = False; signal.signal(signal.SIGUSR1, signal.SIG_IGN)"
        return exec, (code, {})


def keep_from_mpi() -> None:
    """Not by MPI4PY_RC_INITIALIZE, which would also reach the programs that a rank starts."""
    if under_launcher():
        prepared = spawn.get_preparation_data
        spawn.get_preparation_data = lambda name: prepared(name) | {"hpcdl": _WithoutMPI()}
        set_forkserver_preload([])  # else the server imports the program, before anything is unpickled
