"""HPCDL_TOPOLOGY on real ranks: results are right in the order of the switches, and that order is opt-in."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from mpi4py import MPI
from pretended import on_nodes

import hpcdl
from hpcdl import settings
from hpcdl.errors import VariableError
from hpcdl.tuning.table import read

LAYOUTS = {3: ("1+1+1", "aba"), 4: ("1+1+1+1", "abab"), 5: ("0,1,2,3,0", "abbaa")}
"""The pretended nodes, and each rank's switch."""


def place(comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch, setting: str) -> str:
    nodes, switches = LAYOUTS[comm.size]
    monkeypatch.setattr(settings, "TOPOLOGY", setting)
    monkeypatch.setenv("SLURM_TOPOLOGY_ADDR", f"top.{switches[comm.rank]}.node{comm.rank % 4}")
    monkeypatch.setenv("SLURM_TOPOLOGY_ADDR_PATTERN", "switch.switch.node")
    return nodes


@pytest.mark.ranks(3, 4, 5)
@pytest.mark.thorough(but="np3")
def test_scattered_ranks_get_mpis_results(comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    mine = np.random.default_rng(comm.rank).integers(-99, 99, 1003).astype("float32")
    total, last, share = comm.allreduce(mine), comm.bcast(mine, comm.size - 1), hpcdl.share(mine.size, comm)
    with on_nodes(comm, place(comm, monkeypatch, "slurm")) as scattered:
        assert "The topology is fat-tree:nodes=2,uplinks=1" in hpcdl.explain(1 << 20, scattered).why
        for name in ("ring", "rings", "tree", "by_node:rings", "by_node:circulant", "by_master"):
            assert (hpcdl.allreduce(mine.copy(), scattered, algorithm=name) == total).all(), name
            assert (hpcdl.reduce_scatter(mine.copy(), scattered, algorithm=name) == total[share]).all(), name
            assert (hpcdl.broadcast(mine.copy(), scattered, root=comm.size - 1, algorithm=name) == last).all(), name
            hpcdl.reduce(x := mine.copy(), scattered, root=1, algorithm=name)
            assert comm.rank != 1 or (x == total).all(), name
            x = np.zeros_like(total)
            x[share] = total[share]
            assert (hpcdl.allgather(x, scattered, algorithm=name, out=x) == total).all(), name


@pytest.mark.ranks(3)
@pytest.mark.parametrize("name", ["tree", "by_node:tree"])
def test_the_switches_change_the_bits_only_on_request(
    comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    # Rank 0 adds the next rank first: (2**24 + 1) - 2**24 is 0 in float32, and (2**24 - 2**24) + 1 is 1.
    for setting, expected in (("", 0), ("fat-tree", 0), ("slurm", 1)):
        with on_nodes(comm, place(comm, monkeypatch, setting)) as scattered:
            x = np.full(5, (2**24, 1, -(2**24))[comm.rank], "float32")
            assert (hpcdl.allreduce(x, scattered, algorithm=name) == expected).all(), setting


@pytest.mark.ranks(3)
def test_a_setting_of_one_rank_is_an_error_on_all(comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = place(comm, monkeypatch, "slurm" if comm.rank == 2 else "")
    with on_nodes(comm, nodes) as scattered, pytest.raises(VariableError, match="rank 0 has '', rank 2 'slurm'"):
        hpcdl.allreduce(np.ones(3), scattered)


@pytest.mark.thorough
@pytest.mark.ranks(2)
def test_tune_stores_a_topology(command: Callable[..., Any], folder: Path) -> None:
    words = "--max 8 --time 0.1s --buffers private --topology fat-tree:uplinks=12"
    done = command("tune", "--output", folder / "table.json", *words.split())
    assert done.returncode == 0, done.stderr
    assert str(read(folder / "table.json").links.topology) == "fat-tree:nodes=24,uplinks=12"
