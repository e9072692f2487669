"""Marks show whether a message that MPI reports as received has arrived, and leave no trace."""

import random
from types import SimpleNamespace

import numpy as np
import pytest
from mpi4py import MPI

from hpcdl import RankEndedError
from hpcdl.comm.receive import Receive
from hpcdl.kernel import swap_ends, twin
from hpcdl.runtime import point_to_point

pytestmark = pytest.mark.ranks(1)
ROOM = 2000


def receive_of(memory, length, is_matched):
    """Return a receive that MPI will report as complete, with a message of this length, without writing a byte."""

    def report(status):
        status.Set_elements(MPI.BYTE, length)
        return True

    request = SimpleNamespace(Test=report)
    message = SimpleNamespace(Irecv=lambda _: request)
    comm = SimpleNamespace(Irecv=lambda *_: request, Improbe=lambda source, tag, status: report(status) and message)
    receive = Receive(comm, 0, 0, memory, ROOM, None, memory)
    receive.match(0, 0) if is_matched else receive.post()
    return receive


@pytest.mark.parametrize("is_matched", [False, True])
def test_a_message_of_any_length_replaces_its_own_bytes_and_no_others(is_matched):
    rng = random.Random(0)
    for length in *range(10), 1500, *range(ROOM - 10, ROOM + 1):
        old, data = rng.randbytes(ROOM), rng.randbytes(length)
        memory = bytearray(old)
        receive = receive_of(memory, length, is_matched)
        memory[:length] = data
        assert receive.Test() and memory == data + old[length:]


@pytest.mark.parametrize(
    ("is_matched", "length", "arrived"),
    [(True, ROOM, 0), (True, ROOM, 1000), (True, 1500, 1000), (False, ROOM, 0), (False, ROOM, 1000), (False, 1500, 0)],
)
def test_a_message_that_has_not_arrived_whole_raises(is_matched, length, arrived):
    memory = np.zeros(ROOM, np.uint8)
    receive = receive_of(memory, length, is_matched)
    memory[:arrived] = 1
    with pytest.raises(RankEndedError, match="rank 0"):
        receive.Test()
    assert not memory[arrived:].any()


def test_a_blocking_receive_notices_that_no_data_has_come(monkeypatch):
    monkeypatch.setattr(point_to_point, "_needs_marks", lambda: True)
    message = SimpleNamespace(Irecv=lambda _: MPI.Request())
    comm = SimpleNamespace(Improbe=lambda source, tag, status: status.Set_elements(MPI.BYTE, 1500) or message)
    memory = np.zeros(ROOM, np.uint8)
    with pytest.raises(RankEndedError, match="cannot be received"):
        point_to_point._receive_plain(memory, (comm, 0, 0), None, point_to_point.SENT)
    assert not memory.any()


def test_a_receive_that_is_cancelled_or_refused_leaves_its_array_as_it_was(comm):
    memory = np.zeros(ROOM, np.uint8)
    receive = Receive(comm, 0, 0, memory, ROOM, None, memory)
    receive.post()
    assert memory.any()
    receive.cancel()
    assert not memory.any()
    with pytest.raises(MPI.Exception):
        Receive(comm, comm.size, 0, memory, ROOM, None, memory).post()
    assert not memory.any()


@pytest.mark.parametrize("swap", [swap_ends, twin.swap_ends], ids=["kernel", "twin"])
def test_both_ends_of_a_buffer_are_swapped(swap):
    memory = np.arange(6).reshape(2, 3)
    assert swap(memory, 32, None) == swap(memory, 32, np.int64(9).tobytes()) == np.array([0, 3]).tobytes()
    assert memory.tolist() == [[9, 1, 2], [9, 4, 5]]
