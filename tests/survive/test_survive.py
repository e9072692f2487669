"""Ranks are killed in the middle of all-reduces, and those who are left get what was promised."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from beside import side_by_side
from limits import HANG_S
from mpi4py import MPI
from pages import ROOT, blocks
from ulfm import loses_ranks, open_mpi  # noqa: F401  open_mpi is a fixture

from hpcdl import collectives
from hpcdl.arrays.vector import Vector
from hpcdl.survive import Fault
from hpcdl.survive.exchange import Exchange, ExchangeContext, placement
from hpcdl.survive.faults import CountingComm
from hpcdl.testing import run_ranks

sys.path.append(str(ROOT))

from benchmarks.techniques.survive_soak import run as survive_soak
from benchmarks.techniques.survive_soak.run import Line, Played, Scenario, bits, perform, ulfm, violations


def kill(rank: int, message: int, when: str = "before") -> dict[str, Any]:
    return {"rank": rank, "message": message, "when": when}


def played(*scenarios: Scenario, detector_s: float = 0) -> list[Played]:
    """In turn by those who are left, which takes fewer ranks; side by side with a detector, as these mostly wait."""
    found = perform(scenarios, detector_s=detector_s, limit_s=HANG_S) if detector_s else survive_soak.in_turn(scenarios)
    for each in found:
        assert not each.problem and not violations(each.scenario, each.lines), each
    return found


def outcomes(group: Played) -> list[Line]:
    """One line of each step: all ranks have the same."""
    return [one for one, *_ in survive_soak.steps_of(group.lines)]


@loses_ranks
def test_whenever_a_rank_is_killed_the_others_finish_with_the_promised_sum() -> None:
    # An all-reduce of 4 ranks takes 14 messages of each in a ring, 10 by binary_blocks, 2 less without the copies.
    # These come first. By the end of an all-reduce they have arrived, and not surely before.
    groups = played(
        {"policy": "exact", "ranks": 4, "algorithm": "ring", "faults": [kill(1, 25)]},
        {"policy": "survivors", "ranks": 4, "algorithm": "ring", "faults": [kill(0, 26, "after")]},
        {"policy": "exact", "ranks": 4, "algorithm": "binary_blocks", "faults": [kill(2, 18, "completion")]},
        {"policy": "survivors", "ranks": 5, "algorithm": "by_node", "faults": [kill(0, 15), kill(2, 36)]},
        {"policy": "exact", "ranks": 3, "algorithm": "direct", "faults": [kill(2, 18, "completion")]},
    )
    for group in groups:
        killed = {fault["rank"] for fault in group.scenario["faults"]}
        assert set(outcomes(group)[-1]["after"]) == set(range(group.scenario["ranks"])) - killed
        assert not any("error" in line for line in outcomes(group)), group.scenario


OWN_FUNCTIONS = f"""
import os, sys
import numpy as np
from hpcdl.survive import Survivors
sys.path.append({str(ROOT / "tests" / "support")!r})
import own_algorithms as own
for function in (own.one_chunk_short, own.trivance):  # the second cannot serve the two that may be left
    try:
        Survivors(algorithm=function).allreduce(np.ones(999, "int64"))
    except ValueError:
        print("refused", flush=True)
survivors = Survivors(algorithm=own.by_count, policy="survivors")
survivors.allreduce(np.ones(999))
if survivors.rank == 1:
    os.kill(os.getpid(), 9)
