"""Every collective method of a process group, with each op, layout and form of its arguments, against arithmetic."""

from collections.abc import Callable
from datetime import timedelta
from functools import partial
from itertools import product
from typing import NamedTuple

import pytest
from limits import HANG_S
from turns import rank_0_first

torch = pytest.importorskip("torch", reason="torch is not installed")

import torch.distributed as dist  # noqa: E402

from hpcdl.diagnostics import record  # noqa: E402
from hpcdl.torch.private import allgather_options, tensors_in  # noqa: E402

pytestmark = [pytest.mark.ranks(3), pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::UserWarning")]

Op = dist.ReduceOp
RANKS, ROOT = range(3), 1


class Call(NamedTuple):
    method: Callable
    arguments: Callable
    """Makes the method's leading arguments from the lists of outputs and inputs."""
    options: type
    outputs: list
    inputs: list
    expected: list
    is_written: bool = True

    def start(self, *, is_async=True, op=Op.SUM):
        options = self.options()
        for name, value in {"asyncOp": is_async, "reduceOp": op, "rootRank": ROOT}.items():
            if hasattr(options, name):
                setattr(options, name, value)
        return self.method(*self.arguments(self.outputs, self.inputs), options)

    def is_right(self):
        return values(self.outputs) == values(self.expected)


def wide(tensor):
    return tensor.detach().to(torch.complex128 if tensor.is_complex() else torch.float64)


def values(tensors):
    return [wide(each).resolve_conj().resolve_neg().tolist() for each in tensors]


def numbers(dtype, rank, part=0, rows=2):
    """Multiples of 3 below 100, which differ by rank and part. Their sum overflows int8, and their mean is exact."""
    x = 3.0 * (1 + (torch.arange(2 * rows).view(rows, 2) * 7 + 11 * rank + 5 * part) % 31)
    return (torch.complex(x, 3 - x) if dtype.is_complex else x).to(dtype)


def reductions(group, dtype=torch.float32, combine=sum):
    """Return the calls that reduce, by the name that the profiler shows and a remark."""
    me, x, zeros = group.rank(), partial(numbers, dtype), partial(torch.zeros, dtype=dtype)

    def total(part=0, rows=2):
        return combine([wide(x(rank, part, rows)) for rank in RANKS]).to(dtype)

    def whole(first=0):
        return torch.cat([x(me, first + to) for to in RANKS])

    scatter, is_root = dist.ReduceScatterOptions, me == ROOT
    # fmt: off
    return {
        "all_reduce": Call(group.allreduce, lambda o, i: [o], dist.AllreduceOptions, [x(me)], [], [total()]),
        "all_reduce_coalesced": Call(group.allreduce_coalesced, lambda o, i: [o], dist.AllreduceCoalescedOptions,
            [x(me), x(me, 1, 3)], [], [total(), total(1, 3)]),
        "reduce": Call(group.reduce, lambda o, i: [o], dist.ReduceOptions,
            [x(me)], [], [total() if is_root else x(me)], is_root),
        "reduce_scatter": Call(group.reduce_scatter, lambda o, i: [o, [i]], scatter,
            [zeros(2, 2)], [x(me, to) for to in RANKS], [total(me)]),
        "reduce_scatter uneven": Call(group.reduce_scatter, lambda o, i: [o, [i]], scatter,
            [zeros(me + 1, 2)], [x(me, to, to + 1) for to in RANKS], [total(me, me + 1)]),
        "reduce_scatter_single": Call(group.reduce_scatter_single, lambda o, i: [*o, *i], scatter,
            [zeros(2, 2)], [whole()], [total(me)]),
        "reduce_scatter_single_coalesced": Call(group.reduce_scatter_single_coalesced, lambda o, i: [o, i], scatter,
            [zeros(2, 2), zeros(2, 2)], [whole(), whole(3)], [total(me), total(3 + me)]),
    }
    # fmt: on


def moves(group, dtype=torch.float32):
    """Return the calls that only move data."""
    me, x, gather = group.rank(), partial(numbers, dtype), allgather_options()
    every, others = [x(rank) for rank in RANKS], [x(rank, 1, 3) for rank in RANKS]
    uneven = [x(rank, 0, rank + 1) for rank in RANKS]
    sent, received = [x(me, to) for to in RANKS], [x(rank, me) for rank in RANKS]
    sent_rows, received_rows = [1 + me + 2 * to for to in RANKS], [1 + rank + 2 * me for rank in RANKS]
    sent_uneven = [x(me, to, sent_rows[to]) for to in RANKS]
    received_uneven = [x(rank, me, received_rows[rank]) for rank in RANKS]
    is_root, cat = me == ROOT, torch.cat

    def call(method, arguments, options, inputs, expected):
        outputs = [torch.zeros_like(each) for each in expected]
        return Call(method, arguments, options, outputs, [each.clone() for each in inputs], expected)

    # fmt: off
    return {
        "broadcast": Call(group.broadcast, lambda o, i: [o], dist.BroadcastOptions,
            [x(me)], [], [x(ROOT)], not is_root),
        "all_gather": call(group.allgather, lambda o, i: [[o], i], gather, [x(me)], every),
        "all_gather uneven": call(group.allgather, lambda o, i: [[o], i], gather, [uneven[me]], uneven),
        "all_gather_single": call(group.all_gather_single, lambda o, i: [*o, *i], gather, [x(me)], [cat(every)]),
        "all_gather_coalesced": call(group.allgather_coalesced, lambda o, i: [[o[r::3] for r in RANKS], i], gather,
            [every[me], others[me]], every + others),
        "all_gather_single_coalesced": call(group.all_gather_single_coalesced, lambda o, i: [o, i], gather,
            [every[me], others[me]], [cat(every), cat(others)]),
        "gather": call(group.gather, lambda o, i: [[o] * is_root, i], dist.GatherOptions,
            [uneven[me]], uneven * is_root),
        "gather_single": call(group.gather_single, lambda o, i: [*o, *i], dist.GatherOptions,
            [x(me)], [cat(every) if is_root else x(me)[:0]])._replace(is_written=is_root),
        "scatter": call(group.scatter, lambda o, i: [o, [i] * is_root], dist.ScatterOptions,
            uneven * is_root, [uneven[me]]),
        "all_to_all": call(group.alltoall, lambda o, i: [o, i], dist.AllToAllOptions, sent_uneven, received_uneven),
        "all_to_all_single": call(group.all_to_all_single, lambda o, i: [*o, *i, [], []], dist.AllToAllOptions,
            [cat(sent)], [cat(received)]),
        "all_to_all_single uneven": call(group.all_to_all_single, lambda o, i: [*o, *i, received_rows, sent_rows],
            dist.AllToAllOptions, [cat(sent_uneven)], [cat(received_uneven)]),
        "all_to_all_single reshaped": call(group.all_to_all_single, lambda o, i: [*o, *i, [], []],
            dist.AllToAllOptions, [cat(sent)], [cat(received).view(3, 4)]),
    }
    # fmt: on


def every_call(group, dtype=torch.float32):
    return reductions(group, dtype) | moves(group, dtype)


def test_every_reduction_applies_its_op_and_leaves_its_inputs_unchanged(world, comm):
    def mean(parts):
        return sum(parts) / 3

    def weighted(parts):
        return sum((rank + 2) * part for rank, part in enumerate(parts))

    cases = [
        (Op.MAX, torch.float32, lambda parts: torch.stack(parts).amax(0)),
        (dist._make_nccl_premul_sum(comm.rank + 2.0), torch.float32, weighted),
        (Op.SUM, torch.complex32, sum),
        *((Op.AVG, dtype, mean) for dtype in (torch.float64, torch.int8, torch.uint8, torch.int64, torch.complex32)),
    ]
    wrong = []
    for number, (op, dtype, combine) in enumerate(cases):
        for name, call in reductions(world, dtype, combine).items():
            before = values(call.inputs)
            call.start(op=op).wait()
            if not call.is_right() or values(call.inputs) != before:
                wrong.append((number, name))
    assert wrong == []


class Subclass(torch.Tensor):
    """The C kernel declines it."""


def strided(x):
    return x.new_zeros(len(x), 2 * x.shape[1])[:, 1::2].copy_(x)


LAYOUTS = {
    "strided": (every_call, torch.float32, strided),
    "transposed": (every_call, torch.int64, lambda x: x.t().contiguous().t()),
    "conjugated": (every_call, torch.complex64, lambda x: x.conj().resolve_conj().conj()),
    "negated": (every_call, torch.float32, lambda x: torch._neg_view(-x)),
    "subclass": (every_call, torch.float32, lambda x: x.as_subclass(Subclass)),
    "parameter": (every_call, torch.float32, torch.nn.Parameter),
    "strided float8": (moves, torch.float8_e5m2, strided),
}


def test_the_layout_of_a_ranks_tensors_does_not_change_a_result(world, comm):
    """Rank 2 has plain tensors, so that an error on the way in is not undone on the way out."""
    wrong = []
    for layout, (table, dtype, convert) in LAYOUTS.items():
        for name, call in table(world, dtype).items():
            if comm.rank < 2:
                call.outputs[:], call.inputs[:] = map(convert, call.outputs), map(convert, call.inputs)
            before = values(call.inputs)
            call.start(is_async=False)
            if not call.is_right() or values(call.inputs) != before:
                wrong.append((layout, name))
    assert wrong == []


def test_a_call_raises_the_version_of_exactly_the_tensors_that_it_writes(world):
    wrong = []
    for is_async, (table, dtype) in product((False, True), [(every_call, torch.float32), (moves, torch.float8_e5m2)]):
        for name, call in table(world, dtype).items():
            tensors = call.outputs + call.inputs
            before = [each._version for each in tensors]
            call.start(is_async=is_async).wait()
            has_risen = [each._version > version for each, version in zip(tensors, before, strict=True)]
            if name == "broadcast" and not (is_async or call.is_written):
                continue  # a blocking broadcast raises the root's too, without need
            if has_risen != [call.is_written] * len(call.outputs) + [False] * len(call.inputs):
                wrong.append((name, dtype, is_async, has_risen))
    assert wrong == []


def test_a_pending_call_has_raised_the_versions_and_gives_its_outputs_as_its_result(world, comm):
    wrong = []
    for name, call in every_call(world).items():
        call.outputs[:] = map(torch.nn.Parameter, call.outputs)
        with rank_0_first(comm):
            work = call.start()
            at_call = [each._version for each in call.outputs]
        results = [[*map(id, tensors_in(each))] for each in (work.result(), work.get_future().wait())]
        if not call.is_right() or results != [[*map(id, call.outputs)]] * 2:
            wrong.append((name, "result"))
        if name != "gather_single" and at_call != [each._version for each in call.outputs]:
            wrong.append((name, "version"))
    assert wrong == []
    assert not [each for each in record.in_flight() if each[record.ABOUT].comm == world.channel.key]


def short_forms(timeout):
    """Return, by the name of a call, the arguments and keywords after its tensors."""
    return [
        *(("all_reduce", *each) for each in [((Op.MAX, timeout), {}), ((), {"op": Op.MAX, "timeout": timeout})]),
        ("reduce", (ROOT, Op.MAX, timeout), {}),
        ("reduce", (), {"root": ROOT, "op": Op.MAX, "timeout": timeout}),
        ("reduce_scatter", (Op.MAX, timeout), {}),
        ("reduce_scatter", (), {"op": Op.MAX, "timeout": timeout}),
        *((name, (ROOT, timeout), {}) for name in ("broadcast", "gather", "scatter")),
        *((name, (), {"root": ROOT, "timeout": timeout}) for name in ("broadcast", "gather", "scatter")),
        *((name, (), {"timeout": timeout}) for name in ("all_gather", "all_to_all", "all_to_all_single uneven")),
    ]


def test_the_short_forms_take_an_op_a_root_and_a_timeout_longer_than_the_groups(world, comm):
    limit = timedelta(seconds=HANG_S)
    world.set_timeout(timedelta(microseconds=1))
    for name, more, keywords in short_forms(limit):
        call = (reductions(world, combine=lambda parts: torch.stack(parts).amax(0)) | moves(world))[name]
        # A short form takes a tensor for a list of one, and a list for a list of lists.
        given = [
            each[0] if type(each) is list and len(each) == 1 else each
            for each in call.arguments(call.outputs, call.inputs)
        ]
        with rank_0_first(comm):
            work = call.method(*given, *more, **keywords)
            work.is_completed()  # compares its deadline
        assert work.wait() and call.is_right(), (name, keywords)
    for timeout in limit, timedelta(0):  # zero stands for the group's
        with rank_0_first(comm):
            work = world.barrier(timeout=timeout)
            work.is_completed()
        assert work.wait() and work.result() == []
        world.set_timeout(limit)


def test_the_profiler_shows_every_call_with_the_shapes_of_its_inputs(world, comm):
    calls, right, left = every_call(world), (comm.rank + 1) % 3, (comm.rank - 1) % 3
    with torch.profiler.profile(record_shapes=True) as seen:
        for number, call in enumerate(calls.values()):
            call.start(is_async=number % 2 == 0).wait()
        for work in world.send([torch.ones(5)], right), world.recv([torch.ones(1, 5)], left):
            work.wait()
    expected = [(name.split()[0], [[*x.shape] for x in call.inputs or call.outputs]) for name, call in calls.items()]
    expected += [("send", [[5]]), ("recv", [[1, 5]])]
    shown = [(each.name, each.input_shapes) for each in seen.events() if each.name.startswith("hpcdl:")]
    assert shown == [(f"hpcdl:{name}", shapes) for name, shapes in expected]
    assert all(call.is_right() for call in calls.values())


def test_an_output_may_overlap_any_part_of_the_input(world, comm):
    me, wrong = comm.rank, []
    layouts = {
        "plain": torch.clone,
        "strided": strided,
        "negated": lambda x: torch._neg_view(-x),
        "float8": lambda x: x.to(torch.float8_e5m2),
    }
    for rows, shift in product((2, 20_000), (0, 1)):
        x, place = partial(numbers, torch.float32, rows=rows), (me + shift) % 3
        for name, convert in layouts.items():
            whole = convert(torch.cat([x(me)] * 3))
            world.all_gather_single(whole, whole.chunk(3)[place]).wait()
            if not torch.equal(whole.float(), convert(torch.cat([x(rank) for rank in RANKS])).float()):
                wrong.append(("all_gather", name, rows, shift))
        whole = torch.cat([x(me, to) for to in RANKS])
        world.reduce_scatter_single(output := whole.chunk(3)[place], whole).wait()
        if not torch.equal(output, sum(x(rank, me) for rank in RANKS)):
            wrong.append(("reduce_scatter", rows, shift))
        parts = [x(me, to).as_subclass(Subclass) for to in RANKS]
        world.alltoall(outputs := parts[shift:] + parts[:shift], parts).wait()
        if not all(torch.equal(outputs[rank], x(rank, me)) for rank in RANKS):
            wrong.append(("all_to_all", rows, shift))
    assert wrong == []


@pytest.mark.ranks(2)
def test_a_coalesced_all_reduce_keeps_the_type_of_each_tensor(world, comm):
    tensors = [torch.tensor([0.5]), torch.tensor([2**40 + comm.rank]), torch.tensor([0.1]).double(), torch.ones(2)]
    options = dist.AllreduceCoalescedOptions()
    options.reduceOp = Op.MAX
    world.allreduce_coalesced(tensors, options).wait()
    assert [each.tolist() for each in tensors] == [[0.5], [2**40 + 1], [torch.tensor(0.1).item()], [1, 1]]


def test_a_result_that_nobody_has_waited_for_is_waited_for_in_every_form_of_argument(world, comm):
    def pending(value):
        """As a functional collective's result, it holds the right numbers only after `trigger_wait`."""
        tensor = torch.zeros(1).as_subclass(Subclass)
        tensor.trigger_wait = lambda: torch.tensor([float(value)])
        return tensor

    outputs = [torch.zeros(1) for _ in RANKS]
    for offset, form in (1, lambda x: x), (4, lambda x: [x]):
        world.allgather(outputs, form(pending(comm.rank + offset))).wait()
        assert torch.cat(outputs).tolist() == [rank + offset for rank in RANKS]
    world.reduce_scatter(outputs[0], [pending(to + 1) for to in RANKS]).wait()
    assert outputs[0] == 3 * (comm.rank + 1)


def test_sparse_reductions_equal_the_dense_ones_in_groups_of_each_size(world, comm):
    def dense(rank, dtype):
        return numbers(dtype, rank, rows=4) * 2 * (torch.arange(4) != rank)[:, None]

    groups, wrong = [dist.new_group(range(size)) for size in (1, 2)] + [world], []
    for size, group in [*enumerate(groups, 1)][comm.rank :]:
        for op, dtype, weights in [
            (Op.SUM, torch.float16, [1] * size),
            (Op.SUM, torch.complex64, [1] * size),
            (Op.AVG, torch.float64, [1 / size] * size),
            (dist._make_nccl_premul_sum(comm.rank + 2.0), torch.float32, range(2, 2 + size)),
        ]:
            mine = dense(comm.rank, dtype).to_sparse(1)
            is_result = group.allreduce([mine], op).result()[0] is mine
            expected = sum(weight * dense(rank, dtype) for rank, weight in enumerate(weights))
            if not (is_result and mine.is_coalesced() and torch.allclose(mine.to_dense(), expected)):  # 1/3 rounds
                wrong.append((size, dtype))
    assert wrong == []
