"""Tests after which the ranks do not come together again. Where it makes no difference, ranks sleep and do not spin."""

import atexit
import os
import sys
import threading
import time
import unittest

import pytest

pytestmark = pytest.mark.timeout(900)


def set_constants(**values):
    vars(sys.modules["hpcdl.testing.watch"]).update(values)


def sleep_for_ever():
    while True:
        time.sleep(1000)


@pytest.fixture(autouse=True)
def count_runs(request, comm):
    if comm.rank == 0:
        with open("runs", "a") as runs:
            runs.write(f"{request.node.originalname}\n")


@pytest.mark.ranks(1)
def test_skipped():
    pytest.skip("explains no bad exit")


@pytest.mark.ranks(1)
def test_hangs_at_exit():
    atexit.register(sleep_for_ever)


def test_before(comm):
    assert comm.allreduce(1) == 2


def test_rank_1_exits(comm):
    comm.Barrier()
    if comm.rank == 1:
        os._exit(3)
    sleep_for_ever()


def test_between(comm):
    assert comm.allreduce(1) == 2


@pytest.mark.timeout(2)
def test_hangs(comm):
    if comm.rank == 0:
        comm.Recv(bytearray(8), source=1)
    sleep_for_ever()


@pytest.mark.timeout(2)
def test_sleeps():
    sleep_for_ever()


def test_fails_while_the_other_computes(comm, subtests):
    set_constants(GRACE_S=0.3)
    threading.Thread(target=sleep_for_ever, daemon=True).start()
    comm.Barrier()
    if comm.rank == 0:
        with subtests.test():
            pytest.skip("a skip does not make the failure wait")
        raise ValueError("rank 0 has a reason")
    while True:
        time.sleep(1000)


def test_skips_late(comm):
    set_constants(GRACE_S=3)
    time.sleep(5 * comm.rank)
    pytest.skip("everywhere")


@pytest.mark.timeout(0)
def test_skips_while_the_other_waits(comm):
    set_constants(GRACE_S=0.3)
    if comm.rank == 1:
        pytest.skip("no data here")
    comm.Barrier()


def test_fails_before_a_barrier_in_its_teardown(comm, request):
    set_constants(GRACE_S=0.3)
    request.addfinalizer(comm.Barrier)
    assert comm.rank == 0, "rank 1 " + "has a reason"
    comm.Recv(bytearray(8), source=1)


class TestUnittest(unittest.TestCase):
    @pytest.fixture(autouse=True)
    def take_communicator(self, comm):
        self.comm = comm

    def tearDown(self):
        self.comm.Barrier()

    def test_fails_before_a_barrier_in_tear_down(self):
        set_constants(GRACE_S=0.3)
        assert self.comm.rank == 0, "rank 1 " + "has a reason"
        self.comm.Recv(bytearray(8), source=1)


def test_fails_while_rank_0_holds_the_interpreter(comm):
    set_constants(GRACE_S=0.3)
    assert comm.rank == 0, "rank 1 " + "has a reason"
    comm.allreduce(1)  # mpi4py's first such call on a communicator keeps the GIL


def test_fails_everywhere_before_a_slow_teardown(comm, request):
    set_constants(GRACE_S=2)
    request.addfinalizer(comm.Barrier)
    request.addfinalizer(lambda: time.sleep(5 * (comm.rank == 0)))
    comm.Barrier()
    raise ValueError


def test_after(comm):
    assert comm.allreduce(1) == 2