print(set(survivors.allreduce(np.ones(999)).tolist()), flush=True)
"""


@loses_ranks
def test_a_users_function_is_proved_on_all_ranks_that_may_be_left() -> None:
    done = run_ranks(3, "-c", OWN_FUNCTIONS, options=("--with-ft", "ulfm"), timeout_s=HANG_S)
    assert (done.stdout.count("refused"), done.stdout.count("{2.0}")) == (6, 2), done


@loses_ranks
def test_the_loop_on_the_page_goes_on_without_a_rank_that_is_killed_while_it_computes() -> None:
    program = blocks(ROOT / "docs" / "survey" / "failed-ranks.md")[0].text
    kills = (
        "import os\n        if (step, survivors.rank) == (5, 1): os.kill(os.getpid(), 9)\n        survivors.allreduce("
    )
    program = program.replace("survivors.allreduce(", kills) + "print(step, survivors.members, flush=True)"
    done = run_ranks(4, "-c", program, options=("--with-ft", "ulfm"), timeout_s=HANG_S)
    assert done.stdout.splitlines() == ["9 (0, 2, 3)"] * 3, done


@loses_ranks
@pytest.mark.exhaustive
def test_eight_ranks_go_on_until_two_are_left() -> None:
    faults = [kill(rank, 35 * (number + 1)) for number, rank in enumerate([7, 3, 5, 1, 6, 2])]
    (group,) = played({"policy": "exact", "ranks": 8, "faults": faults, "steps": 20})
    last = outcomes(group)[-1]
    assert last["after"] == [0, 4] and last["epoch"] <= 6  # two may be lost in one recovery
    assert sorted(rank for rank, _, _ in last["lost"]) == [1, 2, 3, 5, 6, 7]
    assert last["lost"][0] == [7, 3, 0]  # in the third all-reduce, where rank 0 had the copy


@loses_ranks
@pytest.mark.exhaustive
def test_what_cannot_be_promised_is_raised_by_all_and_the_next_goes_on() -> None:
    five = {"policy": "exact", "ranks": 5, "steps": 4}
    pair, twice, first, raises, half, quorum = played(
        five | {"faults": [kill(1, 15), kill(2, 15)]},
        five | {"copies": 2, "faults": [kill(1, 27), kill(2, 27)]},
        five | {"ranks": 3, "faults": [kill(1, 0)]},
        {"policy": "raise", "ranks": 3, "steps": 4, "faults": [kill(1, 8)]},
        {"policy": "survivors", "ranks": 4, "faults": [kill(0, 9), kill(1, 9)]},
        {"policy": "survivors", "ranks": 4, "faults": [kill(2, 9), kill(3, 9)]},
    )
    (error,) = [line for line in outcomes(pair) if "error" in line]
    assert error["failed"] == [1, 2] and "no surviving rank holds the whole input of rank 1" in error["error"]
    assert outcomes(pair)[-1]["result"] == bits((0, 3, 4))
    assert not any("error" in line for line in outcomes(twice))
    assert [line["failed"] for line in outcomes(first) if "error" in line] == [[1]]
    assert ["error" in line for line in outcomes(raises)].count(True) == 1
    assert outcomes(raises)[-1]["result"] == bits((0, 2))
    assert ["no quorum" in line.get("error", "") for line in outcomes(half)] == [False, True, True]
    assert outcomes(quorum)[-1]["after"] == [0, 1]


@loses_ranks
def test_every_reduction_length_and_type_survives_a_loss() -> None:
    ops = ["sum", "mean", "min", "max"]
    exact, left, halves = played(
        {"policy": "exact", "ranks": 4, "ops": ops, "lengths": [5], "dtype": "float32", "out": True, "steps": 8}
        | {"faults": [kill(3, 18)]},
        {"policy": "survivors", "ranks": 4, "lengths": [0, 1, 3, 100_000], "steps": 8, "faults": [kill(1, 14)]},
        {"policy": "exact", "ranks": 4, "ops": ["mean"], "dtype": "float16", "faults": [kill(1, 18)]},
    )
    third = float(np.float32(7) / np.float32(3))
    assert [line["result"] for line in outcomes(exact)] == [15, 15 / 4, 1, 4, 7, third, 1, 4]
    assert [line["result"] for line in outcomes(left)][4:] == [None, *[bits((0, 2, 3))] * 3]
    assert [line["result"] for line in outcomes(halves)][:2] == [15 / 4, 15 / 4]


def test_copies_go_to_the_next_who_have_none() -> None:
    def preferred(rank: int) -> list[int]:
        return [each for each in (*range(rank + 1, 4), *range(rank)) if each != 1]  # rank 1 is dead

    assert placement({0: {0, 2}, 1: {2}, 2: {2}, 3: {3}}, preferred, 1, {1: 2}) == [(2, 3, 1), (2, 3, 2), (3, 0, 3)]
    assert placement({0: {0}, 1: set()}, preferred, 0, {}) == []


@pytest.mark.ranks(3)
def test_an_exchange_leaves_the_sum_and_the_copies_and_a_fault_strikes_at_its_message(
    comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch
) -> None:
    def wait(request: Any) -> bool:
        while not request.Test():
            pass
        return True

    names, struck = (3, 5, 9), list[tuple[str, int]]()  # as ranks are called that are left of ten
    me, before = names[comm.rank], names[comm.rank - 1]
    monkeypatch.setattr(Fault, "strike", lambda fault: struck.append((fault.when, messages.posted)))
    messages = CountingComm([Fault(5, 2, when) for when in ("before", "after", "completion")], me)
    messages.comm = comm
    context = ExchangeContext(messages, comm.rank, names, size=3)
    mine, work = Vector(np.arange(4.0) * me, "float64"), Vector(np.arange(4.0) * me, "float64")
    moves = placement({name: {name} for name in names}, {3: [5], 5: [9], 9: [3]}.__getitem__, 1, {})
    exchange = Exchange(context, collectives.find("ring", 3), "mean", work, {me: mine}, moves)
    exchange.start()
    for request in exchange.plan.steps():
        wait(request)
    arrived, well = exchange.collect_copies(wait)
    assert well and (work.flat == np.arange(4) * 17 / 3).all()
    assert [*arrived] == [before] and (arrived[before].flat == np.arange(4) * before).all()
    assert struck == ([("before", 2), ("after", 3), ("completion", struck[-1][1])] if me == 5 else [])
    assert messages.posted == 2 + 8
    exchange.close()


def told(step: int, rank: int, at: float, **more: Any) -> Line:
    line = {"step": step, "rank": rank, "at": at, "op": "sum", "well": True, "result": 7.0}
    return line | {"before": [0, 1, 2], "after": [0, 1, 2]} | more


def test_a_recovery_ends_with_the_all_reduce_in_which_the_rank_was_struck() -> None:
    """The others come to the end of the one before it only behind the strike; the frozen one wakes much later."""
    left = {"after": [0, 2], "result": 7.0}
    lines = [told(0, 1, 10.0), {"rank": 1, "struck": 10.1, "kind": "stop"}]
    lines += [told(0, 0, 10.2), told(1, 0, 12.5, **left), told(0, 2, 10.2), told(1, 2, 12.6, **left)]
    lines += [told(1, 1, 17.0, error="RankFailedError: no quorum")]
    ((kind, ms),) = Played({}, lines, "").recoveries()
    assert (kind, round(ms)) == ("stop", 2500)


def test_what_was_not_promised_is_found() -> None:
    scenario = {"policy": "exact", "ranks": 3, "steps": 1}
    closed = [{"rank": rank, "closed": True} for rank in range(3)]
    good = [told(0, rank, 1.0) for rank in range(3)]
    assert violations(scenario, good + closed) == []
    # On one rank; and for one that raises the others wait in the end.
    for bad in ({"result": 5.0}, {"well": False}, {"after": [0, 1]}, {"error": "RankFailedError: no quorum"}):
        assert violations(scenario, [*good[:2], good[2] | bad, *closed]), bad
    short = [line | {"result": 3.0} for line in good]
    assert violations(scenario, short + closed) and not violations(scenario | {"policy": "survivors"}, good + closed)
    assert violations(scenario, good + closed[:2])
    assert violations(scenario | {"steps": 2}, good + closed)


@loses_ranks
@pytest.mark.exhaustive
def test_a_rank_that_is_late_is_no_loss_and_one_that_is_frozen_is() -> None:
    patient, cold = played(
        {"policy": "exact", "ranks": 3, "faults": [kill(1, 15) | {"kind": "delay", "seconds": 6.0}]},
        {"policy": "exact", "ranks": 4, "faults": [kill(2, 18) | {"kind": "stop"}], "wake_s": 9, "pause_s": 1},
        detector_s=4,  # shorter, and while all ranks start on few cores some are silent for too long
    )
    assert not any("error" in line or line["lost"] for line in outcomes(patient))
    assert [line["result"] for line in outcomes(cold) if "error" not in line] == [15, 15, 11]


PROGRAM = """
import sys, time, numpy as np
from mpi4py import MPI
from hpcdl import HpcdlError
from hpcdl.survive import Survivors, leave
comm = MPI.COMM_WORLD
x = np.ones(10) * (1 + comm.rank)
with Survivors(policy="survivors") as survivors:
    for step in range(3):
        try:
            WHAT
            print(survivors.allreduce(x.copy())[0], flush=True)
        except (HpcdlError, ValueError) as error:
            print(f"{type(error).__name__}: {error}", flush=True)
