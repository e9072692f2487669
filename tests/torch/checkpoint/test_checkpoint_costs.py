"""Checkpoints of several optimisers, with shared frozen weights, and written in the background."""

import errno
import gc
import gzip
import os
import random
import shutil
import threading
import time
from pathlib import PurePosixPath

import pytest
from limits import HANG_S
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn, optim  # noqa: E402
from torch.testing import assert_close  # noqa: E402

from hpcdl.torch import CheckpointError, ShardedOptimizer, load_checkpoint, save_checkpoint, start_checkpoint  # noqa: E402
from hpcdl.torch.checkpoint import files, removal  # noqa: E402

pytestmark = pytest.mark.ranks(2)


def adapted(seed):
    """1 MiB of frozen weights, tied, before a small layer."""
    torch.manual_seed(seed)
    base = nn.Linear(512, 512).requires_grad_(False)
    return nn.Sequential(base, base, nn.Linear(512, 2))


def step(model, *optimizers):
    model(torch.ones(1, 512)).square().sum().backward()
    for each in optimizers:
        each.step()
        each.zero_grad()


def on_first(comm, action):
    comm.Barrier()
    if comm.rank == 0:
        action()
    comm.Barrier()


@pytest.mark.parametrize("held_in", [list, lambda each: dict(zip("gd", each, strict=True))], ids=["list", "dict"])
@pytest.mark.thorough(but="list")
def test_several_optimisers_and_schedulers_continue_as_if_never_saved(comm, folder, held_in):
    def make(seed):
        torch.manual_seed(seed)
        model = nn.Sequential(nn.Linear(512, 3), nn.Linear(3, 1))
        sharded = ShardedOptimizer(optim.SGD(model[1].parameters(), lr=0.01, momentum=0.9), comm=comm)
        optimizers = [optim.Adam(model[0].parameters()), sharded]
        schedulers = [optim.lr_scheduler.ExponentialLR(each, 0.5) for each in optimizers]
        return model, optimizers, schedulers

    def train(model, optimizers, schedulers):
        step(model, *optimizers)
        for each in schedulers:
            each.step()

    def parts(model, optimizers, schedulers):
        return {"model": model, "optimizer": held_in(optimizers), "scheduler": held_in(schedulers), "comm": comm}

    train(*(one := make(0)))
    assert files.read_manifest(save_checkpoint(folder, **parts(*one)))["version"] == 3
    load_checkpoint(folder, **parts(*(other := make(1))))
    for each in (one, other) * 2:
        train(*each)
    assert_close(other[0].state_dict(), one[0].state_dict(), rtol=0, atol=0)
    with pytest.raises(CheckpointError, match=r"its optimizer\S* is of kind Adam, this one of kind SGD"):
        load_checkpoint(folder, **parts(other[0], other[1][::-1], other[2]))
    with pytest.raises(CheckpointError, match=r"optimizer\['state'\] is a dict.*not its state"):
        save_checkpoint(folder, model=one[0], optimizer=one[1][0].state_dict(), comm=comm)


def save(folder, comm, model, **options):
    return save_checkpoint(folder, model=model, comm=comm, share_frozen=True, **options)


def assert_loads(path, comm, model):
    load_checkpoint(path, model=(other := adapted(9)), per_rank=None, comm=comm)
    assert_close(other.state_dict(), model.state_dict(), rtol=0, atol=0)


@pytest.mark.thorough
def test_frozen_weights_are_written_once_while_they_stay_and_each_checkpoint_is_whole(comm, folder):
    model = adapted(0)
    paths = [save(folder / "run", comm, model, keep=5) for _ in range(2)]
    assert (paths[0] / files.FROZEN).samefile(paths[1] / files.FROZEN)
    assert sum(each.stat().st_size for each in paths[1].iterdir() if each.stat().st_nlink == 1) < 60_000
    model[0].bias[7] += 1
    changed = save(folder / "run", comm, model, keep=5)
    assert not (changed / files.FROZEN).samefile(paths[1] / files.FROZEN)
    on_first(comm, lambda: (shutil.copytree(paths[1], folder / "copy"), [*map(shutil.rmtree, paths)]))
    assert_loads(folder / "copy", MPI.COMM_SELF, adapted(0))
    assert_loads(changed, comm, model)
    whole = save_checkpoint(folder / "whole", model=model, comm=comm)
    assert_close(torch.load(whole / files.MODEL_FILE)["model"], model.state_dict())


@pytest.mark.filterwarnings("ignore:.*written again")
def test_damaged_frozen_weights_are_found_never_linked_and_can_be_replaced(comm, folder):
    model = adapted(0)
    damaged = save(folder, comm, model)

    def damage():
        before = (damaged / files.FROZEN).stat()
        with open(damaged / files.FROZEN, "r+b") as file:
            file.seek(500_000)
            file.write(b"rot")
        os.utime(damaged / files.FROZEN, ns=(before.st_atime_ns, before.st_mtime_ns))

    on_first(comm, damage)
    with pytest.raises(CheckpointError, match=r"frozen\.pt is corrupt"):
        assert_loads(damaged, comm, model)
    assert_loads(new := save(folder, comm, model), comm, model)
    on_first(comm, lambda: shutil.copy(new / files.FROZEN, damaged))
    assert_loads(damaged, comm, model)


