"""join(): ranks with fewer batches train as one process does on the batches that there are."""

from contextlib import nullcontext
from typing import Any

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from training import SMALL, WIDTH, Branches, assert_follows, data, follow, loss_of, network  # noqa: E402

from hpcdl import MismatchError  # noqa: E402
from hpcdl.torch import DistributedDataParallel, SyncBatchNorm  # noqa: E402

pytestmark = pytest.mark.ranks(2)


@pytest.fixture(params=[False, True], ids=["at the end", "overlap"])
def overlap(request: pytest.FixtureRequest) -> bool:
    return bool(request.param)


@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize("among_all", [True, False])
@pytest.mark.thorough(but="at the end-True")
@pytest.mark.exhaustive(only="np2")
def test_epochs_of_uneven_inputs_follow_one_process(comm: MPI.Intracomm, overlap: bool, among_all: bool) -> None:
    model, alone = network(), network()
    ddp = DistributedDataParallel(model, comm, overlap=overlap, **SMALL)
    mine, theirs = (torch.optim.Adam(each.parameters(), lr=0.01) for each in (model, alone))
    for batches in ([0, 3, 1], [4, 2, 4], [1, 1, 1], [2, 3, 0]):
        with ddp.join(divide_by_initial_world_size=among_all):
            for step in range(batches[comm.rank]):
                loss_of(ddp, data(step, comm.rank)).backward()
                mine.step()
                mine.zero_grad()
        for step in range(max(batches[: comm.size])):
            present = [rank for rank in range(comm.size) if step < batches[rank]]
            for rank in present:
                (loss_of(alone, data(step, rank)) / (comm.size if among_all else len(present))).backward()
            theirs.step()
            theirs.zero_grad()
        assert_follows(comm, model, alone)
    follow(comm, ddp, alone)


def test_buffers_and_sparse_gradients_come_from_the_ranks_with_data(comm: MPI.Intracomm) -> None:
    def build() -> Any:
        torch.manual_seed(0)
        return nn.Sequential(nn.Embedding(9, 2, sparse=True), nn.BatchNorm1d(2), nn.Linear(2, 1)).double()

    ddp, alone = DistributedDataParallel(build(), comm), build()
    for model in (ddp, alone):
        optimizer = torch.optim.SparseAdam([next(model.parameters())])
        with ddp.join(False, enable=model is ddp):
            for step in range(3 if comm.rank == 1 or model is alone else 0):
                model.zero_grad()
                model(torch.tensor([step, 7, 8]))[0].backward()
                optimizer.step()
    torch.testing.assert_close(ddp.state_dict(), alone.state_dict())


@pytest.mark.thorough(but="at the end")
def test_all_ranks_raise_on_early_termination_and_can_go_on(comm: MPI.Intracomm, overlap: bool) -> None:
    ddp, done = DistributedDataParallel(network(), comm, overlap=overlap, **SMALL), []

    def train(batches: int) -> None:
        with ddp.join(throw_on_early_termination=True):
            for step in range(batches):
                loss_of(ddp, data(step, comm.rank)).backward()
                done.append(step)

    train(1)
    with pytest.raises(RuntimeError, match="rank 0 has exhausted its inputs"):
        train(2 + 3 * comm.rank)
    assert done == [0, 0, 1]
    follow(comm, ddp, network())


def test_join_refuses_what_would_wait_in_forward(comm: MPI.Intracomm) -> None:
    ddp = DistributedDataParallel(nn.Sequential(SyncBatchNorm(WIDTH, comm=comm)), comm)
    with pytest.raises(ValueError, match=r"join\(\) does not support a module with SyncBatchNorm"), ddp.join():
        pass


def test_what_is_ignored_stays_each_ranks_own_behind_join(comm: MPI.Intracomm) -> None:
    model = Branches()
    ddp = DistributedDataParallel(model, comm, ignore=["never.weight"])
    nn.init.constant_(model.never.weight, comm.rank)
    with ddp.join():
        for step in range(1 + comm.rank):
            ddp(data(step, comm.rank)).sum().backward()
    assert (model.never.weight == comm.rank).all()


def test_an_error_inside_join_is_not_hidden(comm: MPI.Intracomm) -> None:
    ddp = DistributedDataParallel(network(), comm)
    with pytest.raises(ArithmeticError), ddp.join():
        raise ArithmeticError


@pytest.mark.parametrize("compares", [True, False])
def test_the_check_for_diverged_parameters_is_restored_after_join(comm: MPI.Intracomm, compares: bool) -> None:
    ddp = DistributedDataParallel(nn.Linear(2, 2, bias=False), comm, compare_parameters=compares)
    with ddp.join():
        ddp(torch.ones(2)).sum().backward()
    nn.init.constant_(ddp.module.weight, comm.rank)
    with pytest.raises(MismatchError) if compares else nullcontext():
        for _ in range(3):
            ddp(torch.ones(2)).sum().backward()


@pytest.mark.parametrize("failures", [(True, False), (False, True)], ids=["first", "last"])
def test_a_finished_rank_follows_a_backward_pass_that_raised(comm: MPI.Intracomm, failures: tuple[bool, ...]) -> None:
    class Failing(nn.Sequential):
        def forward(self, fails: bool) -> Any:
            hidden = self[1](self[0](data(0, 0)))
            if fails:
                hidden.register_hook(lambda _: 1 / 0)
            return self[4](self[3](self[2](hidden))).sum()

    ddp, alone = DistributedDataParallel(Failing(*network()), comm, overlap=True, **SMALL), Failing(*network())
    for _ in range(3):  # buckets start during backward from the second step on
        ddp(False).backward()
    alone(False).backward()
    with ddp.join():
        for fails in failures if comm.rank == 0 else ():
            ddp.zero_grad()
            with pytest.raises(ZeroDivisionError) if fails else nullcontext():
                ddp(fails).backward()
            if not fails:
                torch.testing.assert_close(*([n * x.grad for x in m.parameters()] for n, m in ((2, ddp), (1, alone))))
    ddp.zero_grad()
    ddp(False).backward()
    torch.testing.assert_close(*([each.grad for each in model.parameters()] for model in (ddp, alone)))
