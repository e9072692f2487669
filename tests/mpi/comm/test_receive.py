"""Marks show whether a message that MPI reports as received has arrived, and leave no trace."""

import random
from types import SimpleNamespace

import numpy as np
import pytest
from mpi4py import MPI

from hpcdl import RankEndedError
from hpcdl.comm.receive import Receive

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
