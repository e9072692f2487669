"""A grouped all-reduce is the all-reduce of each of its tensors."""

from __future__ import annotations

from random import Random
from typing import Any

import pytest
from mpi4py import MPI

import hpcdl
from hpcdl.errors import MismatchError, UnsupportedArrayError

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.torch.grouped import grouped_allreduce, grouped_iallreduce, poll  # noqa: E402

pytestmark = pytest.mark.ranks(2)


def mixture(rank: int) -> list[Any]:
    """Small integers, so that sums are exact, in all sorts of types, shapes and layouts."""
    random = torch.Generator().manual_seed(rank)

    def some(*shape: int) -> Any:
        return torch.randint(-9, 9, shape, generator=random).float()

    images = some(2, 3, 4, 5).to(memory_format=torch.channels_last)
    floats = [some(1), some(2), some(5), some(0), some(4, 6).t(), some(8, 9)[::2, 1::3], images, some(1)[0]]
    others = [some(3).double(), some(2, 0, 3).double(), some(3, 3).long(), some(3) + 1j * some(3)]
    return [*floats, *others, torch.nn.Parameter(some(4)), some(7).to(torch.bfloat16)]


@pytest.mark.ranks(1, 2, 3)
@pytest.mark.parametrize("algorithm", ["auto", "native"])
@pytest.mark.thorough(but="auto-np3")
@pytest.mark.exhaustive(only="np2")
def test_every_tensor_gets_its_own_sum_in_its_own_layout(comm: MPI.Intracomm, algorithm: str) -> None:
    each_rank = [mixture(rank) for rank in range(comm.size)]
    if algorithm == "native":  # MPI cannot add bfloat16
        each_rank = [tensors[:-1] for tensors in each_rank]
    expected = [sum(those[1:], those[0]).detach() for those in zip(*each_rank, strict=True)]
    tensors = each_rank[comm.rank]
    looks = [(each.data_ptr(), each.stride(), each.dtype) for each in tensors]
    given = grouped_allreduce(tensors, comm, algorithm=algorithm)
    assert all(one is its for one, its in zip(tensors, given, strict=True))
    assert looks == [(each.data_ptr(), each.stride(), each.dtype) for each in tensors]
    assert all(torch.equal(each.detach(), wanted) for each, wanted in zip(tensors, expected, strict=True))


def test_short_and_empty_tensors_are_right(comm: MPI.Intracomm) -> None:
    for lengths in ((1, 2, 3, 5, 0), (0, 5, 3, 2, 1), (0, 0), ()):
        given = grouped_allreduce([torch.arange(n) + 10 * comm.rank for n in lengths], comm, op="max")
        assert [each.tolist() for each in given] == [[e + 10 for e in range(n)] for n in lengths]


