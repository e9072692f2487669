"""The operations of a process group of the backend hpcdl: each gives what all ranks' numbers make, worked out anew."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from datetime import timedelta
from functools import reduce
from itertools import product
from threading import Thread
from typing import Any
from unittest.mock import Mock

import pytest
from limits import HANG_S
from mpi4py import MPI
from turns import rank_0_first

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
import torch.distributed._functional_collectives as functional  # noqa: E402
from torch import Tensor  # noqa: E402

from hpcdl import settings  # noqa: E402
from hpcdl.diagnostics import record  # noqa: E402
from hpcdl.torch import backend  # noqa: E402

# torch 2.13 renames functions, and warns of the old names, which older ones have alone.
pytestmark = [
    pytest.mark.ranks(1, 3),
    pytest.mark.filterwarnings("ignore::FutureWarning", "ignore:Sparse invariant checks:UserWarning"),
    pytest.mark.thorough(only="np1"),
]

INTEGERS = ["int8", "int16", "int32", "int64", "uint8", "bool"]
REAL = [*INTEGERS, "bfloat16", "float16", "float32", "float64"]
COMPLEX = ["complex64", "complex128"]
ONLY_MOVED = ["float8_e4m3fn", "float8_e5m2", "complex32", "uint16", "uint32", "uint64"]
# What each op makes of two ranks' numbers, and the types that have it.
OPS = {
    "SUM": (torch.add, REAL + COMPLEX),
    "PRODUCT": (torch.mul, REAL + COMPLEX),
    "AVG": (torch.add, ["float32", "float64", *COMPLEX]),
    "MIN": (torch.minimum, REAL),
    "MAX": (torch.maximum, REAL),
    "BAND": (torch.bitwise_and, INTEGERS),
    "BOR": (torch.bitwise_or, INTEGERS),
    "BXOR": (torch.bitwise_xor, INTEGERS),
}


def values(rank: int, n: int, dtype: str = "float32") -> Tensor:
    """A rank's numbers: few and so small that all sums and products are exact."""
    numbers = (torch.arange(n) * 3 + rank * 5) % 7
    if dtype == "bool":
        return numbers > 3
    if dtype.startswith("complex"):
        return torch.complex(numbers.float(), 1.0 + numbers.float()).to(getattr(torch, dtype))
    return numbers.to(getattr(torch, dtype))


def combined(parts: Sequence[Tensor], op: str = "SUM") -> Tensor:
    """The reduction of the ranks' numbers, one after the other."""
    wide = torch.complex128 if parts[0].is_complex() else torch.float64 if op == "AVG" else torch.int64
    total = reduce(OPS[op][0], [part.to(wide) for part in parts])
    return (total / len(parts) if op == "AVG" else total).to(parts[0].dtype)


def total(size: int, n: int, dtype: str = "float32") -> Tensor:
    """The sum of all ranks' numbers."""
    return combined([values(rank, n, dtype) for rank in range(size)])


def same(one: Tensor, other: Tensor) -> bool:
    """Equal to the last bit, also in types that torch does not compare."""
    return one.dtype == other.dtype and one.shape == other.shape and bytes_of(one) == bytes_of(other)


def bytes_of(tensor: Tensor) -> bytes:
    return tensor.contiguous().reshape(-1).view(torch.uint8).numpy().tobytes()


def all_same(some: Sequence[Tensor], others: Sequence[Tensor]) -> bool:
    return len(some) == len(others) and all(map(same, some, others))


# ---- all_reduce and its kin ----------------------------------------------------------------------------------------


def test_all_reduce_gives_the_reduction_of_all_ranks(world: Any, comm: MPI.Intracomm) -> None:
    """Of bool the sum is or, and the product is and."""
    for op, (_, dtypes) in OPS.items():
        for dtype in dtypes:
            for n in (0, 3, 1000):
                mine = values(comm.rank, n, dtype)
                world.allreduce([mine], getattr(dist.ReduceOp, op)).wait()
                expected = combined([values(rank, n, dtype) for rank in range(comm.size)], op)
                if op == "AVG" and mine.is_complex():
                    assert torch.allclose(mine, expected), (dtype, n)  # complex division rounds twice
                else:
                    assert same(mine, expected), (op, dtype, n)


def test_premul_sum_multiplies_by_each_ranks_factor_first(world: Any, comm: MPI.Intracomm) -> None:
    everybodys = sum(0.5 * (rank + 1) for rank in range(comm.size))
    for factor in (0.5 * (comm.rank + 1), torch.tensor([0.5 * (comm.rank + 1)])):
        op = dist._make_nccl_premul_sum(factor)
        mine = torch.arange(10.0)
        dist.all_reduce(mine, op=op)
        assert same(mine, torch.arange(10.0) * everybodys)
        whole, part = torch.arange(4.0 * comm.size), torch.empty(4)
        dist.reduce_scatter_tensor(part, whole, op=op)
        assert same(part, (whole * everybodys)[4 * comm.rank : 4 * comm.rank + 4])
        assert same(whole, torch.arange(4.0 * comm.size))


def test_a_parameter_can_be_reduced_and_autograd_knows_that_it_has_changed(world: Any, comm: MPI.Intracomm) -> None:
    weight = torch.nn.Parameter(torch.ones(3))
    before = weight._version
    dist.all_reduce(weight)
    assert same(weight.detach(), torch.full((3,), float(comm.size))) and weight._version > before
    with torch.inference_mode():
        dist.all_reduce(torch.ones(3))


