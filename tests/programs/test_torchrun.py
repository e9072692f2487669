"""The backend where no MPI launcher has started the ranks: under torchrun, spawn, fork and torch's test harness."""

import json
import os
import random
import re
import signal
import subprocess
import sys
import time
import uuid
from contextlib import suppress
from pathlib import Path

import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks
from hpcdl.testing.launch import environment, marked_pids

pytestmark = [pytest.mark.thorough]
WORKERS = str(Path(__file__).with_name("without_mpiexec.py"))
TRAINING = str(Path(__file__).with_name("plain_ddp.py"))
TORCHRUN = ("-m", "torch.distributed.run", "--nproc-per-node", "2")
REPLACED = "hpcdl: collectives of torch.distributed run over hpcdl, in place of gloo"


def run(folder, *words, **variables):
    """Run python, and check that it succeeds and that no process of it is left."""
    pytest.importorskip("torch")
    name, value = "HPCDL_TEST_JOB", uuid.uuid4().hex
    env = environment() | {name: value, "OMP_NUM_THREADS": "1"} | variables
    try:
        # Not pipes, whose reader would wait for a process that is left.
        with open(folder / "out", "w") as out, open(folder / "err", "w") as err:
            done = subprocess.run([sys.executable, *words], cwd=folder, env=env, stdout=out, stderr=err, timeout=HANG_S)
        done.stdout, done.stderr = ((folder / each).read_text() for each in ("out", "err"))
        until = time.monotonic() + HANG_S
        while marked_pids(f"{name}={value}") and time.monotonic() < until:
            time.sleep(0.1)
        assert (done.returncode, marked_pids(f"{name}={value}")) == (0, []), done.stderr
        return done
    finally:
        for pid in marked_pids(f"{name}={value}"):
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)


def workers(folder, *cases):
    done = run(folder, WORKERS, *cases)
    return [*map(json.loads, done.stdout.splitlines()), done.stderr]


def trained(folder, launcher, backend, **variables):
    done = run(folder, *launcher, TRAINING, backend, **variables)
    return done.stdout.split(), done.stderr


@pytest.fixture(scope="module")
def weights(tmp_path_factory):
    """Those of gloo. Without the variable, nothing of hpcdl is loaded."""
    (name, _, weights, loaded), said = trained(tmp_path_factory.mktemp("gloo"), (*TORCHRUN, "--standalone"), "gloo")
    assert (name, loaded) == ("gloo", "False") and "hpcdl:" not in said
    return weights


def test_the_variable_moves_a_script_of_gloo_to_hpcdl_with_the_same_weights_and_one_line(tmp_path, weights):
    found, said = trained(tmp_path, (*TORCHRUN, "--standalone"), "gloo", HPCDL_REPLACE_GLOO="1")
    assert found == ["hpcdl", "0", weights, "2"]
    assert said.count("hpcdl:") == said.count(REPLACED) == 1


@pytest.mark.real_start
@pytest.mark.exhaustive
def test_torchrun_starts_and_ends_real_processes_on_the_backend(tmp_path, weights):
    assert trained(tmp_path, (*TORCHRUN, "--standalone"), "hpcdl")[0] == ["hpcdl", "0", weights, "2"]


def test_under_mpiexec_the_variable_takes_mpis_ranks():
    code = (
        "import torch.distributed as d; d.init_process_group('gloo'); print(d.group.WORLD.name(), d.get_world_size())"
    )
    done = run_ranks(2, "-c", code, env={"HPCDL_REPLACE_GLOO": "1"}, timeout_s=HANG_S)
    assert (done.returncode, done.stdout.count("hpcdl"), done.stdout.count("2")) == (0, 2, 2), done.stderr


