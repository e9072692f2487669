"""python -m hpcdl.run: PyTorch programs that know nothing of MPI, on its ranks."""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

import pytest
from limits import HANG_S

from hpcdl.jobs.reporter import has_signal
from hpcdl.testing import Job, run_ranks
from hpcdl.testing.launch import environment

pytest.importorskip("torch", reason="torch is not installed")

RUN = ("-m", "hpcdl.run")
EXAMPLE = str(Path(__file__).parents[2] / "examples" / "unchanged_ddp.py")


def write(folder: Path, text: str) -> str:
    """A script."""
    file = folder / "script.py"
    file.write_text(text)
    return str(file)


SHOW = """
import json, os, sys
names = ("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT")
sys.stdout.write(json.dumps([[os.environ.get(name) for name in names], sys.argv, __name__, sys.path[0]]) + "\\n")
"""


def test_the_program_finds_what_torch_looks_for(tmp_path: Path) -> None:
    script = write(tmp_path, SHOW)
    run = run_ranks(
        3,
        *RUN,
        script,
        "--epochs",
        "3",
        env={"HPCDL_NODES": "2+1", "MASTER_ADDR": "", "MASTER_PORT": ""},
        timeout_s=HANG_S,
    )
    assert run.returncode == 0, run.stderr
    told = sorted(json.loads(line) for line in run.stdout.splitlines())
    assert [each[0][:4] for each in told] == [["0", "3", "0", "2"], ["1", "3", "1", "2"], ["2", "3", "0", "1"]]
    assert len({tuple(each[0][4:]) for each in told}) == 1 and int(told[0][0][5]) > 0
    assert all(each[1:] == [[script, "--epochs", "3"], "__main__", str(tmp_path)] for each in told)


@pytest.mark.thorough
def test_options_may_describe_the_real_node_while_others_are_simulated(tmp_path: Path) -> None:
    script, env = write(tmp_path, SHOW), {"HPCDL_NODES": "1+1"}
    command = [sys.executable, *RUN, "--standalone", "--nproc-per-node", "2", script]
    run = subprocess.run(command, env=os.environ | env, capture_output=True, text=True, timeout=HANG_S)
    assert run.returncode == 0, run.stderr
    found = sorted(json.loads(line)[0][:4] for line in run.stdout.splitlines())
    assert found == [["0", "2", "0", "1"], ["1", "2", "0", "1"]]
    refused = run_ranks(2, *RUN, "--nproc-per-node", "3", script, env=env, timeout_s=HANG_S)
    assert refused.returncode != 0 and "HPCDL_NODES=1+1" in refused.stderr


@pytest.mark.thorough
def test_a_module_is_run_by_its_name_and_what_the_user_has_set_for_the_master_stays(tmp_path: Path) -> None:
    write(tmp_path, SHOW)
    env = {"PYTHONPATH": str(tmp_path), "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29555"}
    run = run_ranks(2, *RUN, "-m", "script", "--lr", "1", env={**env, "RANK": "7", "WORLD_SIZE": "9"}, timeout_s=HANG_S)
    assert run.returncode == 0, run.stderr
    told = sorted(json.loads(line) for line in run.stdout.splitlines())
    assert [each[0] for each in told] == [[str(rank), "2", str(rank), "2", "127.0.0.1", "29555"] for rank in (0, 1)]
    assert [each[1][1:] for each in told] == [["--lr", "1"]] * 2
    assert "RANK=7 and WORLD_SIZE=9 contradict MPI" in run.stderr


@pytest.mark.thorough
def test_without_a_program_it_says_what_is_missing(tmp_path: Path) -> None:
    run = run_ranks(2, *RUN, timeout_s=HANG_S)
    assert run.returncode == 2 and run.stderr.count("python -m hpcdl.run SCRIPT") == 1
    run = run_ranks(2, *RUN, str(tmp_path / "nothere.py"), timeout_s=HANG_S)
    assert run.returncode != 0
    assert f"has no file {tmp_path / 'nothere.py'}\n" in run.stderr and "Traceback" not in run.stderr


def losses(*arguments: str) -> list[str]:
    """What the example of PyTorch's own usage prints of each epoch, to four digits."""
    run = run_ranks(2, *RUN, *arguments, timeout_s=HANG_S)
    assert run.returncode == 0, run.stderr
    return re.findall(r"^epoch \d: loss (\S+) over 2 ranks$", run.stdout, re.MULTILINE)


