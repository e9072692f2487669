"""New ranks take the places of those that were lost, and know all that the others know."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
from beside import side_by_side
from limits import HANG_S
from ulfm import loses_ranks, open_mpi  # noqa: F401  open_mpi is a fixture

from hpcdl.testing import run_ranks

# An all-reduce of 4 ranks by binary_blocks takes 10 messages of each, the copies first: the third begins with the 20th.
PROGRAM = """
import os, signal, sys, time
import numpy as np
from mpi4py import MPI
from hpcdl import HpcdlError
from hpcdl.survive import Fault, Survivors, leave, members

members.JOIN_S = TIME_LIMIT

def die(*_): os.kill(os.getpid(), signal.SIGKILL)

def say(*words): print("rank", survivors.rank, *words, flush=True)

def total(op="sum"):
    return survivors.allreduce(np.full(1000, 2**survivors.rank), op)[0]

if MPI.Comm.Get_parent() != MPI.COMM_NULL:
    survivors = Survivors.join()
else:
    survivors = Survivors(policy=POLICY, faults=[Fault(2, 28)])
    for _ in range(4):
        total()
    MEMBERS
    try:
        survivors.grow(2, COMMAND, [__file__])
    except HpcdlError as error:
        say("stays without:", error)
AFTER
step = survivors.broadcast({"step": 7} if survivors.rank == 0 else "mine")
say("has", step, "sum", total(), "members", survivors.members, "lost", [each.rank for each in survivors.lost])
survivors.close()
leave()
"""


# Without the second one the launcher ends all that have joined with the first of them that is lost.
OPTIONS = ["--with-ft", "ulfm", "--prtemca", "state_base_recoverable", "1"]


def played(
    folder: Path, policy: str = "exact", command: str = "sys.executable", options: Sequence[str] = OPTIONS,
    members: str = "pass", after: str = "pass", join_s: int = 60,
) -> list[str]:  # fmt: skip
    """What the ranks have said, sorted."""
    text = PROGRAM.replace("POLICY", repr(policy)).replace("COMMAND", command).replace("TIME_LIMIT", str(join_s))
    (folder / "grows.py").write_text(text.replace("MEMBERS", members).replace("AFTER", after))
    done = run_ranks(4, str(folder / "grows.py"), options=options, timeout_s=HANG_S)
    return sorted(line for line in done.stdout.splitlines() if line.startswith("rank"))


@loses_ranks
def test_new_ranks_join_with_new_numbers_and_the_state_of_a_peer_and_more_may_join_later(tmp_path: Path) -> None:
    """Ranks 4 and 5 take part in starting rank 6, which joins with the next call; before that nothing was started."""
    refused = "\n    for what in ((1, '/no/such'), (0,)):"
    refused += "\n        try: survivors.grow(*what)\n        except ValueError as error: say(error)"
    again = "survivors.members == (0, 1, 3, 4, 5) and survivors.grow(1, sys.executable, [__file__])"
    found = played(tmp_path, members=refused, after=again)
    told = "has {'step': 7} sum 123 members (0, 1, 3, 4, 5, 6) lost [2]"
    assert [line for line in found if "has" in line] == [f"rank {rank} {told}" for rank in (0, 1, 3, 4, 5, 6)]
    for why in ("the program /no/such was not found or is not executable", "count must be at least 1, got 0"):
        assert [line for line in found if why in line] == [f"rank {rank} {why}" for rank in (0, 1, 3)]


@loses_ranks
@pytest.mark.exhaustive
def test_ranks_that_have_joined_are_survived_as_others_are_and_so_is_the_one_that_has_the_state(tmp_path: Path) -> None:
    after = "total(); survivors.rank in (0, 5) and die()"
    told = "has mine sum 26 members (1, 3, 4) lost [2, 0, 5]"
    assert played(tmp_path, "survivors", after=after) == [f"rank {rank} {told}" for rank in (1, 3, 4)]


@loses_ranks
@pytest.mark.exhaustive
def test_who_cannot_be_joined_stays_without(tmp_path: Path) -> None:
    """A member is lost while others are started, or what was started never joins."""
    # Rank 1 dies in place of its Spawn: the members have agreed to grow, and nobody can join without it.
    members = "if survivors.rank == 1: members.Members._spawn = lambda *_: (time.sleep(0.3), die())"
    # A launcher that may recover does not always end behind processes that have failed in MPI_Init.
    dies = {"options": OPTIONS[:2], "members": members}
    cases = {"fewer": dies, "without": {"command": "'/bin/false'"}}

    def impatient(case: str) -> list[str]:
        (folder := tmp_path / case).mkdir()
        return played(folder, join_s=6, **cases[case])

    found = side_by_side(impatient, cases)
    fewer, without = found.values()
    told = "has {'step': 7} sum 9 members (0, 3) lost [2, 1]"
    assert [line for line in fewer if "stays" not in line] == [f"rank {rank} {told}" for rank in (0, 3)]
    assert len([line for line in fewer if "stays without: no ranks have joined" in line]) == 2
    assert len([line for line in without if "/bin/false could not be started, or ended before it" in line]) == 3
    assert len([line for line in without if "sum 11 members (0, 1, 3) lost [2]" in line]) == 3


@loses_ranks
def test_nobody_joins_uninvited() -> None:
    script = "from hpcdl.survive import Survivors; Survivors.join()"
    done = run_ranks(1, "-c", script, options=OPTIONS, timeout_s=HANG_S)
    assert "only one that Survivors.grow() has started can join" in done.stderr
