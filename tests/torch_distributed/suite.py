"""torch's own distributed tests on the backend hpcdl: python tests/torch_distributed/suite.py --ranks 4 8

Every test that passes on gloo must pass here, but for those in LEFT_OUT: so what does not pass here is run over gloo,
too. Tests that go by the backend's name, and skip or do nothing for one that they do not know, are then run once more
and told that this is gloo. Of several numbers of ranks the next has only what was skipped for want of ranks. A test
that hangs ends its start; the next start goes on behind it. With --harness, torch's harness starts the processes of
each test in place of mpiexec.

Then the tests of DistributedDataParallel run with hpcdl's wrapper. Each passes or has a reason in wrapper_tests.py.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

from wrapper_tests import DIFFERENT, NOT_RUN

from hpcdl.testing import Job

RANK = Path(__file__).with_name("rank.py")
START_LIMIT_S = 1500
WANTS_MORE_RANKS = "Skipped due to small world size."
GLOOS_OWN = "torch.distributed.monitored_barrier takes no group but gloo's: here it is hpcdl.torch.monitored_barrier"
LEFT_OUT: dict[str, str] = {
    "test_monitored_barrier_failure_order": GLOOS_OWN,
    "test_monitored_barrier_gloo": GLOOS_OWN,
    "test_monitored_barrier_gloo_rank_0_timeout": GLOOS_OWN,
    "test_monitored_barrier_gloo_subgroup": GLOOS_OWN,
    "test_monitored_barrier_wait_all_ranks": GLOOS_OWN,
}
"""Tests that pass on gloo and not here, each with the reason."""

type Found = dict[str, tuple[str, str]]


def variables(tests: str, named: str) -> dict[str, str]:
    """What both ways to start are told."""
    return {"TESTS": tests, "NAMED": named, "OMP_NUM_THREADS": "1", "HPCDL_TUNING": "0", "PYTHONWARNINGS": "ignore"}


def by_harness(backend: str, ranks: int, tests: str, named: str = "") -> Found:
    """What becomes of every test when torch's harness starts it."""
    with tempfile.TemporaryDirectory(prefix="torch-distributed-") as name:
        command = [sys.executable, str(RANK.with_name("harness.py")), backend, name, str(ranks)]
        done = subprocess.run(command, env=os.environ | variables(tests, named or backend), capture_output=True)
        if done.returncode:
            raise RuntimeError(done.stderr.decode(errors="replace")[-6000:])
        events = map(json.loads, Path(name, "results").read_text().splitlines())
        return {event["ended"]: (event["outcome"], event["why"]) for event in events}


def by_mpiexec(backend: str, ranks: int, tests: str, named: str = "", **more: str) -> Found:
    """What becomes of every test: pass, skip, fail or hang, and why."""
    found: Found = {}
    with tempfile.TemporaryDirectory(prefix="torch-distributed-") as name:
        folder = Path(name)
        file = folder / "results"
        file.touch()
        first = 0
        while True:
            env = variables(tests, named or backend) | more
            output = folder / "output"
            words = str(RANK), backend, name, str(first)
            with open(output, "wb") as out, Job(ranks, *words, env=env, stdout=out, stderr=out) as job:
                try:
                    status = job.process.wait(START_LIMIT_S)
                except subprocess.TimeoutExpired:
                    status = -1
            began = None
            for line in file.read_text().splitlines():
                event = json.loads(line)
                if "began" in event:
                    began = event
                else:
                    found[event["ended"]], began = (event["outcome"], event["why"]), None
            if began is None and status == 0:
                return found
            text = output.read_text(errors="replace")[-6000:]
            if began is None or began["number"] < first:
                raise RuntimeError(f"the ranks ended with status {status} before a test began:\n{text}")
            found[began["began"]] = ("hang", f"status {status}\n{text}")
            first = began["number"] + 1


def failures(results: Callable[..., Found], ranks: int, tests: str) -> tuple[Found, list[str]]:
    """What does not pass here and does over gloo, and what wants more ranks."""
    began = time.monotonic()
    ours = results("hpcdl", ranks, tests)
    want_more = [name for name, (_, why) in ours.items() if why == WANTS_MORE_RANKS]
    strange = [
        name
        for name, (outcome, why) in ours.items()
        if outcome != "pass" and name not in {*want_more, *LEFT_OUT} and not (outcome == "skip" and "CUDA" in why)
    ]
    gloo = results("gloo", ranks, " ".join(strange)) if strange else {}
    wanted = [name for name in strange if gloo[name][0] == "pass"]
    again = results("hpcdl", ranks, " ".join(wanted), named="gloo") if wanted else {}
    failed = {name: ours[name] if found[0] == "skip" else found for name, found in again.items() if found[0] != "pass"}
    outcomes = [outcome for outcome, _ in ours.values()]
    counts = ", ".join(f"{outcomes.count(each)} {each}" for each in ("pass", "fail", "hang", "skip"))
    print(f"{ranks} ranks, {time.monotonic() - began:.0f} s: {counts}")
    print(
        f"  of {len(strange)} others {len(wanted)} pass over gloo, {len(wanted) - len(failed)} of them here by its name"
    )
    for name in {*LEFT_OUT} & {*ours} - {*want_more}:
        print(f"  left out: {name}: {LEFT_OUT[name]}" + ("; it passes" if ours[name][0] == "pass" else ""))
    for name, (outcome, why) in failed.items():
        print(f"  {outcome.upper()}: {name}\n{why}")
    return failed, want_more


def wrapper_failures(tests: str) -> int:
    """Run the tests of DistributedDataParallel with hpcdl's wrapper. Return how many fail without a reason."""
    found = by_mpiexec("gloo", 2, tests, WRAPPER="1")
    others = {name: each for name, each in found.items() if each[0] != "pass"}
    print(f"hpcdl's wrapper: {len(found) - len(others)} pass, {len(others)} do not, {len(NOT_RUN)} are not run")
    for name, reason in ({name: DIFFERENT[name] for name in found if name in DIFFERENT} | NOT_RUN).items():
        print(f"  {name}: {reason}" + ("; it passes" if name in found and name not in others else ""))
    failed = {name: each for name, each in others.items() if name not in DIFFERENT}
    for name, (outcome, why) in failed.items():
        print(f"  {outcome.upper()}: {name}\n{why}")
    return len(failed)


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--ranks", type=int, nargs="+", default=[4, 8])
    parser.add_argument("--tests", default="", help="names, instead of all")
    parser.add_argument("--harness", action="store_true", help="start without an MPI launcher: slower")
    parser.add_argument("--wrapper", action="store_true", help="only the tests of hpcdl's wrapper")
    options = parser.parse_args()
    if options.wrapper:
        return int(wrapper_failures(options.tests) > 0)
    tests, failed = options.tests, 0
    for ranks in options.ranks:
        found, want_more = failures(by_harness if options.harness else by_mpiexec, ranks, tests)
        failed += len(found)
        if not (tests := " ".join(want_more)):
            break
    if not options.tests:
        failed += wrapper_failures("")
    return int(failed > 0)


if __name__ == "__main__":
    sys.exit(main())