@pytest.mark.parametrize("backend", ["gloo", "hpcdl"])
@pytest.mark.real_start(only="hpcdl")
@pytest.mark.exhaustive(only="hpcdl")
def test_hpcdl_run_gives_these_weights_and_its_option_overrules_the_variable(tmp_path, weights, backend):
    launcher = ("-m", "hpcdl", "run", "--nproc-per-node", "2", "--backend", backend)
    assert trained(tmp_path, launcher, "gloo", HPCDL_REPLACE_GLOO="1")[0][:3] == [backend, "0", weights]


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.exhaustive
def test_after_kills_at_random_moments_torchrun_ends_with_the_same_weights_and_leaves_nothing(tmp_path, weights, seed):
    """One kill comes so many seconds after init_process_group is called, and one at a step."""
    rng = random.Random(seed)
    kills = f"{rng.randrange(2)}:{rng.randrange(12)} {rng.randrange(2)}:{rng.uniform(0, 2):.3f}"
    launcher = (*TORCHRUN, "--standalone", "--max-restarts", "2")
    assert trained(tmp_path, launcher, "hpcdl", KILLS=kills)[0] == ["hpcdl", "2", weights, "2"]
    mapped = {*(tmp_path / "mapped").read_text().splitlines()}
    assert mapped and not [file for file in mapped if os.path.exists(file)]


@pytest.mark.parametrize("size", [3, 64])
@pytest.mark.exhaustive(only="64")
def test_forked_workers_become_mpis_world_and_may_make_the_group_again(tmp_path, size):
    found, said = workers(tmp_path, f"by_tcp:{size}")
    assert found == [["hpcdl", "hpcdl", True, size]] * size, said


@pytest.mark.real_start
def test_the_ways_to_ask_for_the_backend(tmp_path):
    cases = "by_env:2", "by_env:1", "beside_gloo:2", "names:2", "lightning:1"
    by_env, single, beside_gloo, names, lightning, said = workers(tmp_path, *cases)
    assert by_env + single == [["hpcdl", "99"]] * 3, said
    assert beside_gloo == [["gloo", "hpcdl", 2]] * 2
    wrong = "HPCDL_REPLACE_GLOO=perhaps must be 1, true, yes, on, or 0, false, no, off"
    assert names == [[["gloo"] * 3, *[["hpcdl", "hpcdl", "gloo"]] * 3, wrong]] * 2
    assert lightning == [["none", "none", "started"]]


@pytest.mark.exhaustive
def test_mpi_starts_once_and_all_ranks_learn_why_a_group_is_refused(tmp_path):
    (first, second, third), alone, other, _ = workers(tmp_path, "worlds:3", "alone:3", "other_mpi:2")
    assert first[0] == first[3] == second[0] == second[2] == "hpcdl"
    assert first[1] == third[0] and "not in the same earlier process group" in third[0]
    assert all("its world cannot change" in each for each in (first[2], second[1]))
    assert all("has already started MPI alone" in each for each in alone) and alone[0].startswith("on rank 1")
    assert all("Intel(R) MPI Library cannot be started" in each and "without spawn" in each for each in other)


def test_under_the_variable_those_groups_stay_with_gloo(tmp_path):
    worlds, alone, said = workers(tmp_path, "worlds_of_gloo:3", "alone_of_gloo:2")
    assert worlds == [["hpcdl", "gloo", "gloo", "hpcdl"], ["hpcdl", "gloo", "hpcdl"], ["gloo"]], said
    assert alone == ["gloo"] * 2 and said.count("stays with gloo") == 3


@pytest.mark.exhaustive
def test_if_mpi_cannot_start_or_lacks_threads_the_variable_leaves_all_ranks_with_gloo_and_one_line(tmp_path):
    failing, serialized, named, said = workers(
        tmp_path, "failing_init_of_gloo:2", "serialized_of_gloo:2", "failing_init:2"
    )
    assert failing == serialized == ["gloo"] * 2 and all("MPI_Init fails on rank 1" in each for each in named), said
    assert re.fullmatch(r"hpcdl: .*stays with gloo.*MPI_Init fails on rank 1.*\nhpcdl: .*THREAD_MULTIPLE.*\n", said)


def test_a_member_that_stops_while_mpi_makes_the_group_is_an_error_at_the_timeout(tmp_path):
    (first, _), said = workers(tmp_path, "stuck_in_new_group:2")
    assert re.match(r"DistBackendError: rank 0 \S+ has waited 0.2 s for MPI to connect the ranks 0, 1", first), said


