"""What `auto` costs changes only on purpose, and stays within the bounds of its rules. costs.py records it anew."""

from math import ceil, log2
from pathlib import Path

import pytest
from runtime.compile import costs

from hpcdl.collectives.catalogue import entry_of
from hpcdl.tuning.least_traffic import is_ruled_out
from hpcdl.tuning.model import Shape


@pytest.mark.parametrize("layout", costs.LAYOUTS)
@pytest.mark.thorough(but="4x8")
def test_the_costs_are_those_recorded(layout):
    head, *tables = Path(__file__).with_name("costs.txt").read_text().split("\n\nnodes       arrays")
    assert (head + "\n", len(tables)) == (costs.HEAD, len(costs.LAYOUTS))
    assert costs.table(layout).splitlines()[1:] == tables[costs.LAYOUTS.index(layout)].splitlines()[1:]


def nodes_and_ranks(layout):
    nodes = costs.nodes_of(layout)
    return len(nodes), len(nodes[0])


@pytest.mark.parametrize("layout", ["4x8", "5x7", "8x8", "11x4", "16x8", "31x3"])
def test_a_reduce_scatter_of_short_blocks_launches_no_kernel_for_each_rank(layout):
    for kib in (1, 1024, 25600):
        _, _, _, kernels, _ = costs.cost(layout, "GPU", "reduce_scatter", kib)
        assert kernels <= sum(nodes_and_ranks(layout)), kib


@pytest.mark.parametrize(
    ("layout", "arrays", "kib"), [("16x8", "host", 1024), ("12x2", "host", 128), ("9x5", "host", 96), ("8x4", "GPU", 1)]
)
def test_calls_of_middle_length_take_few_rounds(layout, arrays, kib):
    for collective in ("reduce_scatter", "allgather"):
        _, rounds, *_ = costs.cost(layout, arrays, collective, kib)
        assert rounds <= ceil(log2(nodes_and_ranks(layout)[0])) + 2, collective


@pytest.mark.parametrize("layout", ["2x8", "3x5", "8x32", "13x4"])
def test_an_allgatherv_sends_a_piece_to_a_node_once(layout):
    for kib in (64, 256, 511):
        assert costs.cost(layout, "host", "allgatherv", kib)[-1] <= 1.1 * kib, kib


@pytest.mark.parametrize("layout", ["19x2-dealt", "25x8-dealt", "32x2-dealt"])
def test_an_allreduce_on_ranks_dealt_in_turn_takes_two_levels(layout):
    for kib in (1024, 25600):
        assert costs.cost(layout, "host", "allreduce", kib)[-1] <= 2.1 * kib, kib


@pytest.mark.parametrize("layout", ["51x2", "57x2"])
def test_a_short_allreduce_on_many_nodes_takes_no_flat_algorithm_that_folds(layout):
    _, rounds, *_ = costs.cost(layout, "host", "allreduce", 16)
    assert rounds <= 10  # flat bine takes 14


def test_an_algorithm_that_folds_is_ruled_out_only_for_host_arrays_on_17_to_64_nodes():
    def is_out(nodes, kind="private"):
        return is_ruled_out(entry_of("bine"), "allreduce", 1 << 30, Shape((2,) * nodes, True), kind)

    assert [nodes for nodes in (15, 17, 32, 63, 64, 65) if is_out(nodes)] == [17, 63]  # 2**k ranks do not fold
    assert not is_out(51, "device")


@pytest.mark.parametrize(("layout", "kib"), [("23x2", 1024), ("41x2", 2040), ("23x2-dealt", 1024)])
def test_nodes_of_two_ranks_take_neither_a_long_ring_nor_twice_the_bytes(layout, kib):
    for collective in ("reduce_scatter", "allgather"):
        _, rounds, _, _, kib_out = costs.cost(layout, "host", collective, kib)
        assert rounds <= 10, collective
        assert kib_out <= 1.1 * kib, collective


@pytest.mark.parametrize(("layout", "kib"), [("64x64", 300), ("32x64", 64)])
def test_the_root_of_a_short_reduce_gets_no_message_from_each_of_thousands_of_ranks(layout, kib):
    _, _, messages, _, _ = costs.cost(layout, "host", "reduce", kib)
    assert messages <= 2 * sum(nodes_and_ranks(layout))
