"""A process group refuses wrong arguments, and calls on which its ranks differ, and stays usable."""

import re

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402
from torch import ones  # noqa: E402

from hpcdl import MismatchError, UnsupportedArrayError  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning")]

Op = dist.ReduceOp
LARGEST_TAG = MPI.COMM_WORLD.Get_attr(MPI.TAG_UB)


def several(*lengths, dtype=torch.float32):
    return [ones(length, dtype=dtype) for length in lengths]


def assert_refused(group, kind, table):
    """Each row is a call and a pattern of its error."""
    wrong = []
    for number, (call, pattern) in enumerate(table):
        try:
            call().wait()
            wrong.append((number, pattern, "no error"))
        except Exception as error:
            if not (isinstance(error, kind) and re.search(pattern, str(error), re.DOTALL)):
                wrong.append((number, pattern, repr(error)))
    assert wrong == []
    group.allreduce(x := ones(1)).wait()
    assert x == 2


def test_a_rank_or_tag_out_of_range_is_refused(world):
    for rank in (-1, 2):
        calls = [
            lambda rank=rank: world.send(ones(1), rank),
            lambda rank=rank: world.recv(ones(1), rank),
            lambda rank=rank: world.gather([], ones(1), rank),
            lambda rank=rank: world.scatter(ones(1), [], rank),
        ]
        assert_refused(world, ValueError, [(call, f"rank {rank} is not in the group, which has 2") for call in calls])
    for tag in (-1, LARGEST_TAG + 1):
        calls = [
            lambda tag=tag: world.send(ones(1), 0, tag),
            lambda tag=tag: world.recv(ones(1), 0, tag),
            lambda tag=tag: world.recv_anysource(ones(1), tag),
        ]
        assert_refused(world, ValueError, [(call, f"between 0 and {LARGEST_TAG} .*got {tag}") for call in calls])


def test_a_list_with_too_few_or_too_many_tensors_is_refused(world):
    def table(count):
        wrong, right, holds = several(*[1] * count), several(1, 1), f"holds {count} tensors.* the 2 ranks"
        return [
            (lambda: world.allgather(wrong, ones(1)), f"outputs {holds}"),
            (lambda: world.gather(wrong, ones(1), 1), f"gather_list on the root {holds}"),
            (lambda: world.scatter(ones(1), wrong, 1), f"scatter_list on the root {holds}"),
            (lambda: world.reduce_scatter(ones(1), wrong), f"input_list {holds}"),
            (lambda: world.alltoall(wrong, right), f"outputs {holds}"),
            (lambda: world.alltoall(right, wrong), f"inputs {holds}"),
            (lambda: world.all_gather_single_coalesced(several(2, 2), wrong), "shorter|longer"),
            (lambda: world.allgather_coalesced([right, wrong], right[:count]), "shorter|longer"),
        ]

    others = [
        (lambda: world.allreduce([]), "one tensor, got 0"),
        (lambda: world.allgather([several(1, 1)] * 2, ones(1)), "one list of tensors, got 2"),
    ]
    assert_refused(world, ValueError, table(1) + table(3) + others)


def test_an_output_that_does_not_fit_the_ranks_own_input_is_refused(world, comm):
    def table(length, dtype, name):
        one, two = ones(length, dtype=dtype), several(length, length, dtype=dtype)
        misfit, share = f"own input is float32 2, but its output is {name} {length}", f"the output {length} of {dtype}"
        return [
            (lambda: world.allgather(two, ones(2)), misfit),
            (lambda: world.gather(two, ones(2), 1), misfit),
            (lambda: world.scatter(one, several(2, 2), 1), misfit),
            (lambda: world.alltoall(two, several(2, 2)), misfit),
            (lambda: world.all_to_all_single(torch.cat(two), ones(4)), misfit),
            (lambda: world.reduce_scatter(one, several(2, 2)), share),
            (lambda: world.reduce_scatter_single(one, ones(4)), share),
        ]

    rows = table(1, torch.float32, "float32") + table(3, torch.float32, "float32") + table(2, torch.int32, "int32")
    rows.append((lambda: world.gather_single(ones(3), ones(2), 1), r"viewed as \(2, 2\), got the shape \(3,\)"))
    rows.append((lambda: world.allgather(several(1, 1), ones(()).int()), r"own input is int32 \(\), but"))
    assert_refused(world, ValueError, rows)


def test_splits_that_do_not_cut_the_tensor_are_refused(world):
    def table(splits):
        said = rf"are {re.escape(str(splits))}: there must be 2.* the 4 rows"
        return [
            (lambda: world.all_to_all_single(ones(4), ones(4), splits, [2, 2]), f"output {said}"),
            (lambda: world.all_to_all_single(ones(4), ones(4), [2, 2], splits), f"input {said}"),
        ]

    rows = [row for splits in ([4], [2, 2, 0], [2, 1], [2, 3], [5, -1]) for row in table(splits)]
    rows.append((lambda: world.all_to_all_single(ones(4), ones(5)), "input has 5 rows, which 2 ranks cannot share"))
    rows.append((lambda: world.all_to_all_single(ones(5), ones(4)), "output has 5 rows, which 2 ranks cannot share"))
    assert_refused(world, ValueError, rows)


def test_unsupported_tensors_are_refused(world, comm):
    halves, sparse, meta = ones(2, dtype=torch.complex32), torch.eye(2).to_sparse(), ones(2, device="meta")
    rows = [
        (lambda: world.allreduce(halves, Op.MAX), "complex32 supports only sum and mean, not max"),
        (lambda: world.reduce(halves, 0, Op.PRODUCT), "complex32 supports only sum and mean, not prod"),
        (lambda: world.allreduce(torch.eye(2).to_sparse_csr()), "sum of a tensor of layout torch.sparse_csr"),
        (lambda: world.allreduce(sparse, Op.PRODUCT), "prod of a tensor of layout torch.sparse_coo"),
        (lambda: world.send(sparse, 1 - comm.rank), "only dense tensors"),
        (lambda: world.recv(sparse, 1 - comm.rank), "only dense tensors"),
        (lambda: world.send(meta, 1 - comm.rank), "meta"),
    ]
    assert_refused(world, UnsupportedArrayError, rows)


def test_ranks_that_differ_in_type_root_or_call_all_raise_even_if_the_bytes_would_fit(world, comm):
    me, dtype = comm.rank, (torch.float32, torch.int32)[comm.rank]
    integers, types = (torch.int32, torch.int64)[me], "float32.*int32"

    def typed(*lengths):
        return several(*lengths, dtype=dtype)

    rows = [
        (lambda: world.gather(typed(1, 1), typed(1), 0), types),
        (lambda: world.scatter(typed(1), typed(1, 1), 0), types),
        (lambda: world.alltoall(typed(1, 1), typed(1, 1)), types),
        (lambda: world.all_to_all_single(*typed(2, 2)), types),
        (lambda: world.allgather(typed(1, 2), typed(1 + me)), types),
        (lambda: world.allgather(several(1, 2 + me), ones(1 + 2 * me)), r"1\+2.*1\+3"),
        (lambda: world.gather(several(1, 1), ones(1), me), "to 0.*to 1"),
        (lambda: world.scatter(ones(1), several(1, 1), me), "from 0.*from 1"),
        (lambda: world.allreduce(ones(1, dtype=integers), Op.AVG), "int32.*int64"),
        (lambda: world.allreduce(torch.eye(2).to_sparse(1 + me)), "1 dimensions.*2 dimensions"),
        (lambda: world.barrier() if me else world.allreduce(ones(1)), "allreduce.*barrier"),
    ]
    assert_refused(world, MismatchError, rows)