leave(7 * (comm.size == 1))
"""


def run(what: str, options: Sequence[str] = ("--with-ft", "ulfm"), ranks: int = 3, **env: str) -> Any:
    return run_ranks(ranks, "-c", PROGRAM.replace("WHAT", what), options=options, timeout_s=HANG_S, env=env)


@loses_ranks
def test_what_one_rank_cannot_serve_or_calls_otherwise_all_refuse() -> None:
    done = run("survivors.allreduce(x[:10 - comm.rank], 'average' if comm.rank == step == 0 else 'sum')")
    assert done.stdout.count("ValueError: rank 0: op must be one of sum") == 3, done
    assert done.stdout.count("MismatchError: the ranks do not call the same all-reduce:") == 6, done
    assert "rank 2: all-reduce 3, sum of float64 8 by binary_blocks" in done.stdout


@loses_ranks
@pytest.mark.exhaustive
def test_a_rank_that_ends_its_program_is_lost_to_the_others_and_ends_alone() -> None:
    ends = ("raise KeyError('fed up')", "sys.exit()", "sys.exit(3)")
    for end, done in side_by_side(lambda end: run(f"if comm.rank == 1: {end}"), ends).items():
        assert done.stdout.splitlines() == ["4.0"] * 6, end
        assert done.stderr.count("KeyError: 'fed up'") == ("fed up" in end)


ENDING = """
import os, sys, numpy as np
from hpcdl.survive import Survivors
with Survivors(policy="survivors") as survivors:
    for step in range(3):
        survivors.allreduce(np.ones(3))
        {inside}
