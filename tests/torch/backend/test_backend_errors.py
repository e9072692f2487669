"""What goes wrong in a process group reaches whoever asks for the result, and says what it was."""

from __future__ import annotations

import time
from collections.abc import Callable
from datetime import timedelta
from typing import Any
from unittest.mock import Mock

import pytest
from conditions import once_all_wait, stop_clock
from limits import HANG_S
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
import torch.distributed._functional_collectives as functional  # noqa: E402
from torch import Tensor, nn  # noqa: E402
from torch.nn.parallel import DistributedDataParallel  # noqa: E402

from hpcdl import HpcdlError, MismatchError, UnsupportedArrayError, settings  # noqa: E402
from hpcdl.torch import backend, monitored_barrier  # noqa: E402
from hpcdl.torch.backend import monitored  # noqa: E402
from hpcdl.torch.backend.rendezvous import wait_for_members  # noqa: E402

pytestmark = [pytest.mark.ranks(3), pytest.mark.filterwarnings("ignore::FutureWarning")]


def together(comm: MPI.Intracomm, notify=()) -> None:
    """A barrier outside the group. The ranks in `notify` get a message once this rank is in here."""
    for rank in notify:
        comm.send(None, rank)
    request = comm.Ibarrier()
    while not request.Test():
        time.sleep(0.001)


WAYS: dict[str, Callable[[Tensor], Any]] = {
    "call": lambda x: dist.all_reduce(x),
    "wait": lambda x: dist.all_reduce(x, async_op=True).wait(),
    "result": lambda x: dist.all_reduce(x, async_op=True).result(),
    "future": lambda x: dist.all_reduce(x, async_op=True).get_future().wait(),
    "callback": lambda x: dist.all_reduce(x, async_op=True).get_future().then(lambda f: f.value()[0] + 1).wait(),
    "functional": lambda x: functional.wait_tensor(functional.all_reduce(x, "sum", dist.group.WORLD)),
    "coalesced": lambda x: dist.all_reduce_coalesced([x], async_op=True).wait(),
}


@pytest.mark.ranks(2)  # a functional collective's first use imports torch's compiler, for seconds
def test_ranks_that_disagree_all_get_the_error_by_whatever_way_they_ask(world: Any, comm: MPI.Intracomm) -> None:
    for way, ask in WAYS.items():
        with pytest.raises((MismatchError, RuntimeError), match="the ranks do not call the same collective") as error:
            ask(torch.ones(3 + comm.rank))
        assert "float32 3" in str(error.value) and "float32 4" in str(error.value), way
        mine = torch.ones(3)  # nothing has moved, and the group is as good as before
        dist.all_reduce(mine)
        assert mine.tolist() == [comm.size] * 3
    work = dist.all_reduce(torch.ones(1 + comm.rank), async_op=True)
    for _ in range(2):  # it keeps the error
        with pytest.raises(MismatchError):
            work.wait()
    assert work.is_completed() and not work.is_success() and isinstance(work.exception(), MismatchError)


def test_an_error_in_the_reduction_of_gradients_comes_out_of_backward(world: Any, comm: MPI.Intracomm) -> None:
    model = DistributedDataParallel(nn.Linear(3, 2))
    if comm.rank == 0:  # the others do something else
        with pytest.raises(RuntimeError, match="the ranks do not call the same collective"):
            model(torch.ones(1, 3)).sum().backward()
    else:
        model(torch.ones(1, 3))
        with pytest.raises(MismatchError):
            dist.all_reduce(torch.ones(1))


def ones(*shape: int, dtype: Any = torch.float32) -> Tensor:
    return torch.ones(shape, dtype=dtype)


# What is called on a group of three ranks, the error, and words of it.
REFUSED: list[tuple[Callable[[Any], Any], type[Exception], str]] = [
    (lambda g: g.allreduce([ones(2, dtype=torch.bool)], dist.ReduceOp.AVG), UnsupportedArrayError, "mean of bool"),
    (lambda g: g.allreduce([ones(2)], dist.ReduceOp.BOR), UnsupportedArrayError, "bor"),
    (
        lambda g: g.allreduce([ones(2, dtype=torch.complex64)], dist.ReduceOp.MAX),
        UnsupportedArrayError,
        "complex numbers have no order",
    ),
    (lambda g: g.allreduce([ones(2).to(torch.float8_e5m2)]), UnsupportedArrayError, "float8_e5m2"),
    (lambda g: g.allreduce([ones(1).expand(4)]), UnsupportedArrayError, "share memory"),
    (lambda g: g._reduce_scatter_base(ones(2), ones(9)), ValueError, "of which this one gets"),
    (lambda g: g.all_to_all_single(ones(4), ones(4)), ValueError, "rows"),
    (lambda g: g.all_to_all_single(ones(3), ones(3), [2] * 3, [2] * 3), ValueError, "split sizes"),
    (lambda g: g.alltoall([ones(1)], [ones(1)]), ValueError, "one for each of the"),
    (lambda g: g.gather([], [ones(1)], 3), ValueError, "not in the group"),
    (lambda g: g.allreduce([ones(1)] * 2), ValueError, "one tensor"),
    (lambda g: g.send([ones(1)], 0, -1), ValueError, "tag must be between 0 and"),
]


