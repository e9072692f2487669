"""Programs that start their own workers do under hpcdl run what they do under python, once."""

from pathlib import Path

import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks

torch = pytest.importorskip("torch", reason="torch is not installed")
pytestmark = pytest.mark.thorough

HERE = Path(__file__).parent
BEGIN = """
import atexit, os, signal, sys, time
import torch, torch.distributed as dist, torch.multiprocessing as mp

total = torch.zeros(1)

def count_up(index):
    dist.init_process_group("mpi")
    dist.all_reduce(total.add_(1))
    os.write(1, f"{dist.get_rank()}:{total.item():.0f}:{dist.group.WORLD.name()}\\n".encode())
    dist.barrier()

def use_mpi(index):
    import hpcdl
    hpcdl.barrier()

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
    assert "cannot pickle" in refusal and "leaked" not in done.stderr


def test_each_call_has_new_workers_over_hpcdl_and_one_rank_goes_on(tmp_path):
    main = """
atexit.register(print, "atexit")
for _ in range(2):
    mp.spawn(count_up, nprocs=2)
print("after")
"""
    words, errors = run(tmp_path, main)
    assert words == ["0:2:hpcdl", "0:2:hpcdl", "1:2:hpcdl", "1:2:hpcdl", "after", "atexit"]
    assert errors.count("run over hpcdl") == 2


@pytest.mark.exhaustive
def test_one_rank_runs_the_code_before_spawn_once(tmp_path):
    main = """
os.mkdir("once")
mp.spawn(work, ("env://",), 2)
"""
    assert run(tmp_path, main, ranks=1)[0] == ["0:2:hpcdl", "1:2:hpcdl"]


@pytest.mark.exhaustive
def test_each_node_has_one_parent_and_an_uncaught_failure_ends_the_job(tmp_path):
    main = """
node, count = int(os.environ["GROUP_RANK"]), int(os.environ["LOCAL_WORLD_SIZE"])
mp.spawn(work, ("env://", 2 * node, 3), count)
os.write(1, f"parent:{node}\\n".encode())
os.mkdir(f"written{node}")
while not os.path.exists(f"written{1 - node}"):
    time.sleep(0.01)
mp.spawn(divmod, (node,), count)
"""
    words, errors = run(tmp_path, main, ranks=3, status=1, HPCDL_NODES="2+1")
    assert words == [*(f"{rank}:3:hpcdl" for rank in range(3)), "parent:0", "parent:1"]
    assert "ProcessRaisedException" in errors and "ZeroDivisionError" in errors


def test_forks_stay_with_gloo_and_communication_after_spawn_is_refused(tmp_path):
    main = """
import hpcdl, numpy
from mpi4py import MPI
world = MPI.COMM_WORLD
hpcdl.allreduce(numpy.ones(3))
window, ring = MPI.Win.Allocate(8, comm=world), world.Create_cart([2])
file = MPI.File.Open(world, "shared", MPI.MODE_CREATE | MPI.MODE_RDWR)
mp.start_processes(work, ("env://",), 2, start_method="fork")
assert world.rank == 0 and MPI.COMM_SELF.allreduce(1) == 1
calls = [world.Barrier, world.Ibarrier, world.Dup, world.recv, lambda: world.allreduce(1)]
calls += [lambda: hpcdl.allreduce(numpy.ones(3)), lambda: dist.init_process_group("gloo")]
calls += [window.Fence, window.Free, lambda: MPI.Win.Allocate_shared(8, comm=world), lambda: ring.neighbor_allgather(1)]
calls += [file.Close, lambda: file.Write_at_all(0, b"x"), lambda: MPI.File.Open(world, "shared")]
file.Write_at(0, b"x")
MPI.File.Open(MPI.COMM_SELF, "shared").Close()
MPI.Win.Allocate(8).Free()
for call in calls:
    try:
        call()
    except hpcdl.HpcdlError as error:
        print("refused" * ("Start one rank on each node" in str(error)))
sys.exit(4)
"""
    words, errors = run(tmp_path, main, status=4, UCX_LOG_LEVEL="error")  # it would warn of the open window
    assert words == ["0:2:gloo", "1:2:gloo", *["refused"] * 14]
    assert errors.count("hpcdl:") == errors.count("stays with gloo") == 1


@pytest.mark.exhaustive
def test_a_worker_that_calls_mpi_without_a_process_group_is_refused(tmp_path):
    errors = run(tmp_path, "mp.spawn(use_mpi, nprocs=1)", status=1)[1]
    assert "Call init_process_group before hpcdl" in errors


def test_the_parent_outlives_the_surplus_ranks_after_finalize(tmp_path):
    main = """