@pytest.mark.thorough
def test_pytorchs_own_usage_learns_also_where_the_group_is_made_again(tmp_path: Path) -> None:
    twice = f"""
import runpy
from mpi4py import MPI
for _ in range(2):
    runpy.run_path({EXAMPLE!r}, run_name="__main__")
    MPI.COMM_WORLD.Barrier()  # else one rank may still find the old store there, and not the next one
"""
    found = losses(write(tmp_path, twice))
    assert found[:3] == found[3:] and len(found) == 6 and float(found[2]) < float(found[0])


@pytest.mark.exhaustive
def test_it_learns_the_same_over_gloo() -> None:
    # In a start of its own: where a process goes on behind gloo's group, torch 2.13 may wait for ever. DDP's reducer
    # frees the group while it holds Python's lock, which a thread of that group wants.
    assert losses(EXAMPLE) == losses("--backend", "gloo", EXAMPLE)


# ---- the end -------------------------------------------------------------------------------------------------------

START = f"""
import os, sys, time
import torch
import torch.distributed as dist
from datetime import timedelta
dist.init_process_group("hpcdl", timeout=timedelta(seconds={HANG_S}))
assert dist.group.WORLD.timeout_s == {HANG_S}
rank = dist.get_rank()
dist.barrier()
"""

# Without hpcdl.run torch puts an excepthook around ours, and would show what it has collected only behind the end.
ALONE = """
import os, socket
from mpi4py import MPI
world = MPI.COMM_WORLD
held = socket.socket()  # bound but not listening: the store can take its port, and no outgoing connection can
held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
held.bind(("127.0.0.1", 0))
port = str(world.bcast(held.getsockname()[1]))
os.environ.update(RANK=str(world.rank), WORLD_SIZE=str(world.size), MASTER_ADDR="127.0.0.1", MASTER_PORT=port)
import hpcdl.torch
"""


@pytest.mark.exhaustive
def test_a_rank_that_exits_with_a_text_ends_the_job_with_it(tmp_path: Path) -> None:
    script = "from mpi4py.MPI import COMM_WORLD as world\nworld.rank and exit('no data')\nworld.Barrier()\n"
    run = run_ranks(2, *RUN, write(tmp_path, script), timeout_s=HANG_S)
    assert run.returncode == 1 and "no data" in run.stderr


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("begin", "rest", "says"),
    [
        (
            "",
            "if rank == 2:\n    time.sleep(60)",
            r"(?s)timed out after 2 s.*rank 2 \(\S+\) has not entered it.* at script.py:\d",
        ),
        (ALONE, "if rank == 1:\n    raise ValueError('had enough')", "ValueError: had enough"),
    ],
    ids=["does not come", "raises without hpcdl.run"],
)
@pytest.mark.exhaustive(only="does not come")
def test_a_rank_that_others_wait_for_in_vain_ends_the_job(tmp_path: Path, begin: str, rest: str, says: str) -> None:
    shorter = "dist.group.WORLD.set_timeout(timedelta(seconds=2))\n"  # only now: the start may take longer
    script = write(tmp_path, f"{begin}{START}{shorter}{rest}\ndist.all_reduce(torch.ones(1))\n")
    run = run_ranks(3, *([] if begin else RUN), script, timeout_s=HANG_S)
    assert run.returncode != 0 and re.search(says, run.stderr), run.stderr


