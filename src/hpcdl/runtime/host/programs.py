"""Run a script on host memory as a program of the kernel, and provide its scratch."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

from mpi4py import MPI

from hpcdl.comm.progress import engine
from hpcdl.comm.start_and_wait import Queued, new_scratch, spare_scratch
from hpcdl.kernel import Port, Program
from hpcdl.kernel.instructions import PENDING
from hpcdl.kernel.lines import Callback, Listing
from hpcdl.runtime.compile.compiler import Code
from hpcdl.runtime.compile.link import on_a_fast_link, with_check, without_check
from hpcdl.runtime.compile.script import Script
from hpcdl.runtime.plan import NO_WAIT_NS, Steps
from hpcdl.tuning.coding import FAST_LINK_NS


def program_of(script: Script, *, persistent: bool = False) -> Program:
    """Load a script into the kernel, without the check. A `persistent` program keeps MPI requests until it is freed."""
    return without_check(script).load(persistent=persistent)


def following_the_link(code: Code) -> Listing:
    """Return a call's lines, which first switch to fewer messages in flight if the link is fast and the rank waits."""

    def choose(*_: object) -> Program | bool:
        """Return the program in which to go on, or True to stay."""
        return for_fast_links() if engine.link_ns < FAST_LINK_NS and not engine.is_computing() else True

    def listing(code: Code) -> Listing:
        """Return the lines of one variant. Both begin with the choice."""
        checked = with_check(code)
        return checked._replace(lines=[Callback(choose), *checked.lines])

    for_fast_links = cache(lambda: listing(on_a_fast_link(code)).load())
    return listing(code)


def run(program: Program, port: Port, buffers: tuple[Any, ...], tag: int, waiting: Callable[..., Queued]) -> Steps:
    """Start a program on these buffers. Unless it ends at once, yield the request `waiting(port, transfer)`.

    The port calls mpi4py's Isend and Irecv: in kernel/port.c, or in its Python twin, kernel/port_twin.py.
    """
    transfer = port.start(None, program, buffers, tag, NO_WAIT_NS)
    if transfer.state == PENDING:
        yield waiting(port, transfer)


def take_scratch(spare: list[MPI.buffer], nbytes: int) -> MPI.buffer | None:
    """Take a temporary buffer of at least `nbytes` from the pool `spare`, or allocate one. Return None for 0 bytes."""
    return (spare_scratch(spare, nbytes) or new_scratch(nbytes)) if nbytes else None
