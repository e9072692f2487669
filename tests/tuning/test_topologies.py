"""What `auto` takes on many nodes, with a topology and without; and where a topology comes from."""

from __future__ import annotations

import json
import random
from collections import Counter

import pytest

from hpcdl import collectives, settings
from hpcdl.collectives import Link
from hpcdl.collectives.timing.topology import SWITCH, Dragonfly, FatTree, Torus
from hpcdl.comm import racks
from hpcdl.errors import VariableError
from hpcdl.tuning.choice import LIKELY, PREMIUM, choose_for, explained
from hpcdl.tuning.model import Shape, predict
from hpcdl.tuning.table import Ipc, Table, merged, parse, with_topology

FAST = Table({"between": Link(4e-6, 1e-10, 1 / 8e9)})
MADE = {"date": "2026-01-31", "host": "h1", "mpi": "MPICH 5.0.2"}


def test_auto_loads_no_racks_uplinks_more_than_mpis_algorithm_does() -> None:
    ranks, rack, nbytes = 600, 24, 25 << 20

    def busiest_uplink(name: str) -> int:
        algorithm, sent = collectives.find(name), Counter[int]()
        for rank in range(ranks):
            # The second half sends back what the first has received.
            for steps in algorithm.gather(range(ranks), rank, collectives.Span(0, nbytes // 4)):
                sent[rank // rack] += sum(step.span.size for step in steps if step.peer // rack != rank // rack)
        return max(sent.values())

    chosen = choose_for("allreduce", nbytes, Shape((1,) * ranks, True))
    assert busiest_uplink(chosen) <= 1.1 * busiest_uplink("folded") < busiest_uplink("circulant")


def test_without_a_topology_auto_is_never_much_worse_than_the_best_on_one_switch_or_than_mpis_algorithm() -> None:
    for count in (17, 64, *random.Random(0).sample(range(17, 1100), 10)):
        shape = Shape((1,) * count, True)
        for nbytes in (64 << 10, 1 << 20, 100 << 20):
            chosen, *_, rows = explained("allreduce", nbytes, shape, table=FAST)[1:]
            times = {
                row.name: row.predicted or 0 for row in rows if not row.name.endswith(("direct", "radix", "stream"))
            }
            assert times[chosen] <= PREMIUM * min(times.values())
            for network in LIKELY:
                links = FAST.links._replace(topology=network)
                ours, mpi = (predict(name, "allreduce", nbytes, shape, "private", links) for name in (chosen, "folded"))
                assert ours <= 1.15 * mpi, (count, nbytes, chosen, network)


@pytest.mark.parametrize("count", [48, 100])
def test_without_a_topology_auto_is_close_to_the_ring_on_every_likely_network(count: int) -> None:
    """The best algorithm for one switch would take half as long again on a dragonfly."""
    shape, nbytes = Shape((1,) * count, True), 25 << 20
    chosen = choose_for("allreduce", nbytes, shape, table=FAST)
    for network in LIKELY:
        links = FAST.links._replace(topology=network)
        ours, ring = (predict(name, "allreduce", nbytes, shape, "private", links) for name in (chosen, "ring"))
        assert ours <= 1.15 * ring, (chosen, network)


def test_few_nodes_and_short_calls_keep_their_algorithms() -> None:
    for sizes in ((1,) * 8, (1,) * 13, (4,) * 16, (64,)):
        for collective in collectives.COLLECTIVES:
            for nbytes in (64 << 10, 1 << 20, 25 << 20):
                assert not choose_for(collective, nbytes, Shape(sizes, False), table=FAST).endswith(
                    ("bine", "bisection", "rings")
                )
    for network in (None, *LIKELY):
        assert choose_for("allreduce", 1024, Shape((2,) * 600, True), table=with_topology(None, network)) == "radix"


def test_a_topology_changes_the_choice_and_is_named() -> None:
    shape = Shape((1,) * 2048, True)
    found = {each: explained("allreduce", 25 << 20, shape, table=with_topology(FAST, each)) for each in (None, *LIKELY)}
    assert [found[each].chosen for each in (None, SWITCH, Torus())] == ["bine", "bine", "rings"]
    assert "the topology is unknown" in found[None].why.lower()
    assert "The topology is fat-tree:nodes=24,uplinks=6" in found[FatTree()].why


def test_only_a_table_with_a_topology_has_format_3() -> None:
    for ipc, old in (({}, 1), ({(2,): Ipc("faster", "A100")}, 2)):
        plain = Table(FAST.fitted, (), MADE, ipc=ipc)
        cabled = with_topology(plain, Dragonfly(routers=16))
        assert cabled is not None
        assert [json.loads(each.text())["format"][-1] for each in (plain, cabled)] == [str(old), "3"]
        assert parse(plain.text()).topology is None
        again = parse(cabled.text())
        assert (again.links, again.ipc) == (cabled.links, ipc)
        assert merged(again, plain).topology == again.of_size(2).topology == Dragonfly(routers=16)
    for wrong in ("mesh", 3, None):
        with pytest.raises(ValueError, match=r"topology must be|AttributeError"):
            parse(json.dumps(json.loads(cabled.text()) | {"topology": wrong}))


def rows(monkeypatch: pytest.MonkeyPatch, addresses: str, setting: str = "slurm", pattern: str = "") -> list[str]:
    """What ranks with these addresses tell each other."""
    found = []
    monkeypatch.setattr(settings, "TOPOLOGY", setting)
    monkeypatch.setenv("SLURM_TOPOLOGY_ADDR_PATTERN", pattern)
    for address in addresses.split():
        monkeypatch.setenv("SLURM_TOPOLOGY_ADDR", address)
        found.append(racks.local_row())
    return found


def test_slurms_switches_order_the_ranks_and_give_the_racks(monkeypatch: pytest.MonkeyPatch) -> None:
    alone = tuple(zip(range(5)))
    scattered = rows(monkeypatch, "t.p.a.n0 t.q.c.n1 t.p.b.n2 t.p.a.n3 t.q.c.n4")
    assert racks.network(scattered, alone, None) == (FatTree(2, 1), (0, 3, 2, 1, 4))
    assert racks.network(scattered, alone, FatTree(32, 8)).topology == FatTree(2, 8)
    assert racks.network(scattered, alone, Dragonfly()).topology == Dragonfly()
    assert racks.network(rows(monkeypatch, "t.z.n9 t.z.n1 t.a.n2 t.a.n3 t.b.n4"), alone, None).order is None
    dotted = rows(monkeypatch, "s.n0.x s.n1.x s.n0.x", pattern="switch.node")
    assert racks.network(dotted, ((0, 2), (1,)), None) == (SWITCH, (0, 2, 1))
    assert racks.network(rows(monkeypatch, "t.a.n0 t.b.n1 t.a.n2", "torus:4"), alone[:3], None) == (Torus((4,)), None)
    assert racks.network(rows(monkeypatch, "n0 n0"), ((0, 1),), None) == (None, None)


def test_a_setting_that_cannot_be_followed_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    for given, message in (
        (rows(monkeypatch, "s.n0 n1"), "names no switch on rank 1"),
        (rows(monkeypatch, "s.n0 s.n0"), "start the ranks with srun"),
        (rows(monkeypatch, "a b", "tree\n\u00e9"), "must be switch.*; or slurm"),
        (rows(monkeypatch, "a b", "torus:1"), "has 1 nodes, fewer than the 2"),
        (rows(monkeypatch, "s.n0") + rows(monkeypatch, "s.n1", ""), "rank 0 has 'slurm', rank 1 ''"),
    ):
        with pytest.raises(VariableError, match=message):
            racks.network(given, ((0,), (1,)), None)
