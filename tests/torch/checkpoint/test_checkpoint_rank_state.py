"""State that differs by rank, or is sharded over the ranks, comes back whole or is refused by name."""

import json
import warnings
from types import SimpleNamespace

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.torch import CheckpointError, load_checkpoint, save_checkpoint  # noqa: E402
from hpcdl.train import Callback, Recipe, Task, TrainConfig, TrainingError, fit  # noqa: E402
from hpcdl.train.checkpoint import callback_states  # noqa: E402
from hpcdl.train.config import SyncConfig  # noqa: E402
from hpcdl.train.ranks.group import CommGroup  # noqa: E402

pytestmark = [pytest.mark.ranks(3), pytest.mark.thorough]
nn = torch.nn
X = torch.randn(24, 7, generator=torch.Generator().manual_seed(0))
Y = X[:, :3].argmax(1)


def network():
    torch.manual_seed(1)
    return nn.Sequential(nn.Linear(7, 4), nn.Tanh(), nn.Linear(4, 3))  # rank 2 of 3 has none of the 4 rows


def whole(tensor):
    return tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor


class Holder:
    def __init__(self, state=None):
        self.state = state

    def state_dict(self):
        return {"state": self.state}

    def load_state_dict(self, state):
        self.state = state["state"]


def test_dtensors_in_extra_come_back_on_any_number_of_ranks(comm, folder, begin):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor

    begin()
    model, values = fully_shard(network()), torch.arange(20.0).view(4, 5)
    mesh, other = model[0].weight.device_mesh, init_device_mesh("cpu", (3,), mesh_dim_names=("other",))
    extra = {
        "rows": model[0].weight.detach() * 2,
        "columns": distribute_tensor(values, mesh, [Shard(1)]),
        "scalar": distribute_tensor(torch.tensor(7), mesh, [Replicate()]),
        "partial": DTensor.from_local(values, mesh, [Partial()]),
        "other mesh": distribute_tensor(values.bfloat16(), other, [Shard(0)]),
    }
    expected = {name: whole(each) for name, each in extra.items()}
    path = save_checkpoint(folder / "saved", model=model, scheduler=Holder(extra["columns"]), extra=extra, comm=comm)
    assert json.loads((path / "manifest.json").read_text())["version"] == 3
    for size in (3, 2, 1):
        torch.distributed.is_initialized() and torch.distributed.destroy_process_group()
        some = comm.Split(comm.rank < size)
        size > 1 and begin("hpcdl" if size == 3 else "gloo", size=size)
        if comm.rank < size:
            model, holder = fully_shard(network()) if size > 1 else network(), Holder()
            loaded = load_checkpoint(path, model=model, scheduler=holder, per_rank=None, comm=some).extra
            assert torch.equal(whole(holder.state), values)
            for name, each in loaded.items():
                assert isinstance(each, DTensor) == (size > 1) and each.dtype == expected[name].dtype, name
                assert torch.equal(whole(each), expected[name]), name
            assert torch.equal(whole(loaded["rows"] - model[0].weight), expected["rows"] / 2)
            assert size == 1 or loaded["columns"].placements == (Shard(1),)


def test_a_dtensor_that_only_some_ranks_save_is_refused(comm, folder, world):
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(network())
    with pytest.raises(CheckpointError, match=r"extra\.mean is a DTensor, and rank 1 of its mesh does not save it"):
        save_checkpoint(folder, model=model, extra=None if comm.rank else {"mean": model[0].weight}, comm=comm)


def test_an_extra_by_rank_is_left_out_only_on_request(comm, folder):
    path = save_checkpoint(folder, model=network(), extra=comm.rank, comm=comm)
    assert json.loads((path / "manifest.json").read_text())["version"] == 2
    with pytest.raises(CheckpointError, match="per_rank=False"):
        load_checkpoint(folder, model=network(), comm=MPI.COMM_SELF)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert load_checkpoint(folder, model=network(), per_rank=None, comm=MPI.COMM_SELF).extra is None
    assert not caught