@pytest.mark.exhaustive
def test_a_killed_rank_ends_the_others_calls_and_one_that_is_done_does_not(tmp_path):
    killed, early_end, said = workers(tmp_path, "killed:3", "early_end:3")
    assert killed[1] == "died" and all(re.search(r"Error: rank 1 \S+ is gone", each) for each in killed[::2]), said
    assert early_end == [None, 2, 2], said


def test_a_rank_that_hangs_in_mpi_while_it_waits_for_a_dead_ranks_message_is_ended(tmp_path):
    found, said = workers(tmp_path, "stuck_in_mpi:2")
    assert found == ["died"] * 2, said
    assert re.search(r"rank 1 \S+ is gone.* rank 0 \S+ waits for it here, and ends", said), said


SPAWNED = """
import sys, time, unittest
import numpy as np, torch, torch.distributed as dist
import hpcdl, hpcdl.torch
from torch.testing._internal.common_distributed import MultiProcessTestCase


class Test(MultiProcessTestCase):
    world_size = 2

    def setUp(self):
        super().setUp()
        self._spawn_processes()

    def test_hpcdls_own_layers(self):
        dist.init_process_group("hpcdl", store=dist.FileStore(self.file_name, 2), rank=self.rank, world_size=2)
        assert (hpcdl.rank(), hpcdl.allreduce(np.ones(1))[0], hpcdl.choose(1 << 20)) == (self.rank, 2, "shared")
        model, loaded = torch.nn.Linear(3, 1), torch.nn.Linear(3, 1)
        hpcdl.torch.DistributedDataParallel(model)(torch.full((1, 3), 2.0 * self.rank)).sum().backward()
        assert model.weight.grad.tolist() == [[1, 1, 1]]
        hpcdl.torch.save_checkpoint("saved", model=model)
        hpcdl.torch.load_checkpoint("saved", model=loaded)
        assert torch.equal(loaded.weight, model.weight)


def fails(rank):
    dist.init_process_group("hpcdl", "file://" + sys.argv[1], rank=rank, world_size=2)
    if rank == 1:
        raise ValueError("planned")
    time.sleep(1000)


if __name__ == "__main__":
    assert unittest.main(argv=sys.argv[:1], exit=False).result.wasSuccessful()
    try:
        torch.multiprocessing.spawn(fails, nprocs=2)
    except torch.multiprocessing.ProcessRaisedException as error:
        print(error)
"""


@pytest.mark.exhaustive
def test_spawned_workers_run_hpcdls_own_layers_and_one_that_fails_does_not_wait_for_the_others(tmp_path):
    (tmp_path / "spawned.py").write_text(SPAWNED)
    assert "ValueError: planned" in run(tmp_path, "spawned.py", str(tmp_path / "store")).stdout


C10D = "torch.distributed.distributed_c10d"
NEEDED = [
    *("signature", "no MPI", "new question", f"{C10D}._new_process_group_helper", f"{C10D}._world"),
    *(f"{C10D}._world.pg_map", "torch.autograd.Variable", "torch.autograd.profiler._is_profiler_enabled"),
    *(
        "torch._C._current_graph_task_id",
        "torch._C._len_torch_dispatch_stack",
        "torch.utils._python_dispatch.is_in_torch_dispatch_mode",
    ),
    *("torch._C._profiler._RecordFunctionFast", "torch._C._distributed_c10d.AllgatherOptions"),
    *(
        f"torch._C._dynamo.eval_frame.{name}"
        for name in ("_FrameExecStrategy", "_FrameAction", "set_code_exec_strategy")
    ),
    *("torch.utils._python_dispatch._disable_current_modes", "torch.utils._pytree.tree_leaves"),
]
OPTIONAL = [f"{C10D}.rendezvous", f"{C10D}._set_pg_timeout", "torch._C._increment_version"]


def with_broken(folder, backend, ranks, names, **variables):
    program = str(Path(__file__).with_name("broken_torch.py"))
    done = run(folder, program, backend, ranks, *names, TORCH_DEVICE_BACKEND_AUTOLOAD="0", **variables)
    found = [*map(json.loads, done.stdout.splitlines())]
    assert [name for name, _, _ in found] == names
    return found


