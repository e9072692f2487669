"""Nodes from a line of text: right for the number of ranks, or refused with what would be right."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from hpcdl.comm.nodes import group_by, parse_nodes


def test_sizes_are_of_consecutive_ranks_and_numbers_are_the_node_of_each() -> None:
    for text, nodes in {
        "4": ((0, 1, 2, 3),),
        "3+1": ((0, 1, 2), (3,)),
        "2+1+1": ((0, 1), (2,), (3,)),
        " 1 + 3 ": ((0,), (1, 2, 3)),
        "0,1,0,1": ((0, 2), (1, 3)),
        "7, 7, 3, 7": ((0, 1, 3), (2,)),
        "0,0,0,0": ((0, 1, 2, 3),),
    }.items():
        assert parse_nodes(text, 4) == nodes
    assert group_by(["b", "a", "b"]) == ((0, 2), (1,))
    assert group_by([]) == ()


@given(st.lists(st.integers(0, 4), min_size=2, max_size=12))
def test_ranks_share_a_node_exactly_if_their_labels_are_equal(labels: list[int]) -> None:
    nodes = parse_nodes(",".join(map(str, labels)), len(labels))
    assert nodes == group_by(labels)
    assert sorted(rank for node in nodes for rank in node) == list(range(len(labels)))
    assert [node[0] for node in nodes] == sorted(node[0] for node in nodes)
    assert all(list(node) == sorted(node) for node in nodes)
    assert len(nodes) == len({labels[rank] for node in nodes for rank in node})
    assert all(len({labels[rank] for rank in node}) == 1 for node in nodes)


WRONG = ("3+2", "3", "4+0", "0,1,0", "0,1,0,1,1", "", "+", "2+", "2++2", "0,1,,1", "2+1,1", "a,b,a,b", "-1+5", "2x2")


@pytest.mark.parametrize("text", WRONG)
def test_what_does_not_fit_is_refused_with_what_would(text: str) -> None:
    with pytest.raises(ValueError, match=r"sizes of nodes that add up to 4, such as 3\+1 .* each of 4 ranks"):
        parse_nodes(text, 4)
