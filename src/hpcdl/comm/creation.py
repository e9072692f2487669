"""Create a communicator in the background, without holding up the program's own constructors.

Once a rank has begun to create a communicator, Open MPI 4 to 6 let no creation of lower priority start there until
all ranks have joined in. But mpi4py holds the GIL while it duplicates a communicator at the first object reduction.
A rank in that call cannot join in, and waits for one whose call cannot start. Open MPI lifts its ban whenever any
creation ends. So while ours waits, a thread in the kernel creates a communicator of this rank alone every 50 ms.
"""

from __future__ import annotations

import ctypes
import threading
from collections.abc import Callable, Generator
from functools import cache, partial
from typing import Any

from mpi4py import MPI

from hpcdl import kernel
from hpcdl.comm.progress import engine, has_threads, without_blocking

HIDDEN_TAG = -(1 << 20)
"""Open MPI's non-blocking collectives count their tags down from about -33: only a millionth one could meet this. A
negative tag also gives a creation the highest priority."""


def creation_steps[Result](
    call: Callable[[], Result], check_errors: Callable[[], object]
) -> Generator[Any, None, Result]:
    """Return a blocking call that creates communicators as steps."""
    if open_mpi_library() and has_threads() and kernel.create_and_free:
        call = partial(_call_while_lifting_ban, call, kernel.create_and_free)
    return without_blocking(call, check_errors)


def duplicate_by_group(comm: MPI.Intracomm) -> MPI.Intracomm:
    """Duplicate an Open MPI communicator with messages that neither its collectives nor its receives can match."""
    group = comm.Get_group()
    handle = ctypes.c_void_p()
    failed = open_mpi_library().ompi_comm_create_group(
        ctypes.c_void_p(comm.handle), ctypes.c_void_p(group.handle), HIDDEN_TAG, ctypes.byref(handle)
    )
    group.Free()
    if failed or handle.value is None:
        raise MPI.Exception(MPI.ERR_INTERN)
    return MPI.Intracomm(MPI.Comm.fromhandle(handle.value))


@cache
def open_mpi_library() -> Any:
    """Return Open MPI's library if the arguments of its `ompi_comm_create_group` are known, else None."""
    vendor, version = MPI.get_vendor()
    if vendor != "Open MPI" or version[0] not in (4, 5, 6):
        return None
    library = ctypes.CDLL(MPI.__file__)
    return library if hasattr(library, "ompi_comm_create_group") else None


def _call_while_lifting_ban[Result](call: Callable[[], Result], create_and_free: Callable[..., object]) -> Result:
    """Call `call` while a thread keeps creating and freeing a communicator of this rank alone."""
    self_comm = duplicate_by_group(MPI.COMM_SELF)  # without our attributes, whose callbacks would need the GIL
    group = self_comm.Get_group()
    stop_flag = bytearray(1)
    entered = threading.Lock()
    creation = _function_address(open_mpi_library().ompi_comm_create_group), self_comm.handle, group.handle, HIDDEN_TAG
    arguments = creation, _function_address(open_mpi_library().MPI_Comm_free), entered.release, stop_flag
    thread = threading.Thread(target=create_and_free, args=arguments, name="hpcdl set-up", daemon=True)

    def stop() -> None:
        stop_flag[0] = 1
        thread.join()

    entered.acquire()
    thread.start()
    engine.unfinished[stop] = stop
    try:
        with entered:
            return call()
    finally:
        stop()
        if engine.unfinished.pop(stop, None):  # else MPI is being finalised
            group.Free()
            self_comm.Free()


def _function_address(function: Any) -> int | None:
    return ctypes.cast(function, ctypes.c_void_p).value