def test_a_tensors_memory_can_be_given_back_afterwards(world: Any, comm: MPI.Intracomm) -> None:
    """Sharded training resizes storages, which a tensor's numpy() would have them refuse."""
    for dtype in ("float32", "bfloat16"):
        mine = values(comm.rank, 6, dtype)
        parts = [torch.empty_like(mine) for _ in range(comm.size)]
        dist.all_reduce(mine)
        dist.all_gather(parts, mine)
        dist.broadcast(mine, 0)
        dist.all_to_all(parts, [mine.clone() for _ in range(comm.size)])
        for each in (mine, *parts):
            each.untyped_storage().resize_(0)


def test_sparse_tensors_are_added_up(world: Any, comm: MPI.Intracomm) -> None:
    def part(rank: int) -> Tensor:
        places = torch.tensor([[0, rank % 4, rank % 4], [1, 2, 2]])[:, : rank + 1]  # one of them twice
        numbers = torch.arange(1.0, 4.0)[: rank + 1].unsqueeze(1).repeat(1, 2)
        return torch.sparse_coo_tensor(places, numbers, (4, 3, 2))

    for op in ("SUM", "AVG"):
        mine = part(comm.rank)
        dist.all_reduce(mine, op=getattr(dist.ReduceOp, op))
        assert mine.is_sparse and same(mine.to_dense(), combined([part(r).to_dense() for r in range(comm.size)], op))
    with pytest.raises(TypeError, match="max of a tensor of layout"):
        dist.all_reduce(part(comm.rank), op=dist.ReduceOp.MAX)


def test_reduce_changes_the_root_alone(world: Any, comm: MPI.Intracomm) -> None:
    for root in range(comm.size):
        for dtype in ("float32", "bfloat16", "int64"):
            mine = values(comm.rank, 17, dtype)
            dist.reduce(mine, root)
            assert same(mine, total(comm.size, 17, dtype) if comm.rank == root else values(comm.rank, 17, dtype))


@pytest.mark.ranks(2)
def test_reduce_with_a_factor_leaves_the_other_ranks_unchanged(world: Any, comm: MPI.Intracomm) -> None:
    dist.reduce(x := torch.ones(3), 1, op=dist._make_nccl_premul_sum(3.0))
    assert x.tolist() == [6 if comm.rank == 1 else 1] * 3


def test_reduce_scatter_gives_each_its_own_part(world: Any, comm: MPI.Intracomm) -> None:
    size, me = comm.size, comm.rank
    for dtype in ("float32", "bfloat16", "int32"):
        for n in (0, 1, 17):
            expected = total(size, n * size, dtype)[me * n : (me + 1) * n]
            output, given = torch.empty_like(expected), values(me, n * size, dtype)
            dist.reduce_scatter_tensor(output, given)
            assert same(output, expected) and same(given, values(me, n * size, dtype))
            output = torch.empty_like(expected)
            dist.reduce_scatter(output, list(given.view(size, n).unbind()))
            assert same(output, expected)
            # Into the input itself, as sharded training does.
            output = given[me * n : (me + 1) * n]
            dist.reduce_scatter_tensor(output, given)
            assert same(output, expected)
    # Parts of different lengths.
    output = torch.empty(2 * me)
    dist.reduce_scatter(output, [values(me, 2 * to) for to in range(size)])
    assert same(output, total(size, 2 * me))


# ---- what is only moved --------------------------------------------------------------------------------------------


def test_tensors_of_all_types_are_moved(world: Any, comm: MPI.Intracomm) -> None:
    size, me = comm.size, comm.rank
    for dtype in ("float32", "bfloat16", "bool", "complex64", *ONLY_MOVED):
        for n in (0, 17):
            every, mine = [values(rank, n, dtype) for rank in range(size)], values(me, n, dtype)
            for root in {0, size - 1}:
                received = mine.clone()
                world.broadcast([received], root).wait()
                assert same(received, every[root])
                received = torch.zeros_like(mine)
                world.scatter([received], [every] if me == root else [], root).wait()
                assert same(received, every[me])
                gathered = [torch.zeros_like(mine) for _ in range(size)] if me == root else []
                world.gather([gathered], [mine], root).wait()
                assert me != root or all_same(gathered, every)
            gathered = [torch.zeros_like(mine) for _ in range(size)]
            world.allgather([gathered], [mine]).wait()
            assert all_same(gathered, every)
            whole = torch.zeros(size * n, dtype=mine.dtype)
            world._allgather_base(whole, mine).wait()
            assert bytes_of(whole) == b"".join(map(bytes_of, every))
            exchanged = [torch.zeros_like(mine) for _ in range(size)]
            world.alltoall(exchanged, [values(me + to, n, dtype) for to in range(size)]).wait()
            assert all_same(exchanged, [values(rank + me, n, dtype) for rank in range(size)])
            received = torch.zeros_like(mine)
            works = [world.send([mine], (me + 1) % size, 3), world.recv([received], (me - 1) % size, 3)]
            assert all(work.wait() for work in works) and same(received, every[me - 1])


