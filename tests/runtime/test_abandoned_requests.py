"""A request that nobody waits for any more keeps its buffers, or is cancelled."""

from __future__ import annotations

import gc
import subprocess
import sys
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
from limits import HANG_S
from mpi4py import MPI

from hpcdl.cli import selftest
from hpcdl.comm import memory
from hpcdl.comm.pending import keep_alive, release_completed
from hpcdl.survive.control import PendingReceive, PendingSend
from hpcdl.survive.members import Members

pytestmark = pytest.mark.real_start


class Interrupted(BaseException):
    """Stands for KeyboardInterrupt, which would end pytest."""


def interrupt(*_: object) -> None:
    if threading.current_thread() is threading.main_thread():  # no signal reaches the progress thread
        raise Interrupted


class Stuck:
    """A request that stays pending; testing it is interrupted."""

    pending = True
    Test = interrupt

    def __bool__(self) -> bool:
        return self.pending

    def Start(self) -> None:
        pass


class Wire:
    """A communicator whose requests are stuck. In mpi4py the buffers would live as long as these requests."""

    size = 2

    def __init__(self) -> None:
        self.requests: list[weakref.ref[Stuck]] = []

    def post(self, *_: object) -> Stuck:
        self.requests.append(weakref.ref(request := Stuck()))
        return request

    Iallgather = Iagree = Isend = Irecv = Recv_init = Ssend_init = post

    def Improbe(self, *_: object) -> Wire:
        return self


def send_to_a_server(wire: Any) -> None:
    torch = pytest.importorskip("torch")
    from hpcdl.sgd.server.messages import Header, Link

    Link(wire, 1, 10, torch.float32).send(Header())


CALLERS: dict[str, Callable[[Any], object]] = {
    "memory": lambda wire: next(memory.exchange(wire, "text")),
    "selftest": lambda wire: selftest.exchange(wire, SimpleNamespace(problem="wrong"), 0.0),
    "agreement": lambda wire: Members.agree(SimpleNamespace(wait=interrupt), 1, wire),
    "consensus-send": lambda wire: PendingSend(wire, b"vote", 1, 0),
    "consensus-receive": lambda wire: PendingReceive(wire, 1, 0).Test(),
    "parameter-server": send_to_a_server,
}


@pytest.mark.thorough
@pytest.mark.ranks(2)
@pytest.mark.parametrize("caller", CALLERS)
def test_a_pending_request_outlives_its_caller_and_a_completed_one_is_released(caller: str) -> None:
    wire = Wire()
    with suppress(Interrupted):
        CALLERS[caller](wire)
    release_completed()
    gc.collect()
    assert wire.requests and all(request() is not None for request in wire.requests)
    for request in wire.requests:
        request().pending = False
    release_completed()
    assert all(request() is None for request in wire.requests)


@pytest.mark.ranks(2)
def test_the_buffer_of_a_reduction_is_kept_until_it_completes(comm: MPI.Intracomm) -> None:
    x = np.ones(4)
    request, buffer = keep_alive(comm.Iallreduce(MPI.IN_PLACE, x), x), weakref.ref(x)
    del x
    release_completed()
    assert buffer() is not None
    request.Wait()
    keep_alive(comm.Ibarrier()).Wait()
    assert buffer() is None


def test_a_pending_request_outlives_the_interpreter() -> None:
    program = """
import os
from hpcdl.comm.pending import keep_alive
class Request:
    def __del__(self, exit=os._exit): exit(1)
keep_alive(Request())
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=HANG_S)


@pytest.mark.ranks(2)
@pytest.mark.parametrize("rank", [0, 1])
@pytest.mark.parametrize("has_peer_died", [False, True])
def test_an_interrupted_monitored_barrier_leaves_no_receive_posted(
    world: Any, comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch, rank: int, has_peer_died: bool
) -> None:
    from hpcdl.torch import monitored_barrier
    from hpcdl.torch.backend import monitored

    receives = []

    class Receive(MPI.Request):
        def Wait(self) -> None:
            super().Wait()
            if has_peer_died:  # as Open MPI reports it
                raise MPI.Exception(MPI.ERR_OTHER)

    class Recording(MPI.Intracomm):
        def Irecv(self, *arguments: Any) -> MPI.Request:
            receives.append(Receive(super().Irecv(*arguments)))
            return receives[-1]

    if comm.rank == rank:
        with monkeypatch.context() as patch:
            patch.setattr(world.channel, "wire", Recording(world.channel.wire))
            patch.setattr(monitored.Backoff, "pause", interrupt)
            with pytest.raises(Interrupted):
                monitored_barrier()
    elif comm.rank == 0:
        world.channel.wire.Recv(np.zeros(1, np.int64), 1, monitored.ARRIVAL_TAG)
    comm.Barrier()
    assert len(receives) == (comm.rank == rank) and not any(receives)