print("finished")
{after}
"""
ENDINGS = {
    "all raise": ("1 / 0", "", 1, 0),
    "one raises": ("if survivors.rank == 1: 1 / 0", "", 0, 2),
    "one after the other": ("if survivors.rank == 2 - step: 1 / 0", "", 1, 0),
    "no quorum is left": ("if survivors.rank < 2: 1 / 0", "", 1, 0),
    "all exit": ("sys.exit(3)", "", 3, 0),
    "exit after a kill": ("if survivors.rank == 1: os.kill(os.getpid(), 9)", "raise SystemExit(5)", 5, 2),
    "success after a kill": ("if survivors.rank == 1: os.kill(os.getpid(), 9)", "sys.exit()", 0, 2),
}


@loses_ranks
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.exhaustive(but=["all raise", "exit after a kill"])
def test_a_job_has_the_status_of_its_last_ranks(ending: str) -> None:
    inside, after, status, finishers = ENDINGS[ending]
    program = ENDING.format(inside=inside, after=after)
    done = run_ranks(3, "-c", program, options=("--with-ft", "ulfm"), timeout_s=HANG_S)
    assert (done.returncode, done.stdout.count("finished")) == (status, finishers), done


@loses_ranks
def test_a_rank_that_raises_ends_as_soon_as_another_waits_for_it() -> None:
    patient = "from hpcdl.survive import ending; ending.LAST_WAIT_S = 1e6"
    program = patient + ENDING.format(inside="if survivors.rank == 1: 1 / 0", after="")
    done = run_ranks(3, "-c", program, options=("--with-ft", "ulfm"), timeout_s=HANG_S)
    assert (done.returncode, done.stdout.count("finished")) == (0, 2), done


@loses_ranks
@pytest.mark.exhaustive
def test_a_job_that_all_ranks_abandon_fails_also_if_mpi_cannot_be_marked_as_finalised() -> None:
    unknown = "from hpcdl.survive import ending; ending.STATE_VARIABLE = 'unknown'"
    program = unknown + ENDING.format(inside="sys.exit(3)", after="")
    done = run_ranks(3, "-c", program, options=("--with-ft", "ulfm"), timeout_s=HANG_S)
    assert done.returncode == 1 and "leave(status)" in done.stderr and "Exception ignored" not in done.stderr, done


@loses_ranks
def test_the_status_that_a_rank_leaves_with_is_the_jobs_which_can_see_that_its_ranks_have_begun(tmp_path: Path) -> None:
    assert run("pass", ranks=1, HPCDL_BEGUN=str(tmp_path / "begun")).returncode == 7
    assert (tmp_path / "begun").exists()


@loses_ranks
@pytest.mark.exhaustive
def test_a_rank_that_computes_for_longer_than_the_detector_waits_is_no_loss() -> None:
    done = run("if comm.rank == 1 == step: time.sleep(4)", ulfm(detector_s=3))
    assert done.stdout.splitlines() == ["6.0"] * 9, done


ALL_FAIL = """
import os, sys, time, types
from hpcdl.cli.main import die
from hpcdl.diagnostics import job_abort
from mpi4py import MPI

