"""Programs that were written for gloo, MPI or Horovod run as they are under python -m hpcdl.run."""

from pathlib import Path

import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks

pytest.importorskip("torch", reason="torch is not installed")

BEGIN = """
import torch
import torch.distributed as dist
from mpi4py import MPI

def ours(group=None):
    return type(group or dist.group.WORLD).__name__ == "ProcessGroupHpcdl"
"""


def run(folder: Path, text: str, start: str = "-m hpcdl.run") -> str:
    """What a program that ends well writes to standard error."""
    (folder / "script.py").write_text(text)
    done = run_ranks(2, *start.split(), "script.py", cwd=folder, timeout_s=HANG_S)
    assert done.returncode == 0, done.stderr
    return done.stderr


@pytest.mark.thorough
def test_whatever_backend_is_named_the_group_is_ours_and_answers_as_gloo(tmp_path: Path) -> None:
    text = """
from torch.distributed.device_mesh import init_device_mesh
starts = [lambda name=name: dist.init_process_group(name) for name in ("GLOO", "ccl", "hpcdl", "cpu:gloo,cuda:nccl")]
starts += [lambda: dist.init_process_group(backend="mpi", rank=0, world_size=0), lambda: init_device_mesh("cpu", (2,))]
for start in starts:
    if dist.is_initialized():
        dist.destroy_process_group()
    MPI.COMM_WORLD.Barrier()
    start()
    assert ours() and dist.get_backend() == "gloo" and dist.is_gloo_available() and dist.is_mpi_available()
    dist.monitored_barrier()
    assert ours(dist.new_group())
for name in (None, "mpi", "hpcdl", "gloo", dist.get_backend()):
    group = dist.new_group(backend=name)
    assert ours(group) and dist.get_backend(group) == "gloo"
    dist.monitored_barrier(group)
dist.barrier()
dist.destroy_process_group()
"""
    assert run(tmp_path, BEGIN + text).count("hpcdl: collectives") == 1


@pytest.mark.thorough
def test_who_wants_gloo_gets_it(tmp_path: Path) -> None:
    text = "dist.init_process_group('hpcdl')\nassert not ours()\ndist.barrier()\ndist.destroy_process_group()"
    assert "hpcdl: collectives" not in run(tmp_path, BEGIN + text, "-m hpcdl.run --backend gloo")


@pytest.mark.thorough
def test_who_asks_gloo_for_tls_stays_with_gloo_or_is_refused(tmp_path: Path) -> None:
    """Only rank 1 asks. gloo itself does not see the variable, since it would need certificates."""
    text = """
import os, pytest
dist.init_process_group("gloo")
if dist.get_rank():
    os.environ = {**os.environ, "GLOO_DEVICE_TRANSPORT": "TCP_TLS"}
    with pytest.raises(ValueError, match="asks for TLS"):
        dist.new_group([1], backend="hpcdl", use_local_synchronization=True)
    assert not ours(dist.new_group([1], use_local_synchronization=True))
dist.barrier()
dist.destroy_process_group()
MPI.COMM_WORLD.Barrier()
dist.init_process_group("gloo")
assert not ours()
dist.barrier()
dist.destroy_process_group()
"""
    assert run(tmp_path, BEGIN + text).count("stays with gloo: GLOO_DEVICE_TRANSPORT asks for TLS") == 1


@pytest.mark.thorough
def test_hpcdl_stands_in_for_horovod(tmp_path: Path) -> None:
    text = """
import horovod.torch as hvd
hvd.init()
hvd.start_timeline("trace.json")
hvd.allreduce(torch.ones(77))
hvd.stop_timeline()
hvd.allreduce(torch.ones(99))
hvd.allreduce_async(torch.ones(1))  # which nobody waits for
"""
    run(tmp_path, BEGIN + text)
    trace = (tmp_path / "trace.json").read_text()
    assert trace.count('"bytes":308,') == 2 and '"bytes":396,' not in trace


@pytest.mark.thorough
@pytest.mark.real_start
def test_a_worker_that_imports_the_program_anew_starts_no_mpi(tmp_path: Path) -> None:
    text = """
import multiprocessing
from mpi4py import MPI
import hpcdl

def started():
    return MPI.Is_initialized()

if __name__ == "__main__":
    for method in ("spawn", "forkserver"):
        with multiprocessing.get_context(method).Pool(1) as pool:
            assert not pool.apply_async(started).get(20)
    hpcdl.barrier()
"""
    run(tmp_path, text, start="")


@pytest.mark.thorough
def test_without_thread_multiple_a_script_stays_with_gloo_unless_it_names_hpcdl() -> None:
    text = """
try:
    dist.init_process_group("hpcdl")
except Exception as error:
    print(error)
MPI.COMM_WORLD.Barrier()  # the first store is closed
dist.init_process_group("gloo")
dist.all_reduce(x := torch.ones(1), group=dist.new_group(backend=dist.get_backend()))
assert x.item() == 2 and not ours()
dist.barrier()
dist.destroy_process_group()
"""
    env = {"MPI4PY_RC_THREAD_LEVEL": "serialized"}
    done = run_ranks(2, "-m", "hpcdl.run", "-c", BEGIN + text, env=env, timeout_s=HANG_S)
    assert done.returncode == 0 and done.stdout.count("must be started with MPI.THREAD_MULTIPLE") == 2, done.stderr
    assert done.stderr.count("hpcdl:") == done.stderr.count("stays with gloo") == 1
