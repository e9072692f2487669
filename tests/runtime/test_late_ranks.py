"""Streamed all-reduces in all forms, while one rank after the other is late."""

import late_ranks
import pytest
from pretended import on_nodes


@pytest.mark.exhaustive
@pytest.mark.ranks(3)
def test_late_ranks_change_no_bit(comm):
    with on_nodes(comm, "1+1+1") as on:
        assert late_ranks.run(on, range(8)) > 100