def wait_for_turn(seconds):  # which never comes, however slow rank 0 is
    if seconds >= 1:
        open(f"waits-{MPI.COMM_WORLD.rank}", "w").close()
        time.sleep(1e6)

job_abort.time = types.SimpleNamespace(monotonic=time.monotonic, sleep=wait_for_turn)
while MPI.COMM_WORLD.rank == 0 and len(os.listdir()) < 2:
    time.sleep(0.01)
"""


@loses_ranks
@pytest.mark.parametrize("failure", ["1 / 0", "die(ValueError())"], ids=["program", "command"])
def test_only_one_rank_aborts_when_all_fail_outside_a_group(failure: str, tmp_path: Path) -> None:
    done = run_ranks(3, "-c", ALL_FAIL + failure, options=ulfm(), cwd=tmp_path, timeout_s=HANG_S)
    assert done.returncode == 1, done.stderr
    assert sorted(path.name for path in tmp_path.iterdir()) == ["waits-1", "waits-2"]


INTERRUPTED_IN_ITS_WAIT = """
import time, types
from hpcdl.diagnostics import job_abort
from mpi4py import MPI

def sleep(seconds):
    if seconds >= 1:
        raise KeyboardInterrupt

job_abort.time = types.SimpleNamespace(monotonic=time.monotonic, sleep=sleep)
if MPI.COMM_WORLD.rank == 1:
    1 / 0
MPI.COMM_WORLD.Barrier()
"""


OWN_HOOK = """
import os, sys, traceback
from hpcdl.utils import redaction
from hpcdl.survive import ending

def print_and_end(*error):
    traceback.print_exception(*error)
    os._exit(3)

sys.excepthook = print_and_end
redaction.remember({"password": "made up".upper()})
ending.group_opened("a group")
raise KeyError("the cause: " + "made up".upper())
"""


def test_an_excepthook_that_ends_the_rank_itself_shows_the_error_without_secrets() -> None:
    done = run_ranks(1, "-c", OWN_HOOK, timeout_s=HANG_S)
    assert done.returncode and "KeyError: 'the cause: ***'" in done.stderr, done.stderr


@loses_ranks
def test_a_signal_does_not_cancel_an_abort_that_waits_for_its_turn() -> None:
    done = run_ranks(2, "-c", INTERRUPTED_IN_ITS_WAIT, options=ulfm(), timeout_s=HANG_S)
    assert done.returncode == 1 and "sys.excepthook" not in done.stderr, done.stderr


@loses_ranks
@pytest.mark.exhaustive
def test_where_ranks_could_not_rely_on_the_detector_they_do_not_begin() -> None:
    begins = "from hpcdl.survive import Survivors\nwith Survivors() as survivors: print(survivors.size)"
    # The variable alone, behind MPI's start: the thread itself would crash some starts of this test.
    late = f"import os\nfrom mpi4py import MPI\nos.environ['OMPI_MCA_mpi_ft_detector_thread'] = 'true'\n{begins}"
    assert (
        "start mpiexec without mpi_ft_detector_thread"
        in run_ranks(3, "-c", late, options=ulfm(3), timeout_s=HANG_S).stderr
    )
    threaded = [*ulfm(3), "--mca", "mpi_ft_detector_thread", "true"]  # which is turned off in time
    assert run_ranks(3, "-c", begins, options=threaded, timeout_s=HANG_S).stdout.split() == ["3"] * 3
    assert (
        "leave mpi4py.rc.thread_level at its default" in run("pass", ulfm(detector_s=3), MPI4PY_RC_THREADS="0").stderr
    )
