"""Checkpoints are read in chunks, written by shard or stage, and cost few files, syncs and little memory."""

import os
import random
import re
import sys
from pathlib import Path

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402

from hpcdl.data import part  # noqa: E402
from hpcdl.torch.checkpoint import CheckpointError, Shard, lazy, load_checkpoint, read_into, save_checkpoint  # noqa: E402

pytestmark = pytest.mark.ranks(3)


@pytest.fixture
def small_chunks(monkeypatch):
    monkeypatch.setattr("hpcdl.torch.checkpoint.files.CHUNK_BYTES", 48)


def assert_same(ours, theirs):
    torch.testing.assert_close(ours, theirs, rtol=0, atol=0)


def trained(seed, layout=torch.contiguous_format):
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Conv2d(2, 5, 3), nn.BatchNorm2d(5), nn.Flatten(), nn.Linear(5, 1)).to(memory_format=layout)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1 + seed)
    model(torch.randn(4, 2, 3, 3)).square().sum().backward()
    optimizer.step()
    return model, optimizer


def odd_tensor(chance, shape, dtype):
    """Random values in a random layout: permuted, at an offset in a larger storage, or with gaps."""
    order = chance.sample(range(len(shape)), len(shape))
    stored = (100 * torch.rand(2, *(shape[axis] for axis in order), chance.choice([1, 1, 2]))).to(dtype)
    return stored[1, ..., 0].permute([order.index(axis) for axis in range(len(shape))])


def test_chunks_that_share_a_buffer_are_aligned():
    """x86 would read them all the same."""
    dtypes = torch.int8, torch.complex128, torch.bool, torch.float32
    extents = [lazy.Extent("file", 0, 0, 3)]
    (batch,) = lazy._batches({lazy.SavedTensor(torch.Size([3]), dtype, extents, [0]): extents for dtype in dtypes})
    assert [read.place.start % read.dtype.itemsize for read in batch] == [0, 0, 0, 0]


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore:Validating sparse tensor invariants:UserWarning")
def test_any_dtype_and_layout_loads_into_any_other_layout(comm, folder, small_chunks):
    def model(seed):
        torch.manual_seed(seed)
        kinds, layouts, made = random.Random(0), random.Random(seed), nn.Module()
        dtypes = torch.float32, torch.bfloat16, torch.complex128, torch.int8, torch.bool, torch.float8_e4m3fn
        for number in range(60):
            shape = [kinds.choice([0, 1, 2, 3, 3, 7, 7]) for _ in range(kinds.randrange(4))]
            made.register_buffer(f"b{number}", odd_tensor(layouts, shape, dtypes[number % 6]))
        made.register_buffer("sparse", (seed * torch.eye(3)).to_sparse())
        made.tied = made.weight = nn.Parameter(torch.rand(30))
        return made

    saved, loading = model(1), model(2 + comm.rank)
    extra = {"view": torch.arange(20_000.0 + comm.rank)[5::2], "leaf": torch.ones(2, requires_grad=True)}
    save_checkpoint(folder, model=saved, extra=extra, comm=comm)
    loaded = load_checkpoint(folder, model=loading, comm=comm)
    assert_same(loading.state_dict(), saved.state_dict())
    assert_same(loaded.extra, extra)
    assert loaded.extra["leaf"].requires_grad


@pytest.mark.ranks(2)
@pytest.mark.skipif(sys.platform != "linux", reason="it reads /proc")
@pytest.mark.parametrize("differ", [False, True], ids=["replicas", "each rank's own"])
@pytest.mark.thorough
@pytest.mark.exhaustive(but="replicas")
def test_saving_and_loading_need_no_second_copy(comm, folder, differ):
    def mib(name):
        return int(re.search(rf"{name}:\s*(\d+)", Path("/proc/self/status").read_text())[1]) / 1024

    # Above 32 MiB malloc maps new pages, so a copy cannot hide in memory that was freed before.
    model = nn.ParameterList([torch.full((9 << 20,), 1.0 + differ * comm.rank)])
    optimizer = torch.optim.SGD(model.parameters(), momentum=0.9)
    optimizer.state[model[0]]["momentum_buffer"] = torch.full_like(model[0], 5.0 + differ * comm.rank)
    try:
        Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    except OSError:
        pytest.skip("this kernel cannot reset the peak")
    before = mib("VmHWM")
    save_checkpoint(folder, model=model, optimizer=optimizer, comm=comm, models_differ=differ)
    saving = mib("VmHWM") - before
    model[0].data.zero_()
    optimizer.state[model[0]]["momentum_buffer"].zero_()
    load_checkpoint(folder, model=model, optimizer=optimizer, comm=comm)
    assert max(saving, mib("VmHWM") - before) < 18, (saving, mib("VmHWM") - before)
    assert model[0].min() == 1 + differ * comm.rank
    assert optimizer.state[model[0]]["momentum_buffer"].min() == 5 + differ * comm.rank


@pytest.mark.thorough
def test_only_rank_0_syncs_and_deletes_when_the_ranks_states_are_small(comm, folder, monkeypatch):
    model, calls = trained(0)[0], []
    save_checkpoint(folder, model=model, keep=1, comm=comm)
    for name in ("unlink", "fsync"):
        real = getattr(os, name)
        monkeypatch.setattr(os, name, lambda *a, name=name, real=real, **k: (calls.append(name), real(*a, **k)))
    save_checkpoint(folder, model=model, keep=1, comm=comm)
    # The old checkpoint has four files, and gets a mark while it is removed.
    assert (calls.count("unlink"), calls.count("fsync")) == ((5, 7) if comm.rank == 0 else (0, 0))


