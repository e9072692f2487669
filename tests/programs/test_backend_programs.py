"""Programs for torch.distributed and for Horovod, started as their users start them."""

from __future__ import annotations

import os
from importlib.util import find_spec

import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks

pytestmark = pytest.mark.thorough
needs_torch = pytest.mark.skipif(not find_spec("torch"), reason="torch is not installed")

TRIALS = """
import os, sys, time
from datetime import timedelta
import torch, torch.distributed as dist
import hpcdl_backend
from mpi4py import MPI

rank, size, limit = int(os.environ["RANK"]), 2, timedelta(days=1)
tcp = f"tcp://{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}"
kept = []
for method in (None, tcp, f"file://{os.getcwd()}/store", "env://"):
    for trial, (late, when) in enumerate([(0, "before"), (1, "before"), (0, "after"), (1, "after"), (0, "before")]):
        dist.init_process_group("gloo", method, limit, size, rank)
        assert dist.group.WORLD.name() == "hpcdl"
        alone = dist.new_group([trial % 2]) if trial % 3 else None  # a name has other members than last time
        groups = [None, dist.new_group()]
        if "file" not in str(method) and hasattr(dist.Store, "list_keys"):
            time.sleep(0.05 * (rank == late))
            hpcdl_backend.is_asked_by_run = False  # a real gloo group must not find the addresses of an earlier one
            groups.append(dist.new_group(backend="gloo"))
            hpcdl_backend.is_asked_by_run = True
        for group in groups:
            x = torch.tensor([trial + rank])
            dist.all_reduce(x, group=group)
            assert x == 2 * trial + 1
        if trial == 1 and "file" not in str(method):
            kept.append(dist.group.WORLD)  # as a model does
        time.sleep(0.15 * (rank == late and when == "before"))
        dist.destroy_process_group()
        del alone, groups, group
        if "file" in str(method):  # torch's last FileStore decides to remove the file, and then does so without a lock
            MPI.COMM_WORLD.Barrier()
        time.sleep(0.15 * (rank == late and when == "after"))
    kept.clear()

dist.init_process_group("gloo", timeout=limit)
standing = dist.irecv(torch.zeros(1), 1 - rank), dist.isend(torch.zeros(1 << 20), 1 - rank, tag=1)
dist.barrier()
print("done")
"""


def run(folder, text):
    (folder / "program.py").write_text(text)
    done = run_ranks(2, "-m", "hpcdl.run", "program.py", cwd=folder, timeout_s=HANG_S)
    assert done.returncode == 0 and done.stdout.count("done") == 2, done.stdout + done.stderr
    assert "Traceback" not in done.stderr


@needs_torch
@pytest.mark.real_start
@pytest.mark.exhaustive
def test_groups_are_made_again_whoever_is_late_and_the_program_ends_with_messages_pending(tmp_path):
    run(tmp_path, TRIALS)


MODULES = """
import horovod, pytest, torch
from horovod.common.exceptions import HorovodInternalError, HostsUpdatedInterrupt
from horovod.torch.mpi_ops import allreduce_async_, synchronize, Sum, init, size, global_process_set
from horovod.torch.compression import Compression, Compressor, FP16Compressor, NoneCompressor
from horovod.torch.sync_batch_norm import SyncBatchNorm
from horovod.torch.optimizer import DistributedOptimizer
from horovod.torch.functions import allgather_object, broadcast_object, broadcast_parameters
from horovod.torch.elastic import ElasticSampler, TorchState
from horovod.common.process_sets import ProcessSet, add_process_set
from horovod.common.basics import HorovodBasics
from horovod.common import util
from horovod.runner import run
from horovod.runner.util.threads import in_thread
import horovod.torch.mpi_ops as mpi_ops
import horovod.torch as hvd

init()
assert horovod.__version__ == "0.28.1" and horovod.torch is hvd and hvd.mpi_ops is mpi_ops
assert hvd.size() == size() == HorovodBasics().size() == global_process_set.size() == 2
assert synchronize(allreduce_async_(torch.ones(1), op=Sum)) == 2 and allgather_object(hvd.rank()) == [0, 1]
assert (hvd.Compression.fp16, hvd.SyncBatchNorm, hvd.ProcessSet) == (FP16Compressor, SyncBatchNorm, ProcessSet)

class Doubled(Compressor):
    compress = staticmethod(lambda x: (x.double(), x.dtype))
    decompress = staticmethod(lambda x, kind: x.to(kind) + 10)

assert hvd.allreduce(torch.ones(1), compression=Doubled) == 11
with pytest.raises(HorovodInternalError):
    hvd.allreduce(torch.ones(1 + hvd.rank()))
train = hvd.elastic.run(print)
refused = {"horovod.run": horovod.run, "elastic.run": train, "TorchState": TorchState, "Sampler": ElasticSampler}
for name, call in refused.items():
    with pytest.raises(NotImplementedError, match=name):
        call(None)
assert util.mpi_built() and not util.nccl_built() and not util.extension_available("tensorflow")
assert util.split_list([1, 2, 3], 2) == [[1, 2], [3]] and util.num_rank_is_power_2(4) > util.num_rank_is_power_2(6)
in_thread((called := []).append, (7,)).join()
assert called == [7]
print("done")
"""


@needs_torch
@pytest.mark.exhaustive
def test_horovods_names_are_where_horovod_has_them(tmp_path):
    run(tmp_path, MODULES)


LONG = """
import numpy as np, hpcdl

x = np.empty(2**31 + 11, np.uint8)
for algorithm in ("auto", "ring", "native"):
    x[:] = hpcdl.rank() + 1
    hpcdl.allreduce(x, algorithm=algorithm)
    assert x.min() == x.max() == 3, algorithm
print("done")
"""


@pytest.mark.skipif(os.sysconf("SC_AVPHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") < 10 << 30, reason="needs 10 GiB")
@pytest.mark.exhaustive
def test_more_than_two_to_the_31_elements_are_summed(tmp_path):
    done = run_ranks(2, "-c", LONG, cwd=tmp_path, timeout_s=HANG_S)
    assert done.returncode == 0 and done.stdout.count("done") == 2, done.stderr