def test_every_layout_is_served_in_place(world: Any, comm: MPI.Intracomm) -> None:
    size, me = comm.size, comm.rank

    def shaped(rank: int) -> Tensor:
        return values(rank, 12).reshape(3, 4).t()

    def empty() -> Tensor:
        return torch.zeros(3, 8)[:, ::2].t()

    every, received = [shaped(rank) for rank in range(size)], shaped(me)
    dist.all_reduce(received)
    assert same(received, total(size, 12).reshape(3, 4).t())
    received = shaped(me)
    dist.broadcast(received, size - 1)
    assert same(received, every[-1])
    gathered = [empty() for _ in range(size)]
    dist.all_gather(gathered, shaped(me))
    assert all_same(gathered, every)
    gathered = [empty() for _ in range(size)]
    dist.gather(shaped(me), gathered if me == 0 else None)
    assert me or all_same(gathered, every)
    received = empty()
    dist.scatter(received, every if me == 0 else None)
    assert same(received, every[me])
    received = empty()
    works = [dist.isend(shaped(me), (me + 1) % size), dist.irecv(received, (me - 1) % size)]
    assert all(work.wait() for work in works) and same(received, every[me - 1])
    rows, given = torch.zeros(2 * size, 8)[:, ::2], [values(r, 8 * size).reshape(4, 2 * size).t() for r in range(size)]
    dist.all_to_all_single(rows, given[me])
    assert same(rows, torch.cat([each[2 * me : 2 * me + 2] for each in given]))
    whole = torch.zeros(size, 3)
    whole[me] = values(me, 3)
    dist.all_gather_into_tensor(whole, whole[me])  # which is a part of it
    assert same(whole, torch.stack([values(rank, 3) for rank in range(size)]))


def test_ranks_may_have_tensors_of_different_lengths(world: Any, comm: MPI.Intracomm) -> None:
    size, me = comm.size, comm.rank
    outputs = [torch.empty(2 * rank, 3) for rank in range(size)]
    dist.all_gather(outputs, values(me, 6 * me).reshape(-1, 3))
    assert all_same(outputs, [values(rank, 6 * rank).reshape(-1, 3) for rank in range(size)])
    # Rank r sends r + to rows to each, so 0 sends none to itself.
    given = torch.cat([torch.full((me + to, 2), 10.0 * me + to) for to in range(size)])
    output = torch.empty(sum(rank + me for rank in range(size)), 2)
    dist.all_to_all_single(output, given, [rank + me for rank in range(size)], [me + to for to in range(size)])
    assert same(output, torch.cat([torch.full((rank + me, 2), 10.0 * rank + me) for rank in range(size)]))
    outputs = [torch.empty(rank + 2 * me) for rank in range(size)]
    dist.all_to_all(outputs, [values(me, me + 2 * to) for to in range(size)])
    assert all_same(outputs, [values(rank, rank + 2 * me) for rank in range(size)])


def test_several_tensors_are_served_together(world: Any, comm: MPI.Intracomm) -> None:
    size, me = comm.size, comm.rank
    mine = [values(me, 5), values(me, 6, "int64").reshape(2, 3).t(), values(me, 7), values(me, 0)]
    with dist.distributed_c10d._coalescing_manager():
        for each in mine:
            dist.all_reduce(each)
    expected = [total(size, 5), total(size, 6, "int64").reshape(2, 3).t(), total(size, 7), total(size, 0)]
    assert all_same(mine, expected)
    lists = [[torch.zeros(2), torch.zeros(3)] for _ in range(size)]
    dist.distributed_c10d.all_gather_coalesced(lists, [values(me, 2), values(me, 3)])
    for rank, each in enumerate(lists):
        assert all_same(each, [values(rank, 2), values(rank, 3)])
    wholes = [torch.zeros(2 * size), torch.zeros(3 * size)]
    world.allgather_into_tensor_coalesced(wholes, [values(me, 2), values(me, 3)]).wait()
    assert same(wholes[1], torch.cat([values(rank, 3) for rank in range(size)]))
    parts = [torch.zeros(2), torch.zeros(3)]
    world.reduce_scatter_tensor_coalesced(parts, [values(me, 2 * size), values(me, 3 * size)]).wait()
    assert same(parts[1], total(size, 3 * size)[3 * me : 3 * me + 3])


# ---- messages ------------------------------------------------------------------------------------------------------


@pytest.mark.ranks(3)
def test_messages_are_told_apart_by_tag_and_sender_and_keep_their_order(world: Any, comm: MPI.Intracomm) -> None:
    if comm.rank:
        works = [dist.isend(torch.tensor([10.0 * comm.rank + n]), 0, tag=n % 2) for n in range(6)]
        dist.send(torch.tensor([float(comm.rank)]), 0, tag=5)
        assert all(work.wait() for work in works)
        return
    sources, received = set(), torch.empty(1)
    for _ in range(2):
        source = dist.recv(received, tag=5)  # from any
        assert received.item() == source
        sources.add(source)
    assert sources == {1, 2}
    for source in (2, 1):
        every = [torch.empty(1) for _ in range(6)]
        works = [dist.irecv(every[n], source, tag=n % 2) for n in (1, 0, 3, 5, 2, 4)]
        assert all(work.wait() for work in works)
        assert [each.item() for each in every] == [10 * source + n for n in range(6)]


@pytest.mark.ranks(2)
def test_a_message_of_another_length_is_an_error(world: Any, comm: MPI.Intracomm) -> None:
    if comm.rank == 0:
        dist.send(torch.ones(3), 1)
        return
    with pytest.raises(RuntimeError, match="rank 0 has sent 12 bytes, and the tensor here has 20"):
        dist.recv(torch.empty(5), 0)