def test_a_file_system_without_hard_links_gets_copies_and_a_warning(comm, folder, monkeypatch, recwarn):
    def link(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", link)
    assert_loads([save(folder, comm, adapted(0)) for _ in range(2)][1], comm, adapted(0))
    assert ["a copy of the frozen weights" in str(each.message) for each in recwarn] == [True] * (comm.rank == 0)


@pytest.mark.filterwarnings("ignore:.*never completed")
@pytest.mark.parametrize("is_sharded", [True, False])
@pytest.mark.thorough
def test_training_goes_on_while_the_state_of_the_start_is_written(comm, folder, monkeypatch, is_sharded):
    def make(seed):
        optimizer = optim.Adam((model := adapted(seed))[2].parameters())
        return {"model": model, "optimizer": ShardedOptimizer(optimizer, comm=comm) if is_sharded else optimizer}

    parts, may_write, write, losses = make(0), threading.Event(), files.write, [1.0]
    step(*parts.values())
    older = save_checkpoint(folder, step=1, comm=comm, keep=1, **parts)
    step(*parts.values())
    expected = make(0)
    load_checkpoint(save_checkpoint(folder / "plain", comm=comm, **parts), comm=comm, **expected)
    monkeypatch.setattr(files, "write", lambda *given: may_write.wait(HANG_S) and write(*given))
    pending = start_checkpoint(folder, step=2, extra=losses, comm=comm, keep=1, **parts)
    step(*parts.values())
    losses.append(2.0)
    assert not pending.is_written()
    assert load_checkpoint(folder, comm=comm, **make(1)).path == older  # what a kill would leave
    may_write.set()
    assert pending.wait() == pending.wait() and pending.is_written() and not older.exists()
    loaded = load_checkpoint(folder, comm=comm, **(other := make(1)))
    assert (loaded.step, loaded.extra) == (2, [1.0])
    assert_close(other["model"].state_dict(), expected["model"].state_dict(), rtol=0, atol=0)
    assert_close(*(each["optimizer"].state_dict()["state"] for each in (other, expected)), rtol=0, atol=0)


@pytest.mark.thorough
def test_saves_in_the_background_reuse_memory_and_each_holds_its_own_state(comm, folder, monkeypatch):
    model, write, addresses = adapted(0), files.write_tensors, []

    def noting(path, content):
        if "model" in content:
            addresses.append(content["model"]["0.weight"].data_ptr())
            held.append(content)  # so that the allocator cannot return the same address
        return write(path, content)

    def start(number):
        model[0].weight.fill_(number)
        extra = [torch.full((3,), number), torch.full((3,), -number), torch.eye(2).to_sparse() * number]
        return start_checkpoint(folder / str(number), model=model, extra=extra, comm=comm)

    held = []
    monkeypatch.setattr(files, "write_tensors", noting)
    with torch.inference_mode():
        start(1).wait()
    start(2).wait()
    for pending in [start(3), start(4)]:  # two at once
        pending.wait()
    assert addresses[:1] == addresses[1:2] and len(addresses) == 4 * (comm.rank == 0)
    for number in range(1, 5):
        extra = load_checkpoint(folder / str(number), model=(other := adapted(1)), comm=comm).extra
        assert (other[0].weight == number).all()
        assert [each.to_dense().sum().item() for each in extra] == [3 * number, -3 * number, 2 * number]


@pytest.mark.thorough
def test_the_space_of_a_checkpoint_removed_in_the_background_is_free_before_the_next_save(comm, folder, monkeypatch):
    close, write, events = removal._close, files.write_tensors, []
    monkeypatch.setattr(removal, "_close", lambda *given: (time.sleep(0.2), close(*given), events.append("freed")))
    for _ in range(2):
        path = start_checkpoint(folder, model=adapted(0), comm=comm, keep=1).wait()
    assert [*folder.iterdir()] == [path]
    comm.Barrier()
    monkeypatch.setattr(files, "write_tensors", lambda *given: events.append("written") or write(*given))
    save_checkpoint(folder, model=adapted(0), comm=comm, keep=1)
    assert events[:1] == ["freed"] * (comm.rank == 0)


@pytest.mark.thorough
@pytest.mark.parametrize("next_folder", ["first", "second"])
def test_a_checkpoint_that_nobody_waits_for_is_completed_by_the_next_save(comm, folder, next_folder):
    path = start_checkpoint(folder / "first", model=adapted(0), step=7, comm=comm).path
    gc.collect()
    save_checkpoint(folder / next_folder, model=adapted(1), comm=comm)
    model = adapted(2)
    assert load_checkpoint(path, model=model, comm=comm).step == 7
    assert_close(model.state_dict(), adapted(0).state_dict(), rtol=0, atol=0)


@pytest.mark.thorough
def test_a_checkpoint_that_a_rank_still_holds_is_completed_only_after_it_has_dropped_it(comm, folder):
    pending = start_checkpoint(folder / "first", model=adapted(0), comm=comm)
    path = pending.path
    for is_complete in False, True:
        pending = pending if comm.rank and not is_complete else None
        gc.collect()
        save_checkpoint(folder / "second", model=adapted(0), comm=comm)
        assert (path / "manifest.json").exists() == (is_complete or comm.size == 1)


@pytest.mark.thorough
def test_a_dropped_checkpoint_does_not_displace_a_newer_one(comm, folder):
    older = start_checkpoint(folder, model=adapted(0), step=1, comm=comm, keep=1)
    save_checkpoint(folder, model=adapted(0), step=2, comm=comm, keep=1)
    del older
    gc.collect()
    save_checkpoint(folder / "other", model=adapted(0), comm=comm)
    assert load_checkpoint(folder, model=adapted(0), comm=comm).step == 2


@pytest.mark.thorough
def test_a_dropped_checkpoint_is_left_to_its_own_communicator(comm, folder):
    path = start_checkpoint(folder / "first", model=adapted(0), comm=comm).path
    gc.collect()
    save_checkpoint(folder / f"of rank {comm.rank}", model=adapted(0), comm=MPI.COMM_SELF)
    assert not (path / "manifest.json").exists()
    save_checkpoint(folder / "second", model=adapted(0), comm=comm)
    assert (path / "manifest.json").exists()


@pytest.mark.thorough
def test_a_dropped_checkpoint_that_the_program_has_removed_does_not_fail_the_next_save(comm, folder):
    pending = start_checkpoint(folder / "first", model=adapted(0), comm=comm)
    while not pending.is_written():
        time.sleep(0.01)
    del pending
    gc.collect()
    if comm.rank == 0:
        shutil.rmtree(folder / "first")
    save_checkpoint(folder / "second", model=adapted(0), step=2, comm=comm)
    assert load_checkpoint(folder / "second", model=adapted(0), comm=comm).step == 2


def test_a_checkpoint_that_was_closed_is_removed_by_the_next(comm, folder):
    start_checkpoint(folder, model=adapted(0), comm=comm).close()
    path = save_checkpoint(folder, model=adapted(0), comm=comm)
    assert [*folder.iterdir()] == [path]


def test_an_optimiser_of_your_own_resumes_a_second_time(comm, folder):
    class Own(optim.Optimizer):
        pass

    for number in range(3):
        parts = {"model": (model := nn.Linear(1, 1, False)), "optimizer": Own(model.parameters(), {"lr": number})}
        nn.init.ones_(model.weight)
        load_checkpoint(folder, comm=comm, **parts)
        save_checkpoint(folder, comm=comm, **parts)
        assert parts["optimizer"].param_groups[0]["lr"] == 0


def test_a_kept_model_is_read_once_and_beside_the_next_write(comm, folder, monkeypatch):
    entry_of, reads = files.entry_of, []

    def noting(path):
        if path.name == files.MODEL_FILE:
            reads.append((path.parent, threading.current_thread().name.startswith("hpcdl-checkpoint")))
        return entry_of(path)

    monkeypatch.setattr(files, "entry_of", noting)
    paths = [save_checkpoint(folder, model=adapted(0), comm=comm) for _ in range(4)]
    assert reads == [(path, True) for path in paths[1:3] if comm.rank == 0]


def test_small_tensors_of_any_width_share_a_broadcast_and_keep_their_bits(comm, folder):
    def make(seed):
        torch.manual_seed(seed)
        model = nn.Module()
        for number, dtype in enumerate([torch.int8, torch.float64, torch.bfloat16, torch.complex128] * 3):
            model.register_buffer(f"b{number}", torch.randint(99, (number | 1,)).to(dtype))
        return model

    save_checkpoint(folder, model=make(0), comm=comm)
    load_checkpoint(folder, model=(other := make(1)), comm=comm)
    assert_close(other.state_dict(), make(0).state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("is_on_tensor", [False, True], ids=["scanned", "loaded"])
def test_a_model_that_torch_would_refuse_to_load_is_not_saved(comm, folder, is_on_tensor):
    def attach(module, state, *_):
        (state["bias"] if is_on_tensor else state).origin = PurePosixPath("data")

    model = adapted(0)[2]
    model.register_state_dict_post_hook(attach)
    with pytest.raises(CheckpointError, match=r"model\.pt could not be loaded again"):
        save_checkpoint(folder, model=model, comm=comm)


def test_the_ranks_states_are_told_apart_if_they_end_in_their_own_crc(comm, folder):
    packed = gzip.compress(random.Random(comm.rank).randbytes(64), mtime=0)  # all of these have one CRC-32
    own = torch.tensor([*packed], dtype=torch.uint8)
    model = nn.Linear(1, 1)
    model.load_state_dict({"weight": torch.ones(1, 1), "bias": torch.ones(1)})
    save_checkpoint(folder, model=model, extra=own, comm=comm)
    assert torch.equal(load_checkpoint(folder, model=model, comm=comm).extra, own)
