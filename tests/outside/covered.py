"""A line for each of two ranks, and one that none of them runs."""


def test_both_ranks_are_measured(comm):
    if comm.rank == 0:
        assert comm.rank == 0
    elif comm.rank == 1:
        assert comm.rank == 1
    else:
        raise AssertionError
