"""Tests that fail or skip on some ranks, in each of the ways in which the ranks still come together."""

import time

import pytest

pytestmark = pytest.mark.ranks(3)


def test_passes(comm, record_property):
    record_property("no JSON", 1j)
    assert comm.allreduce(1) == 3


def test_fails_on_rank_0(comm):
    print(f"rank {comm.rank} was here")
    assert comm.rank != 0


def test_fails_on_rank_2(comm):
    print(f"rank {comm.rank} was here")
    time.sleep(0.2 * (comm.rank != 2))
    assert comm.rank != 2


def test_fails_on_all_ranks(comm):
    raise ValueError(f"{comm.rank} is wrong\nin detail {comm.rank}")


def test_fails_at_two_lines(comm):
    assert comm.rank != 1
    assert comm.rank != 2


@pytest.fixture
def broken(comm, request):
    assert comm.rank != request.param


@pytest.mark.parametrize("broken", [0, 1], indirect=True)
def test_fails_in_setup(broken):
    pass


@pytest.mark.parametrize("rank", [0, 1])
def test_fails_in_teardown(comm, request, rank):
    if comm.rank == rank:
        request.addfinalizer(lambda: pytest.fail("torn"))


def test_fails_in_subtests(comm, subtests):
    for number in range(3):
        with subtests.test(number=number):
            assert comm.rank != 1 or number == 1


def test_skips_a_subtest(comm, subtests):
    with subtests.test():
        if comm.rank == 1:
            pytest.skip("only this part")


def test_skips_on_rank_0(comm):
    if comm.rank == 0:
        pytest.skip("alone")


def test_skips_on_two_ranks(comm):
    if comm.rank:
        pytest.skip("a pair")


def test_skips_for_two_reasons(comm):
    if comm.rank:
        pytest.skip(f"reason {comm.rank}")


def test_skips_and_fails(comm):
    assert comm.rank != 1
    pytest.skip("no excuse")


def test_skips_everywhere():
    pytest.skip("together")


@pytest.mark.xfail(strict=True)
def test_fails_as_expected():
    raise AssertionError


@pytest.mark.xfail(strict=True)
def test_fails_as_expected_on_rank_1(comm):
    assert comm.rank != 1


@pytest.mark.xfail(strict=True)
def test_passes_unexpectedly():
    pass


@pytest.mark.xfail(raises=KeyError)
def test_fails_unexpectedly_on_rank_1(comm):
    raise ValueError("not expected") if comm.rank == 1 else KeyError("foreseen")


def test_swaps_the_next_two_on_rank_1(comm, request):
    items = request.session.items
    first = items.index(request.node) + 1
    if comm.rank == 1:
        items[first], items[first + 1] = items[first + 1], items[first]


def test_left():
    pass


def test_right():
    pass


class TestFirst:
    def test_method(self):
        raise AssertionError


class TestSecond:
    def test_method(self):
        pass


def test_deselected():
    raise AssertionError