@pytest.mark.exhaustive
@pytest.mark.skipif(sys.platform != "linux", reason="finds the ranks in /proc")
def test_a_second_ctrl_c_ends_the_job_while_a_rank_waits_for_a_stuck_one(tmp_path: Path) -> None:
    there = tmp_path / "there"
    rest = f"open({str(there)!r} + str(rank), 'w').write(str(os.getpid()))\nif rank == 0:\n    time.sleep(1e6)\n"
    script = write(tmp_path, f"{START}{rest}dist.all_reduce(torch.ones(1))\n")
    with open(tmp_path / "output", "wb") as output, Job(2, *RUN, script, stdout=output, stderr=output) as job:
        until = time.monotonic() + HANG_S
        while not all((file := Path(f"{there}{rank}")).exists() and file.read_text() for rank in (0, 1)):
            assert time.monotonic() < until and job.process.poll() is None, (tmp_path / "output").read_text()
            time.sleep(0.05)
        time.sleep(0.5)
        # One that waits in a collective, where a call of MPI would not let it notice.
        with suppress(ProcessLookupError):
            while job.process.poll() is None:  # two that arrive before the rank runs again count as one
                assert time.monotonic() < until
                os.kill(int(Path(f"{there}1").read_text()), signal.SIGINT)
                with suppress(subprocess.TimeoutExpired):
                    job.process.wait(3)
        assert job.process.wait(HANG_S) != 0
    assert "KeyboardInterrupt" in (tmp_path / "output").read_text()


@pytest.mark.thorough
@pytest.mark.real_start
@pytest.mark.skipif(sys.platform != "linux", reason="finds the rank's threads in /proc")
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1], ids=["TERM", "USR1"])
def test_an_executable_gets_sruns_signal_whichever_thread_of_the_rank_takes_it(number: int) -> None:
    program = "trap 'exit 75' TERM USR1; echo ready; while kill -0 $PPID; do sleep 0.1; done"
    command = [sys.executable, *RUN, "--no-python", "sh", "-c", program]
    env = os.environ | {"SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "1", "SLURM_PROCID": "0"}
    with subprocess.Popen(command, env=env, stdout=subprocess.PIPE) as rank:
        try:
            assert rank.stdout.readline() == b"ready\n"
            # Its handler is installed last. MPICH has caught SIGUSR1 since before the child started.
            while not has_signal(rank.pid, "SigCgt", signal.SIGTERM):
                time.sleep(0.05)
            threads = {*map(int, os.listdir(f"/proc/{rank.pid}/task"))} - {rank.pid}
            # Linux offers a signal first to the thread that kill names.
            os.kill(max(each for each in threads if not has_signal(each, "SigBlk", number)), number)
            assert rank.wait(HANG_S) == 75
        finally:
            rank.kill()


LISTS_CALLS = """
import builtins
from hpcdl.comm import waits
from hpcdl.launch import main
builtins.calls, waiting = [], waits.waiting
waits.waiting = lambda comm, call, **options: calls.append(call) or waiting(comm, call, **options)
main(["-c", "print(calls[-1])"])
"""


@pytest.mark.thorough
def test_the_ranks_last_call_before_the_program_is_a_barrier() -> None:
    """Over libfabric, about one Iallreduce in a thousand returns with its data unsent, and its peer then hangs."""
    run = run_ranks(2, "-c", LISTS_CALLS, timeout_s=HANG_S)
    assert (run.returncode, run.stdout.split()) == (0, ["Barrier"] * 2), run.stderr


@pytest.mark.thorough
def test_a_jobs_warning_that_comes_while_the_program_starts_is_not_lost(tmp_path: Path) -> None:
    early = "import signal, sys, hpcdl\nsignal.raise_signal(signal.SIGUSR1)\n"
    script = write(tmp_path, early + "with hpcdl.preemption() as stop:\n    sys.exit(75 * stop())\n")
    run = run_ranks(2, *RUN, script, env={"HPCDL_REPORT": f"{tmp_path}/"}, timeout_s=HANG_S)
    assert run.returncode == 0 and (tmp_path / "stopped").exists(), run.stderr


@pytest.mark.thorough
@pytest.mark.real_start
def test_pytest_does_not_warn_that_hpcdl_is_imported_already(tmp_path):
    """pytest asks that of each package with a plugin, unless it is an editable install."""
    (tmp_path / "conftest.py").write_text("import pytest\npytest.register_assert_rewrite('hpcdl')\n")
    (tmp_path / "pytest.ini").write_text("[pytest]\nfilterwarnings = error\n")
    (tmp_path / "test_it.py").write_text("def test_it(): pass\n")
    command = [sys.executable, "-m", "hpcdl.run", "-m", "pytest"]
    run = subprocess.run(command, cwd=tmp_path, env=environment({}), capture_output=True, text=True, timeout=HANG_S)
    assert run.returncode == 0 and "1 passed" in run.stdout, run.stdout + run.stderr
