"""Horovod's names do what programs for Horovod expect."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from training import assert_follows, data, everything, loss_of, network  # noqa: E402

import hpcdl.horovod as hvd  # noqa: E402

pytestmark = pytest.mark.ranks(3)


@pytest.fixture(autouse=True)
def rank(comm: MPI.Intracomm) -> Iterator[int]:
    hvd.init(comm)
    yield hvd.rank()
    hvd.shutdown()


def test_all_forms_of_a_sum_agree_and_only_those_in_place_write(rank: int) -> None:
    x = torch.tensor([rank + 1.0])
    assert hvd.allreduce(x) == 2 == hvd.synchronize(hvd.allreduce_async(x, name="x"))
    assert hvd.allreduce(x, op=hvd.Sum, prescale_factor=2, postscale_factor=0.25) == 3
    assert hvd.allreduce(x, None, None, hvd.Compression.fp16, hvd.Max).double() == 3
    assert hvd.grouped_allreduce([x, torch.tensor(-(rank**2))]) == [2, -1] and x == rank + 1
    assert hvd.allreduce_(x, average=False) is x and x == 6
    handle = hvd.grouped_allreduce_async_([x], op=hvd.Sum)
    while not hvd.poll(handle):
        pass
    assert x == 18 and hvd.synchronize(handle)[0] is x and x == 18


def test_rows_may_be_uneven_and_gradients_find_their_way_back(rank: int) -> None:
    x = torch.full((rank, 1), float(rank), requires_grad=True)
    every = hvd.allgather(x)
    every.backward(torch.tensor([[4.0], [5.0], [6.0]]))
    assert every.tolist() == [[1], [2], [2]] and x.grad.tolist() == [[], [[4]], [[5], [6]]][rank]
    assert hvd.reducescatter(torch.arange(4), op=hvd.Sum).tolist() == [[0, 3], [6], [9]][rank]
    rows, came = hvd.alltoall(torch.full((3,), rank), [0, 1, 2])
    assert rows.tolist() == sorted([0, 1, 2] * rank) and came.tolist() == [rank] * 3
    assert hvd.sparse_allreduce_async(torch.eye(3)[rank].to_sparse(), "s", hvd.Sum)().to_dense().tolist() == [1] * 3


def test_names_in_different_orders_are_sorted_out_or_told(rank: int) -> None:
    handles = {n % 3: hvd.allreduce_async(torch.tensor(n % 3), name=f"n{n % 3}") for n in range(rank, rank + 3)}
    assert all(hvd.synchronize(handle) == number for number, handle in handles.items())
    with pytest.raises(RuntimeError, match=r"(?s)all ranks wait.*rank 2: mean n2"):
        hvd.allreduce(torch.ones(1), name=f"n{rank}")
    with pytest.raises(RuntimeError, match="do not agree on mean"):
        hvd.allreduce(torch.ones(rank))
    with pytest.raises(NotImplementedError, match="no Adasum"):
        hvd.allreduce(torch.ones(1), op=hvd.Adasum)
    assert hvd.allgather_object(rank) == [0, 1, 2]


def test_a_process_set_counts_its_root_among_all(rank: int) -> None:
    even = hvd.add_process_set([0, 2])
    if even.included():
        assert hvd.broadcast(torch.tensor(rank), 2, process_set=even) == 2
        assert hvd.broadcast_object(rank, 2, process_set=even) == 2
    else:
        with pytest.raises(ValueError, match="not in the process set"):
            hvd.barrier(even)
    assert hvd.remove_process_set(even) and not hvd.remove_process_set(even)


def test_ranks_train_as_one_and_who_has_joined_counts_with_zeros(comm: MPI.Intracomm, rank: int) -> None:
    ours, alone = network(rank), network()
    mine = hvd.DistributedOptimizer(torch.optim.SGD(ours.parameters(), lr=0.1), ours.named_parameters())
    theirs = torch.optim.SGD(alone.parameters(), lr=0.1)
    hvd.broadcast_parameters(ours.state_dict(), root_rank=0)
    hvd.broadcast_optimizer_state(mine, root_rank=0)
    for step, left in enumerate((3, 2, 1)):
        theirs.zero_grad()
        (loss_of(alone, everything(step, left)) * left / 3).backward()
        theirs.step()
        if rank < left:
            mine.zero_grad()
            loss_of(ours, data(step, rank)).backward()
            mine.step()
            assert hvd.allreduce(torch.tensor(1), op=hvd.Sum) == left
    assert hvd.join() == 0
    hvd.broadcast_parameters(ours.state_dict(), root_rank=0)
    assert_follows(comm, ours, alone)


def wrapped(kind=torch.optim.SGD, *, lr=1, **options):
    weight = torch.nn.Parameter(torch.zeros(1))
    return weight, hvd.DistributedOptimizer(kind([weight], lr=lr), [("weight", weight)], **options)


@pytest.mark.parametrize(("op", "total"), [(hvd.Average, 2), (hvd.Sum, 6)])
@pytest.mark.exhaustive(only="sum-6")
def test_every_way_to_step_takes_the_reduced_gradient(rank: int, op: str, total: int) -> None:
    weight, optimizer = wrapped(op=op, backward_passes_per_step=2)

    def closure():
        for _ in range(optimizer.backward_passes_per_step):
            (weight * (rank + 1)).sum().backward()
        return rank

    for passes in (2, 3):
        for step in (
            lambda: (closure(), optimizer.step(None)),
            lambda: (closure(), optimizer.step(closure=None)),
            lambda: optimizer.step(closure),
            lambda: optimizer.step(closure=closure),
        ):
            optimizer.set_backward_passes_per_step(passes)
            optimizer.zero_grad()
            before = weight.item()
            step()
            assert weight.item() == before - passes * total
    with pytest.raises(ValueError, match="backward_passes_per_step must be 1 or more, got 0"):
        wrapped(backward_passes_per_step=0)


def test_a_group_that_is_added_later_is_reduced_also_beside_a_rank_that_has_joined(rank: int) -> None:
    weight, optimizer = wrapped(op=hvd.Sum)
    optimizer.add_param_group({"params": [later := torch.nn.Parameter(torch.zeros(1))]})
    if rank:
        ((weight + 2 * later) * rank).sum().backward()
        optimizer.step()
        assert (weight.item(), later.item()) == (-3, -6)
    hvd.join()


def test_lbfgs_finds_the_minimum_of_all_ranks_losses(rank: int) -> None:
    weight, optimizer = wrapped(torch.optim.LBFGS)

    def closure():
        optimizer.zero_grad()
        (loss := (weight - rank).square().sum()).backward()
        return loss

    optimizer.step(closure)
    assert weight.item() == pytest.approx(1)


@pytest.mark.filterwarnings("ignore:Sparse invariant checks:UserWarning")
@pytest.mark.parametrize("as_dense", [False, True])
@pytest.mark.parametrize("kind", [torch.optim.SparseAdam, torch.optim.Adam, torch.optim.SGD])
@pytest.mark.thorough(but="SparseAdam-False")
def test_sparse_gradients_reach_any_optimiser(rank: int, kind: type, as_dense: bool) -> None:
    ours = torch.nn.Embedding.from_pretrained(torch.ones(4, 2), freeze=False, sparse=True)
    alone = torch.nn.Embedding.from_pretrained(torch.ones(4, 2), freeze=False, sparse=kind is torch.optim.SparseAdam)
    mine, theirs = (kind([*each.parameters()], lr=0.5) for each in (ours, alone))
    mine = hvd.DistributedOptimizer(mine, ours.named_parameters(), op=hvd.Sum, sparse_as_dense=as_dense)
    ours(torch.tensor([rank, 0])).sum().backward()
    alone(torch.tensor([0, 1, 2, 0, 0, 0])).sum().backward()
    mine.step()
    theirs.step()
    assert torch.equal(ours.weight, alone.weight)


def test_a_rank_outside_the_process_set_steps_alone(rank: int) -> None:
    weight, optimizer = wrapped(op=hvd.Sum, process_set=hvd.add_process_set([0, 2]))
    (weight * (rank + 1)).sum().backward()
    optimizer.synchronize()
    with optimizer.skip_synchronize():
        optimizer.step()
    assert weight.item() == [-4, -2, -4][rank]


@pytest.mark.parametrize("clear", ["optimizer", "in place", "model"])
def test_a_step_that_one_rank_skips_is_an_error_on_all_at_the_next(rank: int, clear: str) -> None:
    model = torch.nn.Linear(2, 1)
    hvd.broadcast_parameters(model.state_dict(), 0)
    optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters())

    def backward(passes=1):
        (model if clear == "model" else optimizer).zero_grad(set_to_none=clear != "in place")
        for _ in range(passes):
            model(torch.ones(2)).backward()

    backward()  # all skip this one
    backward(passes=rank)
    optimizer.step()
    for _ in range(1 + (rank == 1)):
        backward()
    with pytest.raises(RuntimeError, match=r"skipped 1 optimiser step.*synchronize\(\)"):
        optimizer.step()