def test_what_cannot_be_served_is_refused(world: Any) -> None:
    for call, kind, words in REFUSED:
        with pytest.raises(kind, match=words):
            call(world).wait()
        dist.barrier()


def test_what_one_rank_alone_must_refuse_all_refuse(
    world: Any, comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch
) -> None:
    if comm.rank == 1:
        monkeypatch.setattr(torch, "cat", Mock(side_effect=RuntimeError("not enough memory")))
    with pytest.raises(UnsupportedArrayError, match="RuntimeError: not enough memory"):
        dist.reduce_scatter(ones(1), [ones(1)] * 3)
    monkeypatch.undo()
    with pytest.raises(ValueError, match="a rank cannot take part in this collective, so none does"):
        dist.reduce_scatter_tensor(ones(2 + comm.rank // 2), ones(6))
    with pytest.raises(ValueError, match="a rank cannot take part in this collective, so none does"):
        dist.all_to_all_single(ones(3), ones(3), [1] * 3 if comm.rank else [0])

    def gather(x: torch.Tensor) -> torch.Tensor:
        dist.all_gather_into_tensor(ones(6), x)
        return x

    with pytest.raises(UnsupportedArrayError):  # under vmap a tensor has no storage
        gather(ones(2)) if comm.rank else torch.vmap(gather)(torch.ones(4, 2))
    dist.barrier()


# ---- too late ------------------------------------------------------------------------------------------------------


def test_a_timeout_names_the_rank_that_has_not_come(world: Any, comm: MPI.Intracomm, monkeypatch) -> None:
    dist.barrier()
    world.set_timeout(timedelta(seconds=1))  # now: a start may take longer
    stop_clock(monkeypatch, "hpcdl.torch.backend.progress")
    with once_all_wait(comm, lambda: setattr(backend.progress, "time", time), absent=2):
        if comm.rank < 2:
            comm.recv(source=2)
            with pytest.raises(dist.DistBackendError) as error:
                dist.all_reduce(ones(3))
            text = str(error.value)
            assert "timed out after 1 s" in text and "allreduce sum of float32 3" in text
            assert "rank 2 (" in text and "has not entered it" in text and "in together at" in text
            assert "rank 0 (" not in text and "rank 1 (" not in text
            with pytest.raises(dist.DistBackendError, match="cannot be used any more"):
                dist.barrier()
        together(comm, notify=[0, 1] * (comm.rank == 2))


def test_who_waits_for_less_long_gets_an_error_and_the_work_goes_on(world: Any, comm: MPI.Intracomm) -> None:
    mine = ones(3)
    if comm.rank == 0:
        work = dist.all_reduce(mine, async_op=True)
        with pytest.raises(
            dist.DistBackendError, match=r"(?s)not complete after 0\.2 s, and still running: .*has not entered it"
        ):
            work.wait(timedelta(seconds=0.2))
        together(comm)
        work.wait()
    else:
        together(comm)
        dist.all_reduce(mine)
    assert mine.tolist() == [3] * 3
    if comm.rank == 0:  # but a call may have a timeout of its own
        with pytest.raises(dist.DistBackendError, match=r"timed out after 0\.2 s.* in barrier"):
            world.barrier(timeout=timedelta(seconds=0.2)).wait()
    together(comm)


def test_a_message_that_does_not_come_says_what_the_others_do(world: Any, comm: MPI.Intracomm) -> None:
    world.set_timeout(timedelta(seconds=0.2))
    if comm.rank == 0:
        said = r"(?s)timed out .*recv of float32 2 from rank 1, tag 7.*together"
        comm.recv(source=1)
        with pytest.raises(dist.DistBackendError, match=said):
            dist.recv(ones(2), 1, tag=7)
    together(comm, notify=[0] * (comm.rank == 1))


def test_a_timeout_reaches_cpp(world: Any, comm: MPI.Intracomm) -> None:
    model = DistributedDataParallel(nn.Linear(3, 2))
    loss = model(ones(1, 3)).sum()
    world.set_timeout(timedelta(seconds=0.5))
    if comm.rank == 0:
        with pytest.raises(RuntimeError, match=r"timed out after 0\.5 s"):
            loss.backward()
    together(comm)


@pytest.mark.ranks(3)
def test_a_monitored_barrier_after_rank_0_has_ended_names_the_other_ended_ranks(world, comm, monkeypatch):
    if comm.rank == 2:
        ended = {0: "rank 0 has ended", 1: "rank 1 is gone"}
        with monkeypatch.context() as patch:
            patch.setattr(type(world), "absent", lambda _, rank: ended.get(rank, ""))
            with pytest.raises(RuntimeError, match=r"^rank 0 has ended, .*; rank 1 is gone$"):
                monitored_barrier()


def test_a_monitored_barrier_names_who_is_missing(world: Any, comm: MPI.Intracomm, monkeypatch) -> None:
    monkeypatch.setattr(monitored, "GRACE_S", HANG_S)
    monitored_barrier()
    missed = "rank 2 did not enter monitored_barrier"
    for everybody in (False, True):
        if comm.rank == 2:
            together(comm)
            with pytest.raises(dist.DistBackendError, match=missed):
                monitored_barrier(timeout=timedelta(seconds=HANG_S))
        else:
            if comm.rank == 0:
                world.channel.wire.Probe(1, monitored.ARRIVAL_TAG)
            with pytest.raises(dist.DistBackendError, match=f"{missed} within 1 s"):
                monitored_barrier(timeout=timedelta(seconds=1), wait_all_ranks=everybody)
            together(comm)
        monitored_barrier()
    with pytest.raises(ValueError, match="for gloo use"):
        monitored_barrier(dist.ProcessGroup(0, 1))


# ---- groups that are not made --------------------------------------------------------------------------------------


def test_ranks_and_backends_that_do_not_fit_are_refused(
    begin: Callable[..., Any], comm: MPI.Intracomm, monkeypatch
) -> None:
    with pytest.raises(HpcdlError, match=f"MPI knows it as rank {comm.rank} of 3: give init_process_group"):
        begin(rank=(comm.rank + 1) % 3)
    # Else a refused rank leaves gloo while others are still connecting, and they wait until gloo's timeout.
    monkeypatch.setenv("TORCH_GLOO_LAZY_INIT", "1")
    for mixed in "cpu:hpcdl,cuda:gloo", "cpu:gloo,cuda:hpcdl":
        with pytest.raises((ValueError, RuntimeError), match=r"cannot be mixed with another \(.*:gloo\)"):
            begin(mixed)
    begin("cpu:hpcdl,cuda:hpcdl")


def test_options_that_do_not_fit_are_refused(world: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(TypeError, match=r"hpcdl\.torch\.backend\.options"):
        dist.new_group(pg_options={"algorithm": "ring"})
    with pytest.raises(ValueError, match="rong"):
        dist.new_group(pg_options=backend.options(algorithm="rong"))
    monkeypatch.setattr(settings, "ALGORITHM", "quick")
    with pytest.raises(ValueError, match="quick"):
        dist.new_group()


def test_a_member_that_does_not_come_is_named(world: Any, comm: MPI.Intracomm) -> None:
    if comm.rank == 0:
        with pytest.raises(dist.DistBackendError, match="missing are 1"):
            dist.new_group([0, 1], timeout=timedelta(seconds=0.2))
    together(comm)


def test_waiting_for_a_late_member_polls_one_key_and_a_second_try_counts_once() -> None:
    store, members, asked = dist.HashStore(), range(100, 140), []

    class Counting:
        add, set = store.add, store.set  # and no wait, which logs when it runs out

        def check(self, keys: list[str]) -> bool:
            asked.append(keys)
            return store.check(keys)

    for rank in [*range(39), 0, 0]:
        with pytest.raises(dist.DistBackendError, match=r"missing are .*139$"):
            wait_for_members(Counting(), "late", rank, members, 0)
    assert max(map(len, asked)) == 1
    asked.clear()
    wait_for_members(Counting(), "late", 39, members, 0)
    assert len(asked) == 1 and store.check(asked[0])


def test_an_aborted_group_gives_up_what_is_under_way(world: Any, comm: MPI.Intracomm) -> None:
    group = dist.new_group()
    if comm.rank == 0:
        work = dist.all_reduce(ones(1), group=group, async_op=True)
        group.abort()
        with pytest.raises(dist.DistBackendError, match="was aborted"):
            work.wait()
    together(comm)


def test_a_store_that_is_lost_while_one_waits_is_named() -> None:
    class Lost:
        def add(self, key: str, amount: int) -> int:
            return 1

        def check(self, keys: object) -> None:
            raise dist.DistNetworkError("Broken pipe")

    with pytest.raises(dist.DistBackendError, match="process group of the ranks 0, 1: the rendezvous store is"):
        wait_for_members(Lost(), "0", 0, [0, 1], 600)


@pytest.mark.parametrize("async_op", [False, True])
def test_a_group_is_unusable_after_an_interrupt_at_the_start_of_a_short_call(world, comm, monkeypatch, async_op):
    dist.all_reduce(ones(1))
    together(comm)  # the report of an interrupt would fail a rank that is still in that call
    monkeypatch.setattr("hpcdl.comm.progress.Engine._has_work", lambda self: False)
    monkeypatch.setattr("hpcdl.torch.backend.dispatch.shortcut_for", Mock(side_effect=KeyboardInterrupt))
    with pytest.raises(KeyboardInterrupt):
        dist.all_reduce(ones(1), async_op=async_op).wait()
    monkeypatch.undo()
    with pytest.raises(dist.DistBackendError, match="cannot be used any more"):
        dist.all_reduce(ones(1))