def test_the_tensors_of_a_type_travel_as_one(comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    lengths, allreduce = [], hpcdl.allreduce
    monkeypatch.setattr(hpcdl, "allreduce", lambda x, *a, **k: (lengths.append(len(x)), allreduce(x, *a, **k)))
    grouped_allreduce([torch.ones(n, dtype=kind) for n in (1, 2, 3) for kind in (torch.float32, torch.int64)], comm)
    assert lengths == [6, 6]


def test_groups_that_differ_are_refused_by_all(comm: MPI.Intracomm) -> None:
    tensors = [torch.ones(2, 3), torch.ones(4)]
    for others, options in (
        ([torch.ones(3, 2), torch.ones(4)], {}),  # as many elements of each type
        ([torch.ones(4), torch.ones(2, 3)], {}),
        ([torch.ones(2, 3), torch.ones(4).long()], {}),
        ([], {}),
        (tensors, {"op": "max"}),
    ):
        with pytest.raises(MismatchError, match=r"rank 0|allreduce") as raised:
            grouped_allreduce(others if comm.rank else tensors, comm, **(options if comm.rank else {}))
        assert len(set(comm.allgather(str(raised.value)))) == 1
    assert all((each == 1).all() for each in tensors)
    assert float(grouped_allreduce([torch.ones(1)], comm)[0]) == 2


def test_what_one_rank_cannot_serve_is_refused_by_all(comm: MPI.Intracomm) -> None:
    good = torch.ones(3)
    for wrong, options, error, words in (
        ("text", {}, TypeError, "'tensor 1' is of type str"),
        (good.to_sparse(), {}, TypeError, "'tensor 1' is not a dense tensor"),
        (torch.ones(1).expand(3), {}, TypeError, "'tensor 1' is expanded"),
        (good.long(), {"op": "mean"}, UnsupportedArrayError, "mean"),
        (good, {"algorithm": "quick"}, ValueError, "quick"),
    ):
        with pytest.raises(error, match=words):
            grouped_allreduce([torch.ones(2), wrong if options or comm.rank == 1 else good], comm, **options)
        assert float(grouped_allreduce([torch.ones(1)], comm)[0]) == 2


@pytest.mark.ranks(2, 3)
@pytest.mark.exhaustive(only="np2")
def test_what_is_in_flight_together_does_not_meet(comm: MPI.Intracomm) -> None:
    groups = [[torch.full((n,), comm.rank + n), torch.full((n, 2), comm.rank + 0.5)] for n in range(1, 5)]
    works = [grouped_iallreduce(group, comm) for group in groups]
    single = torch.ones(3)
    one = hpcdl.iallreduce(single, comm)
    assert grouped_allreduce([torch.ones(2)], comm)[0].tolist() == [comm.size] * 2
    total = sum(range(comm.size))
    for n in (4, 2, 1, 3):
        works[n - 1].wait()
        longs, floats = groups[n - 1]
        assert longs.tolist() == [total + n * comm.size] * n
        assert (floats == total + comm.size / 2).all()
        assert poll(works[n - 1])
    assert one.result() is single and single.tolist() == [comm.size] * 3


@pytest.mark.parametrize("algorithm", ["auto", "native"])
@pytest.mark.thorough(but="auto")
def test_a_started_group_gives_what_the_blocking_call_does(comm: MPI.Intracomm, algorithm: str) -> None:
    tensors = mixture(comm.rank)[:-1]
    work = grouped_iallreduce(tensors, comm, algorithm=algorithm)
    while not poll(work):
        pass
    torch.testing.assert_close(work.result(), grouped_allreduce(mixture(comm.rank)[:-1], comm), rtol=0, atol=0)
    assert all(one is its for one, its in zip(tensors, work.result(), strict=True))


def test_starting_a_group_waits_for_nobody_and_errors_reach_all(comm: MPI.Intracomm) -> None:
    grouped_iallreduce([], comm).wait()
    if comm.rank == 1:
        comm.recv(source=0)
    groups = (
        [torch.ones(2), torch.ones(2).long()],
        [torch.ones(1 + comm.rank)],
        ["text" if comm.rank else torch.ones(1)],
    )
    good, differing, wrong, last = (grouped_iallreduce(each, comm) for each in (*groups, [torch.ones(3)]))
    if comm.rank == 0:
        comm.send("started", dest=1)
    assert last.result()[0].tolist() == [2] * 3 and good.result()[1].tolist() == [2] * 2
    with pytest.raises(MismatchError, match=r"float32 \(2,\)"):
        differing.wait()
    with pytest.raises(UnsupportedArrayError, match="'tensor 0' is of type str"):
        wrong.wait()


@pytest.mark.parametrize("is_blocking", [True, False])
def test_memory_that_is_in_several_batches_is_summed_once(
    comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch, is_blocking: bool
) -> None:
    monkeypatch.setattr("hpcdl.torch.packing.BATCH_BYTES", 64)
    monkeypatch.setattr("hpcdl.torch.packing.ALONE_BYTES", 96)
    random = Random(0)
    for _ in range(20):
        weight = torch.arange(24.0).reshape(4, 6) * (comm.rank + 1)
        as_complex = torch.view_as_complex(weight.view(12, 2))
        views = [weight, weight.t(), weight[1], weight[:, 2], weight[::2, 1::2], torch.ones(20), as_complex]
        tensors = [weight, *random.choices(views, k=3)]
        random.shuffle(tensors)
        grouped_allreduce(tensors, comm) if is_blocking else grouped_iallreduce(tensors, comm).wait()
        assert weight.flatten().tolist() == [3 * number for number in range(24)]
    flat = torch.ones(24)
    tied = [flat[:16], flat[8:]]  # just two batches
    grouped_allreduce(tied, comm) if is_blocking else grouped_iallreduce(tied, comm).wait()
    assert (flat == 2).all()


def test_views_without_a_common_element_are_not_copied(comm: MPI.Intracomm, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("hpcdl.torch.packing.BATCH_BYTES", 16)
    monkeypatch.setattr(torch.Tensor, "clone", None)
    flat, matrix = torch.ones(12), torch.ones(4, 3)
    grouped_allreduce([*flat.chunk(3), *matrix.t()], comm)
    assert (flat == 2).all() and (matrix == 2).all()