@pytest.mark.ranks(2)
def test_messages_cut_in_pieces_do_not_mix(world: Any, comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpcdl.torch.backend.messages.MESSAGE_BYTES", 8)
    if comm.rank:
        works = [dist.isend(torch.arange(n) + 10 * k, 0) for k, n in enumerate((2, 2, 3, 0))]
        assert all(work.wait() for work in works)
        dist.send(torch.arange(2), 0)
        return
    every = [torch.empty(n, dtype=torch.int64) for n in (2, 2, 3, 0)]
    works = [dist.irecv(each, 1) for each in every]
    assert all(work.wait() for work in works)
    assert [each.tolist() for each in every] == [[0, 1], [10, 11], [20, 21, 22], []]
    with pytest.raises(
        RuntimeError, match="a message is longer than"
    ):  # though its first piece is as long as the tensor
        dist.recv(every[0][:1])


@pytest.mark.ranks(3)
def test_a_batch_of_messages_does_not_hang_whatever_its_order(world: Any, comm: MPI.Intracomm) -> None:
    n = 1 << 19  # more than MPI sends ahead of its receive
    sent, received = torch.full((n,), float(comm.rank)), torch.empty(n)
    right, left = (comm.rank + 1) % comm.size, (comm.rank - 1) % comm.size
    ops = [dist.P2POp(dist.isend, sent, right), dist.P2POp(dist.irecv, received, left)]
    for work in dist.batch_isend_irecv(ops if comm.rank % 2 else ops[::-1]):
        work.wait()
    assert bool((received == left).all())
    with dist.distributed_c10d._coalescing_manager(device=torch.device("cpu"), async_ops=True) as together:
        dist.isend(sent + 1, right)
        dist.irecv(received, left)
    together.wait()
    assert bool((received == left + 1).all())


@pytest.mark.ranks(2)
def test_a_batch_is_complete_only_when_all_its_parts_are(world: Any, comm: MPI.Intracomm) -> None:
    if comm.rank:
        dist.recv(torch.ones(1), 0)
        comm.Barrier()
        dist.send(torch.ones(1), 0)
        return
    world._start_coalescing(torch.device("cpu"))
    dist.isend(torch.ones(1), 1).wait()
    dist.irecv(torch.ones(1), 1)
    batch = world._end_coalescing(torch.device("cpu"))
    is_early = batch.is_completed()
    comm.Barrier()
    assert batch.wait() and batch.is_completed() and not is_early


# ---- asynchronous --------------------------------------------------------------------------------------------------


def test_works_in_flight_end_in_any_order_of_waiting(world: Any, comm: MPI.Intracomm) -> None:
    tensors = [values(comm.rank, n) for n in (1, 1000, 100_000, 10)]
    works = [dist.all_reduce(each, async_op=True) for each in tensors]
    for place in (2, 0, 3, 1) if comm.rank % 2 else (3, 2, 1, 0):
        assert works[place].wait()
        assert works[place].is_completed() and works[place].is_success() and works[place].exception() is None
    assert all_same(tensors, [total(comm.size, len(each)) for each in tensors])
    assert works[0].result()[0] is tensors[0]


def test_a_work_ends_though_nobody_waits_for_it(world: Any, comm: MPI.Intracomm) -> None:
    mine = values(comm.rank, 1000)
    if comm.rank == comm.size - 1:
        time.sleep(0.1)  # longer than the caller drives it himself
    future = dist.all_reduce(mine, async_op=True).get_future()
    until = time.monotonic() + HANG_S
    while not future.done() and time.monotonic() < until:
        time.sleep(0.001)
    assert future.done() and future.value()[0] is mine and same(mine, total(comm.size, 1000))


def test_collectives_called_when_another_has_ended_come_right_behind_it(world: Any, comm: MPI.Intracomm) -> None:
    """As in torch's PowerSGD: what a callback calls, and blocks on, must not meet what was called since."""
    for turn in range(5):
        first, second, third = values(comm.rank, 4), values(comm.rank, 4), values(comm.rank, 9)
        if comm.rank == turn % comm.size:
            time.sleep(0.01)
        one = dist.all_reduce(first, async_op=True).get_future()

        def then(_: Any, second: Tensor = second) -> Tensor:
            result: Tensor = dist.all_reduce(second, async_op=True).get_future().wait()[0]
            dist.all_reduce(second)
            return result

        chained = one.then(then)
        if comm.rank == turn % comm.size:
            chained.wait()  # before the next, which the others have called meanwhile
        other = dist.all_reduce(third, async_op=True)
        assert chained.wait() is second
        other.wait()
        assert same(second, comm.size * total(comm.size, 4)) and same(third, total(comm.size, 9))


@pytest.mark.ranks(2)  # their first use imports torch's compiler, for seconds
def test_functional_collectives(world: Any, comm: MPI.Intracomm) -> None:
    size, me = comm.size, comm.rank
    every = [values(rank, 4 * size) for rank in range(size)]
    mine, whole, part = every[me], combined(every), slice(4 * me, 4 * me + 4)
    for given, expected in (
        (functional.all_reduce(mine, "sum", world), whole),
        (functional.all_gather_tensor(mine, 0, world), torch.cat(every)),
        (functional.reduce_scatter_tensor(mine, "sum", 0, world), whole[part]),
        (functional.all_to_all_single(mine, None, None, world), torch.cat([each[part] for each in every])),
        (functional.broadcast(mine, size - 1, world), every[-1]),
        (functional.all_reduce_coalesced([mine, mine[:3]], "sum", world)[1], whole[:3]),
    ):
        assert same(functional.wait_tensor(given), expected)
    # What nobody has waited for yet is waited for ahead of a message, and of another collective.
    later, received = functional.all_reduce(mine, "sum", world), torch.empty(4 * size)
    assert hasattr(later, "trigger_wait")
    works = [dist.isend(later, (me + 1) % size), dist.irecv(received, (me - 1) % size)]
    assert all(work.wait() for work in works) and same(received, whole)
    dist.all_gather([torch.empty(4 * size) for _ in range(size)], functional.all_reduce(mine, "sum", world))


@pytest.mark.ranks(3)
def test_a_barrier_waits_for_the_last(world: Any, comm: MPI.Intracomm) -> None:
    if comm.rank == 0:
        time.sleep(0.1)
    came = time.monotonic()
    dist.barrier()
    left = time.monotonic()
    assert max(comm.allgather(came)) <= min(comm.allgather(left))


# ---- groups --------------------------------------------------------------------------------------------------------


@pytest.mark.ranks(3)
def test_groups_of_some_ranks(world: Any, comm: MPI.Intracomm) -> None:
    me = comm.rank
    even, odd = dist.new_group([0, 2]), dist.new_group([1], group_desc="odd")
    group, members = (odd, [1]) if me % 2 else (even, [0, 2])
    mine = values(me, 10)
    dist.all_reduce(mine, group=group)
    assert same(mine, combined([values(rank, 10) for rank in members]))
    assert dist.get_rank(group) == members.index(me) and dist.get_world_size(group) == len(members)
    assert dist.get_backend(group) == "hpcdl" and (me % 2 == 0 or group.group_desc == "odd")
    mine, turned = values(me, 10), dist.new_group([2, 0])
    if me != 1:
        dist.broadcast(mine, 2, group=turned)
        assert same(mine, values(2, 10))


@pytest.mark.ranks(3)
def test_two_groups_in_flight_never_mix_nor_wait_for_each_other(world: Any, comm: MPI.Intracomm) -> None:
    other = dist.new_group(range(comm.size))
    for turn in range(3):
        one, two = values(comm.rank, 2000), values(comm.rank + 1, 2000)
        pairs = [(one, world), (two, other)]
        # Half of the ranks start them, and half of them wait for them, the other way round.
        works = {}
        for x, group in pairs[::-1] if comm.rank % 2 else pairs:
            works[id(x)] = dist.all_reduce(x, group=group, async_op=True)
        for x in (one, two) if (comm.rank + turn) // 2 % 2 else (two, one):
            works[id(x)].wait()
        assert same(one, total(comm.size, 2000))
        assert same(two, combined([values(rank + 1, 2000) for rank in range(comm.size)]))


@pytest.mark.ranks(2)
def test_a_destroyed_group_frees_its_communicator(world: Any, comm: MPI.Intracomm) -> None:
    for _ in range(3):
        group = dist.new_group(range(comm.size))
        work = dist.all_reduce(torch.ones(1), group=group, async_op=True)
        dist.destroy_process_group(group)
        assert work.is_completed() and group.comm == MPI.COMM_NULL and group.channel.wire == MPI.COMM_NULL
        with pytest.raises(RuntimeError, match="destroyed"):
            group.allreduce([torch.ones(1)])


@pytest.mark.ranks(3)
def test_a_group_runs_by_its_own_algorithm(world: Any, comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    for algorithm in ("ring", "doubling", "native", "shared", "auto"):
        monkeypatch.setattr(settings, "ALGORITHM", algorithm)
        asked_for = dist.new_group()
        monkeypatch.undo()
        for group in (asked_for, dist.new_group(pg_options=backend.options(algorithm=algorithm))):
            mine = values(comm.rank, 100)
            dist.all_reduce(mine, group=group)
            assert same(mine, total(comm.size, 100))
            assert algorithm in ("auto", record.snapshot()[-1][record.ABOUT].algorithm)
            whole, part = torch.zeros(2 * comm.size), torch.zeros(2)
            dist.all_gather_into_tensor(whole, values(comm.rank, 2), group=group)
            dist.reduce_scatter_tensor(part, whole, group=group)
            dist.broadcast(part, 0, group=group)
            dist.reduce(part, 0, group=group)


@pytest.mark.ranks(2)
def test_the_short_forms_of_the_groups_own_methods(world: Any, comm: MPI.Intracomm) -> None:
    mine = values(comm.rank, 5)
    world.allreduce(mine).wait()
    world.allreduce([mine], dist.ReduceOp.MAX).wait()
    world.allreduce(mine, op=dist.ReduceOp.MIN, timeout=timedelta(seconds=HANG_S)).wait()
    assert same(mine, total(comm.size, 5))
    world.broadcast(mine, root=0).wait()
    world.reduce(mine, 0, dist.ReduceOp.MAX).wait()
    world.barrier(timeout=timedelta(seconds=HANG_S)).wait()
    assert world.rank() == comm.rank and world.size() == comm.size and world.name() == "hpcdl"


# ---- what programs expect of any backend ---------------------------------------------------------------------------


@pytest.mark.ranks(3)
def test_the_mean_of_integers_is_truncated(world: Any, comm: MPI.Intracomm) -> None:
    mine, mean = torch.tensor([4, -4, 2**60]) + (comm.rank == 0), [4, -3, 2**60]
    every, root, share = mine.clone(), mine.clone(), mine[:1].clone()
    dist.all_reduce(every, dist.ReduceOp.AVG)
    dist.reduce(root, 1, dist.ReduceOp.AVG)
    dist.reduce_scatter(share, [*mine.split(1)], dist.ReduceOp.AVG)
    assert every.tolist() == mean and share.item() == mean[comm.rank]
    assert root.tolist() == (mean if comm.rank == 1 else mine.tolist())


@pytest.mark.ranks(3)
def test_ranks_that_disagree_get_a_runtime_error(world: Any, comm: MPI.Intracomm) -> None:
    with pytest.raises(RuntimeError, match="do not call the same"):
        dist.all_reduce(torch.ones(comm.rank))
    with pytest.raises(RuntimeError, match="do not call the same"):
        dist.all_reduce(torch.tensor([1]), dist.ReduceOp.AVG if comm.rank else dist.ReduceOp.SUM)


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_the_profiler_shows_collectives_with_their_shapes(world: Any, comm: MPI.Intracomm) -> None:
    with torch.profiler.profile(record_shapes=True) as seen:
        dist.all_reduce(torch.ones(2, 5))
        dist.broadcast(torch.ones(7), 0, async_op=True).wait()
    shapes = {event.name: event.input_shapes for event in seen.events()}
    assert shapes["hpcdl:all_reduce"] == [[2, 5]] and shapes["hpcdl:broadcast"] == [[7]]


@pytest.mark.ranks(2, 3)
@pytest.mark.thorough(but="np3")
def test_an_all_to_all_may_work_in_place_and_a_wrong_length_is_every_ranks_error(world, comm):
    for n in (1, 100_000):
        x = torch.full((comm.size, n), comm.rank)
        with pytest.raises(ValueError, match="rank 1 sends 8 bytes, and the output for it has 16"):
            dist.all_to_all([x.new_ones(1 + (r - comm.rank == 1)) for r in range(comm.size)], [*x[:, 0].clone()])
        dist.all_to_all_single(x, x)
        assert (x == torch.arange(comm.size)[:, None]).all()


# ---- the direct way ------------------------------------------------------------------------------------------------


def short_calls(rank, size):
    """Each is a function of torch's, its arguments with the output first, and the result."""
    rows, whole = total(size, 6 * size).view(size, 6), torch.cat([values(each, 6) for each in range(size)])
    return [
        (dist.all_reduce, [values(rank, 6).view(2, 3)], total(size, 6).view(2, 3)),
        (dist.all_reduce, [values(rank, 6, "int64"), dist.ReduceOp.SUM], total(size, 6, "int64")),
        (dist.reduce, [values(rank, 6), size - 1], total(size, 6) if rank == size - 1 else values(rank, 6)),
        (dist.broadcast, [values(rank, 6, "bfloat16"), size - 1], values(size - 1, 6, "bfloat16")),
        (dist.all_gather_into_tensor, [torch.empty(2 * size, 3), values(rank, 6).view(2, 3)], whole.view(-1, 3)),
        (dist.reduce_scatter_tensor, [torch.empty(2, 3), values(rank, 6 * size).view(-1, 3)], rows[rank].view(2, 3)),
    ]


def every_call(rank, size):
    """The short calls, and those with lists or splits."""
    mine, whole = values(rank, 6), torch.cat([values(each, 6) for each in range(size)])
    sent, columns = (
        values(rank, 6 * size),
        torch.cat([values(each, 6 * size).view(size, 6)[rank] for each in range(size)]),
    )
    uneven, splits = torch.arange(size * (size + 1) // 2)[:, None].repeat(1, 2), [*range(1, size + 1)]
    received = uneven.split(splits)[rank].repeat(size, 1)

    def listed(call, **more):
        return lambda output, x, async_op: call([*output.chunk(size)], x, async_op=async_op, **more)

    def gather(output, x, async_op):
        return dist.gather(x, None if rank else [*output.chunk(size)], 0, async_op=async_op)

    return [
        *short_calls(rank, size),
        (listed(dist.all_gather), [torch.empty(6 * size), mine], whole),
        (dist.all_to_all_single, [torch.empty(6 * size), sent], columns),
        (dist.all_to_all_single, [torch.empty_like(received), uneven, [rank + 1] * size, splits], received),
        (listed(dist.all_to_all), [torch.empty(6 * size), [*sent.chunk(size)]], columns),
        (gather, [whole.clone() if rank else torch.empty(6 * size), mine], whole),
        (dist.scatter, [torch.empty(6), None if rank else [*whole.chunk(size)], 0], mine),
    ]


class Subclass(torch.Tensor):
    """The kernel declines it."""


@pytest.mark.parametrize("nodes", ["", "1+2"])
@pytest.mark.ranks(3)
def test_ranks_meet_whether_or_not_they_are_direct_blocking_or_late(begin, comm, monkeypatch, nodes):
    monkeypatch.setattr(settings, "NODES", nodes)
    begin()
    for is_async, is_general, delay_s in product(
        (False, comm.rank > 0), (False, comm.rank == 1), (0, 0.002 * comm.rank)
    ):
        for call, (output, *others), expected in every_call(comm.rank, comm.size):
            time.sleep(delay_s)
            output = output.as_subclass(Subclass) if is_general else output
            work = call(output, *others, async_op=is_async)
            assert not is_async or work.wait()
            assert same(output.as_subclass(torch.Tensor), expected)


def kernel_reads_tensors(group):
    return group.channel.all_native and hasattr(torch.Tensor, "__dlpack_c_exchange_api__")


@pytest.mark.ranks(2)
def test_plain_tensors_go_straight_to_the_kernel_as_one_recorded_call(world, comm, monkeypatch):
    if not kernel_reads_tensors(world):
        pytest.skip("the C kernel cannot read tensors")
    for call, arguments, _ in every_call(comm.rank, comm.size):  # compiles the plans
        call(*arguments, async_op=False)
    monkeypatch.setattr("hpcdl.runtime.call.start_check", Mock(side_effect=AssertionError("not direct")))
    for is_async, delay_s in product((False, True), (0, 0.002 * comm.rank)):
        for call, (output, *others), expected in every_call(comm.rank, comm.size):
            time.sleep(delay_s)
            version, number, line = output._version, world.channel.last_number, sys._getframe().f_lineno + 1
            work = call(output, *others, async_op=is_async)
            assert not is_async or work.wait()
            is_written = call not in (dist.reduce, dist.broadcast) and call.__name__ != "gather"
            assert same(output, expected) and (output._version > version or not is_written)
            last = record.snapshot()[-1]
            assert last[record.ENDED] and last[record.NUMBER] == world.channel.last_number == number + 1
            assert call.__module__ == __name__ or record.describe(last).endswith(f"test_backend_collectives.py:{line}")


@pytest.mark.ranks(3)
@pytest.mark.parametrize("nodes", ["", "1+2"])
def test_a_sparse_sum_is_one_call_and_equals_the_dense_sum(begin, comm, monkeypatch, nodes):
    def term(rank, shape, axes, rows, dtype):
        generator = torch.Generator().manual_seed(rank)
        rows *= rank != 1
        indices = torch.stack([torch.randint(length, (rows,), generator=generator) for length in shape[:axes]])
        numbers = torch.randint(-3, 4, (rows, *shape[axes:]), generator=generator)
        return torch.sparse_coo_tensor(indices, numbers.to(dtype), shape, check_invariants=True)

    monkeypatch.setattr(settings, "NODES", nodes)
    world = begin()
    cases = [((9,), 1, 7, dtype) for dtype in (torch.bfloat16, torch.float16, torch.int8, torch.bool)]
    cases += [((5, 4, 3), 2, 9, torch.float64), ((7, 0), 1, 3, torch.float32), ((9000, 64), 1, 4000, torch.float32)]
    for case, is_general in product(cases, (False, comm.rank == 2)):
        with torch.inference_mode(is_general):  # the kernel allocates no inference tensor
            mine, number = term(comm.rank, *case), world.channel.last_number
            dist.all_reduce(mine)
        terms = [term(rank, *case).to_dense() for rank in range(comm.size)]
        assert mine.is_coalesced() and torch.equal(mine.to_dense(), terms[0] + terms[1] + terms[2])
        assert mine.indices().tolist() == mine.clone()._coalesced_(False).coalesce().indices().tolist()
        if case is cases[0] and not comm.allreduce(is_general) and kernel_reads_tensors(world):
            assert world.channel.last_number == number + 1
    with pytest.raises(RuntimeError, match=r"(?s)sparse float32 9.*sparse float32 10"):
        dist.all_reduce(term(0, (9 + comm.rank,), 1, 3, torch.float32))


@pytest.mark.ranks(2)
def test_the_caller_drives_ddps_buckets_at_the_end_of_backward(world, comm, monkeypatch):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1, bias=False))
    monkeypatch.setattr("hpcdl.comm.progress.Engine._has_work", lambda self: False)
    monkeypatch.setattr("hpcdl.comm.backoff.PATIENCE_S", HANG_S)
    for _ in range(3):
        model.zero_grad()
        time.sleep(0.005 * comm.rank)
        model(torch.full((2,), 2.0 * comm.rank)).sum().backward()
        assert model.module.weight.grad.tolist() == [[1, 1]]


@pytest.mark.ranks(2)
def test_the_first_part_of_a_backward_pass_does_not_wait_for_ddps_buckets(world, comm):
    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.body, self.head = (torch.nn.Linear(2, 2, bias=False) for _ in range(2))

        def forward(self, x):
            hidden = self.body(x)
            return self.head(cut := hidden.detach().requires_grad_()).sum(), hidden, cut

    model = torch.nn.parallel.DistributedDataParallel(Model(), bucket_cap_mb=1e-6)
    for _ in range(3):  # the first step has a single bucket
        model.zero_grad()
        loss, hidden, cut = model(torch.full((2,), comm.rank + 1.0))
        with rank_0_first(comm):
            loss.backward()
        hidden.backward(cut.grad)
        assert torch.allclose(model.module.head.weight.grad[0], hidden * 1.5 / (comm.rank + 1))


@pytest.mark.ranks(2)
def test_a_queued_sparse_sum_may_be_driven_in_another_mode_than_that_of_its_call(world, comm, monkeypatch):
    monkeypatch.setattr("hpcdl.comm.progress.Engine._has_work", lambda self: False)
    for is_inference in (True, False):
        with rank_0_first(comm), torch.inference_mode(is_inference):
            x = torch.sparse_coo_tensor([[1, 1, 3]], [1.0, 2.0, 3.0], (5,))
            works = dist.all_reduce(torch.ones(1), async_op=True), dist.all_reduce(x, async_op=True)
        with torch.inference_mode(not is_inference):
            assert all(work.wait() for work in works)
        with torch.inference_mode(is_inference):
            assert x.to_dense().tolist() == [0, 6, 0, 6, 0]


@pytest.mark.ranks(2)
def test_transposed_tensors_of_different_shapes_are_summed_in_c_order(world, comm):
    """The call is made twice, because the second may enter through the kernel's shortcut."""
    for _ in range(2):
        x = torch.arange(6.0).view(2 + comm.rank, -1).T.contiguous().T
        dist.all_reduce(x)
        assert x.flatten().tolist() == [0, 2, 4, 6, 8, 10]


@pytest.mark.ranks(2)
def test_a_broadcast_leaves_the_version_of_the_roots_tensor(world, comm):
    for is_async, step, dtype in product((False, True), (1, 2), (torch.float32, torch.float8_e5m2)):
        x = torch.full((4,), comm.rank + 1.0).to(dtype)[::step]
        version = x._version
        work = dist.broadcast(x, 0, async_op=is_async)
        assert not is_async or work.wait()
        assert x.float().eq(1).all() and (x._version == version) == (comm.rank == 0)


@pytest.mark.ranks(2)
def test_an_argument_in_place_of_the_options_is_honoured_or_refused(world, comm):
    x, out = torch.full((2,), comm.rank + 1.0), torch.zeros(1)
    world.reduce_scatter_single(out, x, dist.ReduceOp.MIN).wait()
    world.allreduce_coalesced([x], dist.ReduceOp.MAX).wait()
    assert x.tolist() == [2, 2] and out == 1
    with pytest.raises(TypeError):
        world.all_gather_single(x, out, "quickly")
    if comm.rank == 0:
        with pytest.raises(dist.DistBackendError, match=r"timed out after 0\.01 s"):
            world.barrier(timedelta(seconds=0.01)).wait()
    comm.Barrier()


@pytest.mark.ranks(2)
def test_wait_tensor_waits_for_a_tracked_call_and_nothing_stays_registered(world, comm):
    native, whole = torch._C._distributed_c10d, torch.ones(6)
    before = native._get_work_registry_size()
    native._set_allow_inflight_collective_as_graph_input(True)
    try:
        for wait in ("wait_tensor", "work"):
            if comm.rank:
                comm.Barrier()
            first, second = (dist.all_reduce(half, async_op=True) for half in whole.fill_(1).chunk(2))
            message = (dist.irecv if comm.rank == 0 else dist.isend)(note := torch.tensor([comm.rank]), 1 - comm.rank)
            if comm.rank == 0:
                assert not first.is_completed()
                comm.Barrier()
            if wait == "work":
                assert first.wait() and second.wait() and message.wait()
            else:
                torch.ops._c10d_functional.wait_tensor(whole)
                torch.ops._c10d_functional.wait_tensor(note)
            assert whole.tolist() == [2] * 6 and note == 1
            assert native._get_work_registry_size() == before and not backend.work._tracked
    finally:
        native._set_allow_inflight_collective_as_graph_input(False)


def test_a_blocking_call_runs_after_a_work_that_gives_it_its_input(world, comm):
    mine = torch.ones(2)
    for _ in range(3):
        time.sleep(0.005 * comm.rank)
        dist.all_reduce(mine.fill_(1), async_op=True)
        dist.all_reduce(mine)
        assert mine.tolist() == [comm.size**2] * 2


@pytest.mark.ranks(2)
def test_a_call_from_another_thread_waits_for_one_that_is_starting(world, comm, monkeypatch):
    from hpcdl.torch.backend import dispatch

    mine, works, start = torch.ones(2), [], dispatch.shortcut_for
    dist.all_reduce(torch.ones(2))

    def start_while_another_thread_calls(*arguments):
        monkeypatch.undo()
        thread = Thread(target=lambda: works.append(dist.broadcast(mine, 0, async_op=True)))
        thread.start()
        thread.join()
        begun = start(*arguments)
        comm.Barrier()
        return begun

    if comm.rank == 0:
        monkeypatch.setattr(dispatch, "shortcut_for", start_while_another_thread_calls)
        dist.all_reduce(mine)
        works[0].wait()
    else:
        comm.Barrier()
        dist.all_reduce(mine)
        dist.broadcast(mine.zero_(), 0)
    assert mine.tolist() == [2, 2]


@pytest.mark.ranks(2)
def test_a_short_work_reaches_the_others_at_its_call(world, comm, monkeypatch):
    if world.channel.board is None:
        pytest.skip("the ranks do not share memory")
    world.set_timeout(timedelta(seconds=HANG_S))
    monkeypatch.setattr("hpcdl.comm.progress.Engine._has_work", lambda self: False)
    mine = torch.ones(2)
    work = dist.all_reduce(mine, async_op=comm.rank == 0)
    comm.Barrier()
    assert (work is None or work.wait()) and mine.tolist() == [2, 2]