def train(comm, folder, steps, callback, mode=None, allow=None):
    task = Task("rows", network, train=(X, Y), test=None, optimizer=lambda each: torch.optim.SGD(each, lr=0.3))
    options = {"checkpoint": folder, "resume": True} if folder else {}
    options["allow"] = allow
    config = TrainConfig(recipe=Recipe(max_steps=steps), batch_size=6, mode=mode or SyncConfig(), **options)
    result = fit(task, config, comm, callbacks=[callback])
    assert result.status == 0, result.problem
    return callback.state


class Average(Holder, Callback):
    def on_start(self, run):
        self.state = self.state or [each.detach().clone() for each in run.model.parameters()]

    def on_step(self, run, result):
        for kept, each in zip(self.state, run.model.parameters(), strict=True):
            kept.lerp_(each.detach(), 0.2)


def test_a_moving_average_of_a_sharded_model_resumes_sharded_and_unsharded(comm, folder):
    expected = train(MPI.COMM_SELF, None, 3, Average())
    try:
        for steps in (1, 2):
            train(comm, folder, steps, Average(), SyncConfig(shard="model"))
    finally:
        torch.distributed.is_initialized() and torch.distributed.destroy_process_group()
    if comm.rank == 0:
        torch.testing.assert_close(train(MPI.COMM_SELF, folder, 3, Average()), expected)


class Visits(Holder, Callback):
    def on_step(self, run, result):
        self.state = [*(self.state or []), run.strategy.group.rank]


class OnMain(Holder, Callback):
    def on_step(self, run, result):
        self.state = self.state or {"steps": 0, "recorded": []}
        self.state["steps"] += 1
        self.state["recorded"] += [run.progress.step] * run.is_main


def test_each_rank_gets_its_callbacks_state_back_and_other_ranks_get_rank_0s_only_on_request(comm, folder):
    if (two := comm.Split(comm.rank < 2)).size == 2:
        train(two, folder, 1, Visits())
        assert train(two, folder, 2, Visits()) == [comm.rank] * 2
    comm.Barrier()
    with pytest.raises(CheckpointError, match=r"each of 2 ranks .* callback Visits.*--allow data"):
        train(comm, folder, 3, Visits())
    assert train(comm, folder, 3, Visits(), allow="data") == [0, 0, comm.rank]


class CountingAverage(Average):
    def state_dict(self):
        return super().state_dict() | {"rank": MPI.COMM_WORLD.rank + 1}


def test_the_dtensors_in_rank_0s_state_come_back_whole_on_other_ranks(comm, folder):
    expected = train(MPI.COMM_SELF, None, 2, Average())
    try:
        train(comm, folder, 1, CountingAverage(), SyncConfig(shard="model"))
    finally:
        torch.distributed.is_initialized() and torch.distributed.destroy_process_group()
    if (two := comm.Split(comm.rank < 2)).size == 2:
        torch.testing.assert_close(train(two, folder, 2, CountingAverage(), allow="data"), expected)


def test_a_rank_that_writes_alone_has_the_states_of_all(comm):
    """As under --survive."""
    run = SimpleNamespace(comm=MPI.COMM_SELF, strategy=SimpleNamespace(group=CommGroup(comm)))
    states = {"Visits 1": {"state": [comm.rank]}, "Average 1": {"state": 1}}
    digests = comm.allgather(callback_states.digests(states))
    common, by_rank, _ = comm.bcast(callback_states.split_states(states, digests, run))
    saved = {"ranks": 1, "callbacks": common, "callbacks_by_rank": by_rank}
    assert callback_states.states_to_load(run, saved, None, None) == states


def test_what_only_the_main_rank_records_resumes_on_any_number_of_ranks(comm, folder):
    if (two := comm.Split(comm.rank < 2)).size == 2:
        train(two, folder, 1, OnMain())
    assert train(comm, folder, 2, OnMain()) == {"steps": 2, "recorded": [1, 2] * (comm.rank == 0)}


class Unsavable(Holder, Callback):
    def on_step(self, run, result):
        self.state = object() if run.comm.rank == 2 else 1


def test_a_state_that_one_rank_cannot_save_fails_the_run_on_all(comm, folder):
    with pytest.raises(TrainingError, match=r"the state of Unsavable 1\.state is a object"):
        train(comm, folder, 1, Unsavable())