class Sliced:
    """An optimizer of which each rank keeps a slice of each state tensor."""

    def __init__(self, optimizer, comm):
        self.optimizer, self.param_groups, self.comm = optimizer, optimizer.param_groups, comm
        self.load_sharded_state_dict(optimizer.state_dict())

    def sharded_state_dict(self):
        return self.kept

    def load_sharded_state_dict(self, state):
        entries = {n: {key: self.slice_of(each) for key, each in entry.items()} for n, entry in state["state"].items()}
        self.kept = {"state": entries, "param_groups": state["param_groups"]}

    def slice_of(self, saved):
        if not saved.ndim:
            return saved
        mine = part(saved.numel(), self.comm.rank, self.comm.size)
        values = torch.empty(mine.stop - mine.start, dtype=saved.dtype)
        read_into(saved, values, mine.start)
        return Shard(values, mine.start, saved.shape)

    def values(self):
        entries = [each for entry in self.kept["state"].values() for each in entry.values()]
        return [each.values if isinstance(each, Shard) else each for each in entries]


@pytest.mark.parametrize("saved_by", [0, 2, 3], ids=["unsharded", "2 shards", "3 shards"])
@pytest.mark.thorough
@pytest.mark.exhaustive(only="3 shards")
def test_an_optimizer_resumes_on_any_ranks_with_or_without_sharding(comm, folder, small_chunks, saved_by):
    model, optimizer = trained(0, torch.channels_last)
    some = comm.Split(comm.rank < (saved_by or 1))
    if comm.rank < (saved_by or 1):
        path = save_checkpoint(
            folder, model=model, optimizer=Sliced(optimizer, some) if saved_by else optimizer, comm=some
        )
        assert len([*path.glob("shard-*.bin")]) == saved_by
    comm.Barrier()
    for among in (comm, MPI.COMM_SELF):
        other, sliced = trained(1)
        sliced = Sliced(sliced, among)
        load_checkpoint(folder, model=other, optimizer=sliced, per_rank=None, comm=among)
        assert_same(sliced.values(), Sliced(optimizer, among).values())
        assert sliced.kept["param_groups"][0]["lr"] == 0.1
        for other, whole in (trained(2), trained(2, torch.channels_last)):
            load_checkpoint(folder, model=other, optimizer=whole, per_rank=None, comm=among)
            assert_same(whole.state_dict()["state"], optimizer.state_dict()["state"])


def test_a_corrupt_shard_is_found_before_anything_is_overwritten(comm, folder):
    model, optimizer = trained(0)
    path = save_checkpoint(folder, model=model, optimizer=Sliced(optimizer, comm), comm=comm)
    if comm.rank == 0:
        content = (path / "shard-2.bin").read_bytes()
        (path / "shard-2.bin").write_bytes(content[:-1] + bytes([content[-1] ^ 1]))
    comm.Barrier()
    (model, optimizer), (same_model, same_optimizer) = trained(1), trained(1)
    for among in (comm, MPI.COMM_SELF):
        with pytest.raises(CheckpointError, match=r"shard-2\.bin is corrupt"):
            load_checkpoint(folder, model=model, optimizer=optimizer, per_rank=None, comm=among)
    assert_same(model.state_dict(), same_model.state_dict())
    assert_same(optimizer.state_dict()["state"], same_optimizer.state_dict()["state"])


def test_shards_that_leave_a_gap_are_refused(comm, folder):
    model, optimizer = trained(0)
    sliced = Sliced(optimizer, comm)
    if comm.rank == 1:
        del sliced.kept["state"][0]
    with pytest.raises(CheckpointError, match=r"no rank has a shard of optimizer\.state\.0\.exp_avg with element 30 "):
        save_checkpoint(folder, model=model, optimizer=sliced, comm=comm)
    assert not os.listdir(folder)


class Stage(nn.Sequential):
    """A model of which this rank holds some layers."""

    def __init__(self, model, comm):
        super().__init__(*(each if n % comm.size == comm.rank else each.to("meta") for n, each in enumerate(model)))

    def sharded_state_dict(self):
        return {name: each for name, each in self.state_dict().items() if not each.is_meta}

    def load_sharded_state_dict(self, state):
        for name, each in self.sharded_state_dict().items():
            read_into(state[name], each)


@pytest.mark.thorough
def test_a_model_saved_by_stage_is_whole_in_its_file_and_loads_into_other_stages(comm, folder, small_chunks):
    whole = trained(0, torch.channels_last)[0].state_dict()
    path = save_checkpoint(folder, model=Stage(trained(0, torch.channels_last)[0], comm), comm=comm)
    assert_same(torch.load(path / "model.pt")["model"], dict(whole))
    some = comm.Split(comm.rank < 2)
    stage, plain = Stage(trained(1)[0], some), trained(1)[0]
    for model in (stage, plain):
        load_checkpoint(folder, model=model, per_rank=None, comm=some)
    assert_same(plain.state_dict(), whole)
    assert_same(stage.sharded_state_dict(), {name: whole[name] for name in stage.sharded_state_dict()})
