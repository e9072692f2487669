"""A tuning table under MPI: rank 0's is everybody's, and one that cannot be used costs a warning, not a job."""

from __future__ import annotations

import errno
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from mpi4py import MPI

import hpcdl
from hpcdl import settings
from hpcdl.comm.channel import channel
from hpcdl.tuning import table as tuning
from hpcdl.tuning.choice import choose_for
from hpcdl.tuning.table import Rule, Table, save

pytestmark = pytest.mark.ranks(3)

# The first is what `auto` takes of its own accord at no size; they add in different orders.
ODD, OTHER = "ring", "tree"


def a_table(size: int, algorithm: str, **made: str) -> Table:
    rule = Rule("allreduce", (size,), "float64", "private", [(0, algorithm)], {})
    return Table({}, [rule], {"date": "2026-01-31", "host": "h1", "mpi": tuning.mpi(), **made})


@pytest.fixture
def folder(comm: MPI.Intracomm, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A folder that is each rank's own; no table has been read before."""
    tuning._usable.cache_clear()
    monkeypatch.setattr(settings, "TUNING", str(tmp_path / "t.json"))
    return tmp_path


def warned(call: Callable[[], Any]) -> tuple[Any, list[str]]:
    """What a call returns, and the warnings it gives."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        result = call()
    return result, [str(warning.message) for warning in caught]


def chosen(comm: MPI.Intracomm) -> str:
    """What auto takes, seen in the bits: an order of adding is an algorithm's signature. Alike on all ranks."""
    x = np.random.default_rng(comm.rank).random(1000)
    sums = {name: hpcdl.allreduce(x.copy(), comm, algorithm=name).tobytes() for name in (ODD, OTHER, "auto")}
    assert len(set(comm.allgather(sums["auto"]))) == 1
    assert sums[ODD] != sums[OTHER]
    name = hpcdl.choose(8000, comm, dtype="float64")
    assert (sums["auto"] == sums[ODD]) == (name == ODD)
    return name


def built_in(comm: MPI.Intracomm) -> str:
    """What auto takes without a table."""
    return choose_for("allreduce", 8000, channel(comm).shape)


def test_the_table_of_a_communicators_rank_0_is_everybodys(comm: MPI.Intracomm, folder: Path) -> None:
    last_first = comm.Split(0, -comm.rank)
    save(a_table(comm.size, ODD if comm.rank == 0 else OTHER), folder / "t.json")
    assert chosen(last_first) == OTHER
    assert chosen(comm) == ODD
    told = comm.allgather(str(hpcdl.explain(8000, comm, dtype="float64")))
    assert set(told) == {told[0]}
    assert f"* {ODD} " in told[0]
    last_first.Free()


def test_a_table_that_other_ranks_alone_have_is_nobodys(comm: MPI.Intracomm, folder: Path, monkeypatch: Any) -> None:
    save(a_table(comm.size, ODD), folder / "t.json")
    if comm.rank == 0:
        monkeypatch.setattr(settings, "TUNING", "0")
    assert chosen(comm) == built_in(comm) != ODD


def test_a_table_that_cannot_be_used_is_warned_of_once_and_not_used(comm: MPI.Intracomm, folder: Path) -> None:
    whole = a_table(comm.size, ODD).text()
    for text, complaint in {
        None: "cannot be read",
        whole[:-9]: "is not a valid tuning table",
    }.items():
        if text is not None:
            (folder / "t.json").write_text(text)
        one, other = comm.Dup(), comm.Dup()
        first, said = warned(lambda one=one: chosen(one))
        second, said_again = warned(lambda other=other: chosen(other))
        assert first == second == built_in(comm) != ODD
        assert said_again == []
        assert len(said) == (comm.rank == 0)
        for line in said:
            assert complaint in line
            assert str(folder / "t.json") in line
            assert line.endswith("the built-in costs are used instead")
        one.Free()
        other.Free()


def test_a_warning_that_is_an_error_on_one_rank_is_no_hang_of_the_others(
    comm: MPI.Intracomm, folder: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """As with `python -W error`: it is logged instead."""
    (folder / "t.json").write_text("[]")
    monkeypatch.setattr("os.posix_fallocate", Mock(side_effect=OSError(errno.ENOSPC, "No space left on device")))
    duplicate = comm.Dup()
    with warnings.catch_warnings():
        warnings.simplefilter("error" if comm.rank == 0 else "ignore")
        assert hpcdl.allreduce(np.ones(3), duplicate)[0] == comm.size
    for told in ("is not a valid tuning table", "No space left on device"):
        assert caplog.text.count(told) == (comm.rank == 0)
    duplicate.Free()
