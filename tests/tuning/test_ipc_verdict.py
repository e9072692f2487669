"""When CUDA IPC counts as faster, and how a tuning table keeps the verdict."""

import json

import pytest

from hpcdl.tuning.choice import explained
from hpcdl.tuning.model import Shape
from hpcdl.tuning.table import Ipc, Table, ipc_pays, merged, parse

MADE = {"date": "2026-01-31", "host": "h1", "mpi": "MPICH 5.0.2"}
FASTER, SLOWER = Ipc("faster", "A100"), Ipc("slower", "A100")


def times(**seconds):
    return {name: list(zip((8, 1024, 1 << 20), row, strict=False)) for name, row in seconds.items()}


@pytest.mark.parametrize(
    ("by_ipc", "pays"),
    [
        (times(ring=(1, 1, 1)), True),
        (times(ring=(1.9, 1.9, 1.9)), False),  # within the noise
        (times(ring=(0.1, 0.1, 2.1)), False),  # slower where the time goes
        (times(ring=(3, 2, 0.5)), True),
        (times(ring=(1, 1, 9), doubling=(9, 9, 1)), True),
        (times(ring=(2, 2, 2), native=(1, 1, 1)), False),
        (times(ring=(1, 1)), True),  # the time was up
        ({}, False),
    ],
)
def test_ipc_must_be_clearly_faster(by_ipc, pays):
    assert ipc_pays(times(ring=(2, 2, 2), tree=(5, 5, 5), native=(0.1, 0.1, 0.1)), by_ipc) == pays


def test_only_a_table_with_a_verdict_has_the_new_format():
    old = json.loads(Table(made=MADE).text())
    assert old["format"] == "hpcdl-tuning-1" and set(old) == {"format", "made", "links", "rules"}
    text = Table(made=MADE, ipc={(2, 2): FASTER}).text()
    assert json.loads(text)["format"] == "hpcdl-tuning-2" and parse(text).ipc == {(2, 2): FASTER}


def test_a_verdict_lasts_until_its_shape_is_measured_again():
    table = merged(Table(ipc={(2,): FASTER, (4,): FASTER}), Table(made=MADE))
    assert merged(table, Table(ipc={(4,): SLOWER})).ipc == {(2,): FASTER, (4,): SLOWER}


def test_a_verdict_holds_for_its_number_of_ranks_only():
    table = Table(made=MADE, ipc={(2,): FASTER, (4,): FASTER, (2, 2): SLOWER})
    assert [list(table.of_size(size).ipc) for size in (2, 3, 4)] == [[(2,)], [], [(4,), (2, 2)]]
    for kind, told in (("device", True), ("private", False)):
        why = explained("allreduce", 64, Shape((2,), True), kind=kind, table=table).why
        assert ("CUDA IPC on A100 is faster" in why) == told
