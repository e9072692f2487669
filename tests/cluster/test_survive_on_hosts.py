"""Ranks on several hosts are killed, frozen and cut off in mid-run, and the others go on."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator

import pytest
from limits import HANG_S
from pages import ROOT
from ulfm import needs_ulfm, open_mpi  # noqa: F401

from cluster.hosts import Hosts, missing

sys.path.append(str(ROOT))

from benchmarks.techniques.survive_soak import run as survive_soak

WANTED = os.environ.get("HPCDL_TEST_CLUSTER") == "1"
pytestmark = [
    pytest.mark.skipif(not WANTED, reason="tests/tools/ci/suite.sh cluster runs these: a minute"),
    pytest.mark.skipif(WANTED and bool(missing()), reason=missing()),
    needs_ulfm,
    pytest.mark.usefixtures("open_mpi"),
]

# What the last all-reduce gives to rank 0; that the others have the same, or raise, is among what was promised.
KINDS = {
    "all ranks of a host": survive_soak.bits((0, 1, 3, 4, 5, 7)),
    "a rank is frozen, and wakes": None,
    "a cable is cut, one rank a host": survive_soak.bits((0, 1, 3)),
    "hosts 1 and 3 are parted from 2 and 4": survive_soak.bits((0, 2)),
}


@pytest.fixture(scope="module")
def hosts() -> Iterator[Hosts]:
    with Hosts(4) as hosts:
        yield hosts


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.exhaustive
def test_whatever_is_lost_those_with_a_quorum_go_on_and_the_others_raise(kind: str, hosts: Hosts) -> None:
    found = survive_soak.on_hosts(hosts, dict(survive_soak.kinds_across())[kind], limit_s=HANG_S)
    assert found.wrong() == []
    *_, last = [line for line in found.lines if "step" in line and line["rank"] == 0]
    assert KINDS[kind] in (None, last["result"])
