"""Checkpoints of a ShardedOptimizer resume on any number of ranks, with or without sharding."""

from functools import partial

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from sharding import ADAMW, FUSED, WHOLE, Network, Twins, close, placed  # noqa: E402

from hpcdl.torch import CheckpointError, load_checkpoint, save_checkpoint  # noqa: E402
from hpcdl.torch.sharded import block  # noqa: E402

kinds = pytest.mark.parametrize("make", [FUSED, WHOLE], ids=["cut", "dealt"])


@pytest.fixture(autouse=True)
def short_tiles(monkeypatch):
    monkeypatch.setattr(block, "TILE", 192)


@kinds
@pytest.mark.parametrize("placement", ["shared", "private", "nodes"])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
@pytest.mark.ranks(2, 4)
@pytest.mark.thorough(but="torch.float32-shared-cut-np2")
@pytest.mark.exhaustive(only=["shared-dealt-np4", "private-cut-np4", "nodes-cut-np4", "private-dealt-np4"])
def test_a_resumed_training_has_the_same_bits(comm, folder, make, placement, dtype):
    with placed(comm, placement) as (own, options):
        first, second = (Twins(own, make, partial(Network, dtype=dtype), **options) for _ in range(2))
        first.train(2)
        save_checkpoint(folder, model=first.ours, optimizer=first.optimizer, comm=own)
        load_checkpoint(folder, model=second.ours, optimizer=second.optimizer, comm=own)
        if second.optimizer.shares_parameters:  # loading has made no rank a copy of its own
            assert not second.optimizer._coordinator.parameters.find_writes()[0]
        second.batches = first.batches
        close(first.train(2).ours.state_dict(), second.train(2).ours.state_dict(), 0)
        close(*({**each.optimizer.state_dict(), "param_groups": 0} for each in (first, second)), 0)


@kinds
@pytest.mark.parametrize("saved_by", ["sharded", "plain"])
@pytest.mark.ranks(3, 5)
@pytest.mark.thorough
@pytest.mark.exhaustive(only=["np5", "plain-cut"])
def test_any_number_of_ranks_resume_with_or_without_sharding(comm, folder, make, saved_by):
    first = Twins(comm, make).train(2)
    model, optimizer = first.both[saved_by == "plain"]
    save_checkpoint(folder, model=model, optimizer=optimizer, comm=comm)
    fewer = comm.Split(comm.rank > 0)
    second = Twins(fewer, make).train(1)
    for model, optimizer in second.both:
        load_checkpoint(folder, model=model, optimizer=optimizer, per_rank=False, comm=fewer)
        close(model.state_dict(), first.plain.state_dict())
        close(optimizer.state_dict()["state"], first.reference.state_dict()["state"])
    second.train(2).check()
    fewer.Free()


@pytest.mark.ranks(2)
def test_a_plain_optimiser_resumes_from_master_weights(comm, folder):
    twins = Twins(comm, ADAMW, partial(Network, dtype=torch.bfloat16)).train(2)
    save_checkpoint(folder, model=twins.ours, optimizer=twins.optimizer, comm=comm)
    load_checkpoint(folder, model=twins.plain, optimizer=twins.reference, comm=comm)
    twins.train(1).check(0.02)  # two roundings to 8 bits


@pytest.mark.ranks(2)
def test_the_state_of_another_optimiser_is_refused(comm, folder):
    first, second = Twins(comm, ADAMW).train(1), Twins(comm).train(1)
    save_checkpoint(folder, model=first.ours, optimizer=first.optimizer, comm=comm)
    with pytest.raises(CheckpointError, match="AdamW"):
        load_checkpoint(folder, model=second.ours, optimizer=second.optimizer, comm=comm)
    second.train(1).check()