@pytest.mark.parametrize(
    ("ranks", "names"), [("01", NEEDED + OPTIONAL), ("1", [*NEEDED[1:3], NEEDED[-1]])], ids=["all", "one"]
)
@pytest.mark.exhaustive
def test_under_the_variable_a_broken_private_name_leaves_all_ranks_with_gloo_and_one_line(tmp_path, ranks, names):
    for name, found, said in with_broken(tmp_path, "gloo", ranks, names, HPCDL_REPLACE_GLOO="1"):
        backend, line = ("hpcdl", REPLACED) if name in OPTIONAL else ("gloo", "stays with gloo")
        assert found == [[backend, 1.0]] * 2 and said.count("\n") == 1 and line in said, (name, found, said)


@pytest.mark.exhaustive
def test_without_the_variable_a_broken_private_name_changes_nothing_for_gloo(tmp_path):
    for name, found, said in with_broken(tmp_path, "gloo", "01", NEEDED + OPTIONAL):
        assert (found, said) == ([["gloo", 1.0]] * 2, ""), name


def test_a_program_that_names_hpcdl_learns_torchs_version_and_the_remedy(tmp_path):
    names = [NEEDED[2], NEEDED[8], "torch._C._dynamo.eval_frame.set_code_exec_strategy", NEEDED[-1]]
    for name, found, _ in with_broken(tmp_path, "hpcdl", "01", names):
        assert all(re.search(r"with torch 2\.\d+.*Upgrade hpcdl", each) for each in found), (name, found)


EVENTS = "destroys", "exits", "raises", "killed", "warned", "returns", "terminated", "vanishes"
CALLS = (
    "blocking",
    "asynchronous",
    "recv",
    "backward",
    "subgroup",
    "send",
    "future",
    "objects",
    "monitored",
    "bystanders",
)
PAIRS = [f"{EVENTS[i]}:{CALLS[j]}:{2 + (i + j) % 2}" for i in range(5) for j in range(5)]
SAMPLE = ["killed:backward:2", "exits:asynchronous:2", "destroys:recv:3"]
OTHERS = [f"{event}:{call}:3" for event in EVENTS for call in CALLS if f"{event}:{call}:3" not in PAIRS]
OTHERS += [f"killed:{call}:3" for call in ("new_group", "meeting", "creating", "opening")]


@pytest.mark.parametrize("cases", [SAMPLE, PAIRS, OTHERS], ids=["sample", "pairs", "others"])
@pytest.mark.exhaustive(only=["pairs", "others"])
def test_when_a_rank_leaves_the_survivors_fare_as_with_gloo(tmp_path, cases):
    done = run(tmp_path, str(Path(__file__).with_name("leaving.py")), *cases)
    for case, found in zip(cases, map(json.loads, done.stdout.splitlines()), strict=True):
        assert found["gloo"][0][:2] == [0, "returned" if "bystanders" in case else "raised"], case
        assert found["hpcdl"] == found["gloo"], f"{case}\n{done.stderr}"
    mapped = {file for maps in tmp_path.glob("*/maps-*") for file in re.findall(r"/dev/shm/\S+", maps.read_text())}
    assert mapped and not [file for file in mapped if os.path.exists(file)]


LEAVES_IN_ORDER = """
import sys, torch, torch.distributed as dist
dist.init_process_group("hpcdl")
group = dist.new_group()
if dist.get_rank():
    sys.exit(dist.destroy_process_group(group))
for call in lambda: dist.all_reduce(torch.ones(1), group=group), lambda: dist.recv(torch.ones(1), 1):
    try:
        call()
    except RuntimeError as error:
        print(error)
"""


@pytest.mark.exhaustive
def test_under_mpiexec_too_a_destroyed_group_and_an_ended_sender_are_errors():
    done = run_ranks(2, "-c", LEAVES_IN_ORDER, timeout_s=HANG_S)
    assert (done.returncode, len(re.findall(r"(?m)^rank 1 \S+ has", done.stdout))) == (0, 2), done.stderr