from mpi4py import MPI
surplus = MPI.COMM_WORLD.allgather(os.getpid())[1]
mp.start_processes(helper, (0,), 1, start_method="fork")
MPI.Finalize()
while os.path.exists(f"/proc/{surplus}"):
    time.sleep(0.01)
time.sleep(0.5)  # in which MPICH's launcher would take that exit for a crash
print("saved")
"""
    assert run(tmp_path, main)[0] == ["helper:0:0", "saved"]


HELPERS = "mp.start_processes(helper, (os.environ['RANK'],), 1, start_method='fork')"


@pytest.mark.exhaustive
@pytest.mark.parametrize(
    ("main", "owners"),
    [
        (f"if os.environ['RANK'] == '0':\n    {HELPERS}", "0"),
        (f"if os.environ['RANK'] == '1':\n    {HELPERS}", "1"),
        (f"dist.init_process_group('gloo')\n{HELPERS}\ndist.barrier()", "01"),
    ],
    ids=["first", "second", "with_a_group"],
)
def test_a_rank_that_calls_spawn_alone_or_has_a_group_starts_its_own_helpers(tmp_path, main, owners):
    assert run(tmp_path, main)[0] == [f"helper:{owner}:0" for owner in owners]


IMPATIENT = """
import hpcdl
from mpi4py import MPI
vars(sys.modules["hpcdl.launch.spawn.surplus"]).update(MEET_S=0, INQUIRE_S=0)
"""


@pytest.mark.exhaustive(but="MPI.COMM_WORLD.Barrier()")
@pytest.mark.parametrize(
    "call",
    ["MPI.COMM_WORLD.Barrier()", "MPI.COMM_WORLD.allreduce(1)", "getattr(hpcdl, 'barrier')()", "count_up(0)"],
)
def test_a_rank_does_not_wait_in_spawn_for_a_first_rank_that_waits_for_it(tmp_path, call):
    main = f"""{IMPATIENT}
if MPI.COMM_WORLD.rank:
    {HELPERS}
{call}
"""
    words, errors = run(tmp_path, main, status=1)
    assert not words and "--spawn each" in errors


def test_a_first_rank_may_work_before_spawn_for_as_long_as_it_needs(tmp_path):
    main = f"""{IMPATIENT}
def is_first_blocked(node, ask=sys.modules["hpcdl.launch.spawn.surplus"].Node._is_first_blocked):
    if not os.path.exists("working"):
        return False
    answer = ask(node)
    open(f"asked{{len(os.listdir())}}", "w").close()
    return answer
sys.modules["hpcdl.launch.spawn.surplus"].Node._is_first_blocked = is_first_blocked
if os.environ["RANK"] == "0":
    os.mkdir("working")
    while sum(name.startswith("asked") for name in os.listdir()) < 3:
        time.sleep(0.01)
{HELPERS}
"""
    assert run(tmp_path, main)[0] == ["helper:0:0"]


@pytest.mark.parametrize("method", ["fork", "spawn"])
@pytest.mark.real_start
@pytest.mark.exhaustive
def test_a_group_of_processes_on_each_rank_is_refused(tmp_path, method):
    main = f"""
url = f"file://{{os.getcwd()}}/store{{os.environ['RANK']}}"
workers = [mp.get_context({method!r}).Process(target=work, args=(rank, url)) for rank in range(2)]
for worker in workers:
    worker.start()
for worker in workers:
    worker.join()
"""
    assert "Start one rank on each node" in run(tmp_path, main, status=1)[1]


@pytest.mark.parametrize(("ending", "status"), [("75", 0), ("1 / 0", 1)], ids=["saves", "fails"])
def test_a_request_reaches_the_workers_and_the_status_of_all_reaches_the_job(tmp_path, ending, status):
    """Worker 1 exits with 75 at once. torch would then terminate worker 0, which still saves."""
    main = f"""
def stop(index):
    asked = []
    signal.signal(signal.SIGUSR1, lambda *_: asked.append(1))
    pids[index] = os.getpid()
    started.wait()
    while not asked:
        time.sleep(0.01)
    while index == 0 and os.path.exists(f"/proc/{{pids[1]}}"):  # until the parent has noticed
        time.sleep(0.01)
    os.write(1, f"saved:{{len(asked)}}\\n".encode())
    sys.exit(75 if index else {ending})
pids, started = mp.Array("i", 2), mp.Barrier(3)
workers = mp.start_processes(stop, nprocs=2, join=False, start_method="fork")
started.wait()
signal.raise_signal(signal.SIGUSR1)
while not workers.join():
    pass
"""
    (tmp_path / "notes").mkdir()
    assert run(tmp_path, main, status=status, HPCDL_REPORT=f"{tmp_path}/notes/")[0] == ["saved:1"] * 2
    assert (tmp_path / "notes" / "stopped").exists() == (status == 0)
