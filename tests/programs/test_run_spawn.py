"""Programs that start their own workers do under hpcdl run what they do under python, once."""

from pathlib import Path

import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks

torch = pytest.importorskip("torch", reason="torch is not installed")
pytestmark = pytest.mark.thorough

HERE = Path(__file__).parent
BEGIN = """
import os, sys, tempfile, time
import torch, torch.distributed as dist, torch.multiprocessing as mp
torch.manual_seed(0)

def draw(index):
    os.write(1, f"drawn:{LEVEL}:{torch.randint(1000, ())}\\n".encode())

def work(rank, url, first=0, size=2):
    dist.init_process_group("gloo", init_method=url, rank=first + rank, world_size=size)
    total = torch.ones(1)
    dist.all_reduce(total)
    os.write(1, f"{first + rank}:{total.item():.0f}:{dist.group.WORLD.name()}\\n".encode())
    dist.barrier()

def helper(index, owner):
    os.write(1, f"helper:{owner}:{index}\\n".encode())
"""


def run(folder, main, ranks=2, status=0, **env):
    body = "".join(f"    {line}\n" for line in main.strip().splitlines())
    (folder / "script.py").write_text(f"{BEGIN}\nif __name__ == '__main__':\n{body}")
    done = run_ranks(ranks, "-m", "hpcdl.run", "script.py", cwd=folder, env=env, timeout_s=HANG_S)
    assert done.returncode == status, done.stderr
    return sorted(done.stdout.split()), done.stderr


@pytest.mark.real_start
@pytest.mark.exhaustive
def test_spawn_means_what_it_means_under_python(tmp_path):
    """spawning.txt is the output of `python spawning.py`, which takes a minute to start all its interpreters."""
    done = run_ranks(2, "-m", "hpcdl.run", str(HERE / "spawning.py"), cwd=tmp_path, timeout_s=HANG_S)
    assert (done.returncode, done.stdout) == (0, (HERE / "spawning.txt").read_text()), done.stderr
    *names, refusal, last = (tmp_path / "notes").read_text().splitlines()
    assert [*names, last] == ["hpcdl"] * 4 + ["gloo", "hpcdl"]
    assert "cannot send args[1] (TextIOWrapper)" in refusal and "leaked" not in done.stderr


def test_each_node_has_one_parent_and_an_uncaught_failure_ends_the_job(tmp_path):
    main = """
node, count = int(os.environ["GROUP_RANK"]), int(os.environ["LOCAL_WORLD_SIZE"])
for _ in range(2):
    mp.spawn(work, ("env://", 2 * node, 3), count)
os.write(1, f"parent:{node}\\n".encode())
os.mkdir(f"written{node}")
while not os.path.exists(f"written{1 - node}"):
    time.sleep(0.01)
time.sleep(1)  # for the launcher to forward it
mp.spawn(divmod, (node,), count)
"""
    words, errors = run(tmp_path, main, ranks=3, status=1, HPCDL_NODES="2+1")
    assert words == [*(f"{rank}:3:hpcdl" for rank in (0, 0, 1, 1, 2, 2)), "parent:0", "parent:1"]
    assert "ProcessRaisedException" in errors and "ZeroDivisionError" in errors


@pytest.mark.exhaustive
def test_all_ranks_go_on_if_the_program_communicates_after_spawn(tmp_path):
    main = """
from mpi4py import MPI
mp.spawn(helper, ("a",), 2)
mp.spawn(work, ("env://",), 2)
print(f"mpi:{MPI.COMM_WORLD.allreduce(1)}")
total = torch.ones(1)
dist.all_reduce(total)  # in the workers' group
print(f"torch:{total.item():.0f}")
mp.start_processes(helper, (dist.get_rank(),), 2, start_method="fork")  # now each rank's own
sys.exit(4)
"""
    helpers = [f"helper:{owner}:{index}" for owner in "01a" for index in (0, 1)]
    assert run(tmp_path, main, status=4)[0] == ["0:2:hpcdl", "1:2:hpcdl", *helpers, *["mpi:2"] * 2, *["torch:2"] * 2]


def test_the_parent_outlives_its_copies_after_finalize(tmp_path):
    main = """
from mpi4py import MPI
copy = MPI.COMM_WORLD.allgather(os.getpid())[1]
mp.spawn(work, ("env://",), 2)
MPI.Finalize()
while os.path.exists(f"/proc/{copy}"):
    time.sleep(0.01)
time.sleep(0.5)  # in which MPICH's launcher would take the copy's exit for a crash
print("saved")
"""
    assert run(tmp_path, main)[0] == ["0:2:hpcdl", "1:2:hpcdl", "saved"]


def test_a_call_that_one_rank_makes_alone_starts_its_own_helpers(tmp_path):
    main = """
rank = int(os.environ["RANK"])
if rank == 0:
    mp.start_processes(helper, (0,), 2, start_method="fork")
dist.init_process_group("gloo")
dist.barrier()
dist.destroy_process_group()
if rank == 1:
    mp.start_processes(helper, (1,), 2, start_method="fork")
"""
    assert run(tmp_path, main)[0] == [f"helper:{owner}:{index}" for owner in (0, 1) for index in (0, 1)]


@pytest.mark.parametrize("method", ["fork", "spawn"])
@pytest.mark.real_start(only="spawn")
@pytest.mark.exhaustive(only="spawn")
def test_workers_started_as_processes_train_once(tmp_path, method):
    main = f"""
workers = [mp.get_context({method!r}).Process(target=work, args=(rank, "env://")) for rank in range(2)]
for worker in workers:
    worker.start()
if {method!r} == "fork":  # as if the first signals to this rank had been lost
    import signal
    from hpcdl.launch.children import SUPERFLUOUS
    handler = signal.signal(SUPERFLUOUS, signal.SIG_IGN)
    time.sleep(0.7)
    signal.signal(SUPERFLUOUS, handler)
for worker in workers:
    worker.join()
print("after")
"""
    words, errors = run(tmp_path, main)
    assert words == ["0:2:gloo", "1:2:gloo", "after"] and "only the first rank of each node continues" in errors


@pytest.mark.real_start
@pytest.mark.exhaustive
def test_workers_get_the_top_level_seed_and_the_parents_globals_and_may_stop_in_time(tmp_path):
    main = """
for LEVEL in (1, 2):
    mp.spawn(draw, nprocs=2)
def stop(rank):  # defined after the other rank has begun to wait
    time.sleep(1.5 * (rank == 0))
    os.write(1, b"saved\\n")
    sys.exit(75)
mp.spawn(stop, nprocs=2)
"""
    words = run(tmp_path, main, HPCDL_REPORT=f"{tmp_path}/")[0]
    first = torch.randint(1000, (), generator=torch.Generator().manual_seed(0))
    assert words == [*(f"drawn:{level}:{first}" for level in (1, 1, 2, 2)), "saved", "saved"]
    assert (tmp_path / "stopped").exists()
