"""Steps of a DistributedOptimizer are steps of one process on the whole batch."""

import pickle
from functools import partial
from typing import Any

import pytest
from mpi4py import MPI

from hpcdl.errors import MismatchError

torch = pytest.importorskip("torch", reason="torch is not installed")

from torch import nn  # noqa: E402
from training import SGD, assert_follows, data, everything, flat, loss_of, network, same  # noqa: E402

from hpcdl.torch import DistributedOptimizer  # noqa: E402

pytestmark = pytest.mark.ranks(2)

FUSED = partial(torch.optim.AdamW, lr=0.01, fused=True)


class Pair:
    """A network and its optimiser on this rank of all, and both again for a process alone."""

    def __init__(self, comm: MPI.Intracomm, make: Any = SGD, **options: Any) -> None:
        self.comm, self.ours, self.one = comm, network(), network()
        ours = make(self.ours.parameters())
        self.optimiser = DistributedOptimizer(ours, self.ours.named_parameters(), comm=comm, **options)
        self.alone = make(self.one.parameters())

    def backward(self, step: int) -> None:
        loss_of(self.ours, data(step, self.comm.rank)).backward()
        loss_of(self.one, everything(step, self.comm.size)).backward()

    def step(self) -> None:
        self.optimiser.step()
        self.alone.step()

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.optimiser.zero_grad(set_to_none)
        self.alone.zero_grad(set_to_none)

    def assert_follows(self) -> None:
        assert float((flat(self.one) - flat(network())).norm()) > 1e-3  # it has learned something
        assert_follows(self.comm, self.ours, self.one)


@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize(
    ("make", "options"), [(SGD, {}), (FUSED, {"bucket_cap_mb": 1e-4})], ids=["SGD", "many buckets"]
)
@pytest.mark.thorough(but="SGD-np3")
@pytest.mark.exhaustive(only="np2")
def test_steps_are_those_of_one_process_on_the_whole_batch(comm: MPI.Intracomm, make: Any, options: Any) -> None:
    pair = Pair(comm, make, **options)
    assert type(pair.optimiser) is type(pair.alone)
    for step, passes in enumerate((1, 4, 2, 1, 1)):
        if step != 2:  # a mean may be added to
            pair.zero_grad(set_to_none=step % 2 == 0)
        for number in range(passes):
            pair.backward(10 * step + number)
        pair.step()
    pair.assert_follows()


@pytest.mark.parametrize("without", [0, 1])
@pytest.mark.thorough(but="0")
def test_a_rank_without_samples_counts_with_zeros(comm: MPI.Intracomm, without: int) -> None:
    pair = Pair(comm)
    for step in range(3):
        for rank in range(comm.size):
            if step == 1 or rank != without:
                (loss_of(pair.one, data(step, rank)) / comm.size).backward()
                if rank == comm.rank:
                    loss_of(pair.ours, data(step, rank)).backward()
        pair.step()
        pair.zero_grad()
    pair.assert_follows()


def test_a_parameter_used_on_no_rank_has_no_gradient(comm: MPI.Intracomm) -> None:
    ours = nn.ModuleList([network(), network()])
    before = flat(ours[1])
    optimiser = DistributedOptimizer(torch.optim.AdamW(ours.parameters(), weight_decay=0.1), comm=comm)
    for step in range(3):
        optimiser.zero_grad()
        loss_of(ours[0], data(step, comm.rank)).backward()
        optimiser.step()
    assert torch.equal(flat(ours[1]), before)
    loss_of(ours[comm.rank], data(3, comm.rank)).backward()
    optimiser.step()
    assert not torch.equal(flat(ours[1]), before)
    assert same(comm, flat(ours))


def test_clipping_behind_synchronize_is_clipping_the_whole_batchs_gradient(comm: MPI.Intracomm) -> None:
    pair = Pair(comm)
    for step in range(4):
        pair.zero_grad()
        pair.backward(step)
        pair.optimiser.synchronize()
        norm, expected = (nn.utils.clip_grad_norm_(each.parameters(), 0.1) for each in (pair.ours, pair.one))
        assert float(norm) == pytest.approx(float(expected), rel=1e-10) and float(norm) > 0.1
        with pair.optimiser.skip_synchronize():
            pair.step()
    pair.zero_grad()
    pair.backward(4)
    pair.step()  # behind it a step reduces again
    pair.assert_follows()


def test_state_goes_out_and_in_and_a_pickle_keeps_its_class(comm: MPI.Intracomm) -> None:
    pair = Pair(comm)
    for step in range(4):
        pair.zero_grad()
        pair.backward(step)
        pair.step()
        if step == 1:  # to a new one, and back into the same
            state, parameters = pickle.loads(pickle.dumps((pair.optimiser.state_dict(), pair.ours.state_dict())))
            pair.ours = network(seed=5)
            pair.ours.load_state_dict(parameters)
            pair.optimiser = DistributedOptimizer(SGD(pair.ours.parameters()), comm=comm)
            pair.optimiser.load_state_dict(state)
        if step == 2:
            pair.optimiser.load_state_dict(pair.optimiser.state_dict())
    pair.assert_follows()
    loaded = pickle.loads(pickle.dumps(pair.optimiser))
    assert type(loaded) is torch.optim.SGD and hasattr(loaded, "synchronize")


def test_what_cannot_work_is_refused_by_all(comm: MPI.Intracomm) -> None:
    model = network()
    for name, value in (("op", "max"), ("backward_passes_per_step", 0), ("bucket_cap_mb", -1)):
        with pytest.raises(ValueError, match=f"{name} must be .*got '?{value}"):
            DistributedOptimizer(SGD(model.parameters()), comm=comm, **({name: value} if comm.rank else {}))
    shorter = model if comm.rank != 1 else model[:3]
    with pytest.raises(MismatchError, match=r"'4.weight' is missing on rank 1, but rank 0 has it") as raised:
        DistributedOptimizer(SGD(shorter.parameters()), shorter.named_parameters(), comm=comm)
    assert same(comm, str(raised.value))


def test_a_sparse_gradient_comes_back_sparse_also_on_a_rank_that_had_none(comm: MPI.Intracomm) -> None:
    table = torch.nn.Embedding.from_pretrained(torch.ones(5, 2), freeze=False, sparse=True)
    optimizer = DistributedOptimizer(torch.optim.SparseAdam([table.weight]), comm=comm, sparse_as_dense=True)
    for row in (1, 3):
        optimizer.zero_grad()
        if comm.rank == 0:
            table(torch.tensor([row])).sum().backward()
        optimizer.step()
        assert table.weight.grad.indices().tolist() == [[row]]
    assert (table.weight[:, 0] < 1).tolist() == [False, True, False, True, False]
