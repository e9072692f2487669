"""A seeded differential fuzzer of torch.distributed's backend: mpiexec -n 3 python fuzz_backend.py --rounds 20

All ranks draw the same calls. Each rank draws for itself its layouts, its mode, whether it blocks, and how
and when it waits. Inputs are small whole numbers, so every sum is exact. The oracle is gloo on plain copies, blocking;
where gloo refuses a call, or with --oracle loop, it is a plain torch loop. Exit 0 if all outputs are equal, all inputs
and the memory around each tensor are unchanged, and each planted mistake raises on all ranks.
"""

import argparse
import contextlib
import faulthandler
import functools
import random
import sys
import threading
import time
import warnings
from collections import Counter
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils._python_dispatch import TorchDispatchMode

import hpcdl.torch  # noqa: F401  # makes the backend known

sys.path.append(str(Path(__file__).parents[1] / "support"))
from limits import HANG_S

warnings.simplefilter("ignore")
torch.set_num_threads(1)
parser = argparse.ArgumentParser()
parser.add_argument("--first", type=int, default=0, help="the first seed")
parser.add_argument("--rounds", type=int, default=20)
parser.add_argument("--oracle", choices=["gloo", "loop"], default="gloo")
parser.add_argument("--only", default="", help="kinds of calls, with commas")
parser.add_argument("--shake", type=float, default=0, help="the share of the backend's calls at which a thread pauses")
parser.add_argument("--verbose", action="store_true")
ARGS = parser.parse_args()
Op, LIMIT = dist.ReduceOp, timedelta(seconds=HANG_S)
SUMMED = [torch.float32] * 4 + [torch.float64, torch.float16, torch.bfloat16, torch.int64, torch.int32, torch.int8]
MOVED = [*SUMMED, torch.bool, torch.uint8, torch.complex64, torch.int16, torch.float8_e4m3fn]
LENGTHS = [0, 1, 1, 2, 3, 6, 6, 24, 24, 250, 1024, 1024] * 2 + [4000, 15360, 15361, 16384, 40000, 70000, 140000]
GUARD = 7
PLAIN_SHARE = 0.6


class Failures(list):
    def append(self, text):
        if len(self) < 5:
            print(f"rank {RANK}: {text}", flush=True)
        super().append(text)


class Marked(torch.Tensor):
    pass


class Watching(TorchDispatchMode):
    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        return function(*args, **(kwargs or {}))


def values(key, shape, dtype, top=3):
    generator = torch.Generator().manual_seed(hash(key) % 2**62)
    whole = torch.randint(-top, top + 1, shape, generator=generator, dtype=torch.int8)
    if dtype.is_complex:
        return torch.complex(whole.float(), whole.float().flip(0) if whole.dim() else whole.float())
    return (whole.abs() if dtype == torch.uint8 else whole).to(dtype)


def wide(tensor):
    tensor = (
        tensor.detach().as_subclass(torch.Tensor)
        if not tensor.is_sparse
        else tensor.detach().to(torch.float64).to_dense()
    )
    return tensor.resolve_conj().resolve_neg().to(torch.complex128 if tensor.is_complex() else torch.float64)


class Maker:
    """Gives plain values this rank's own layouts, and checks afterwards what must not have changed."""

    def __init__(self, own):
        self.own, self.checks, self.notes = own, [], []

    def __call__(self, plain, written=True, contiguous=False):
        kinds = ["offset", "inference", "grad", "subclass", "parameter"]
        kinds += [] if contiguous else ["strided", "transposed", "negated"]
        kind = "plain" if self.own is None or self.own.random() < PLAIN_SHARE else self.own.choice(kinds)
        self.notes.append(kind)
        made, n = plain.clone(), plain.numel()
        if kind in ("offset", "strided"):
            step = 1 if kind == "offset" else 2
            base = torch.ones(2 * GUARD + step * n).to(plain.dtype)
            made = base[GUARD : GUARD + step * n : step].view(plain.shape)
            made.copy_(plain)
            outside = torch.ones(len(base), dtype=torch.bool)
            outside[GUARD : GUARD + step * n : step] = False
            self.checks.append(lambda: bool((wide(base)[outside] == 1).all()) or "memory beside a tensor has changed")
        elif kind == "transposed" and plain.dim() == 2:
            made = plain.t().contiguous().t()
        elif kind == "inference":
            with torch.inference_mode():
                made = plain.clone()
        elif kind == "grad" and plain.dtype in (torch.float32, torch.float64):
            made = made.requires_grad_() * 1
        elif kind == "parameter" and plain.dtype in (torch.float32, torch.float64):
            made = torch.nn.Parameter(made)
        elif kind == "subclass":
            made = made.as_subclass(Marked)
        elif kind == "negated" and plain.dtype == torch.float32:
            made = torch._neg_view(-plain)
        if not written and (self.own is None or self.own.random() < 0.6):  # else it is freed after the call
            self.checks.append(lambda: torch.equal(wide(made), wide(plain)) or "an input has changed")
        return made


def combined(op, terms):
    stack = torch.stack([wide(each) for each in terms])
    return {"SUM": stack.sum, "MAX": stack.amax, "MIN": stack.amin, "PRODUCT": stack.prod}[op](0)


def draw(shared, key, members):
    """Return a call's text, and a function of (maker, group, rank in it) that gives (start, outputs, expected)."""
    size = len(members)
    kinds = "all_reduce all_reduce coalesced broadcast reduce all_gather gather_tensor reduce_scatter scatter_tensor"
    kinds += " gather scatter all_to_all single single barrier sparse sparse message messages chain mistake objects"
    kinds = (ARGS.only or kinds).replace(",", " ").split()
    kind, root, n = shared.choice(kinds), shared.randrange(size), shared.choice(LENGTHS)
    sums = kind in ("all_reduce", "coalesced", "reduce", "reduce_scatter", "scatter_tensor", "sparse", "chain")
    dtype, op = shared.choice(SUMMED if sums else MOVED), shared.choice(["SUM"] * 3 + ["MAX", "MIN", "PRODUCT"])
    row = shared.choice([(), (), (2,), (3,)])
    n //= row[0] if row else 1
    uneven, choice = shared.random() < 0.5, shared.random()
    table = [[shared.choice([0, 1, 5, n // 2, n, n]) if uneven else n for _ in members] for _ in members]

    def given(*who, rows=n):
        return values((*key, *who), (rows, *row), dtype)

    def blank(rows=n):
        return values((*key, -1), (rows, *row), dtype)

    ranks, reduce_op, source = range(size), getattr(Op, op), members[root]
    tag, other = key[-1], (root + 1 + shared.randrange(max(1, size - 1))) % size
    height, fill = shared.choice([1, 5, 50, 5000, 30000]), [shared.choice([0, 1, 7, n // 8, n // 2]) for _ in ranks]
    axes = shared.choice([1, 1, 2])

    def sparse_of(rank):
        generator = torch.Generator().manual_seed(hash((*key, rank)) % 2**62)
        count = min(fill[rank], height * 2 if dtype.itemsize > 2 else min(height, 8))
        indices = torch.randint(height, (axes, count), generator=generator)
        indices[1:] %= 3
        shape = (height, *[3] * (axes - 1), *row)
        return torch.sparse_coo_tensor(indices, values((*key, rank), (count, *row), dtype, 1), shape)

    def build(make, group, me):
        own = make.own or random.Random(0)

        def call(function, *a, **k):
            return functools.partial(function, *a, group=group, **k)

        if kind == "all_reduce":
            x = make(given(me))
            return call(dist.all_reduce, x, reduce_op), [x], [combined(op, map(given, ranks))]
        if kind == "coalesced":
            xs = [make(given(me, i, rows=table[0][i])) for i in ranks]
            expected = [combined(op, [given(r, i, rows=table[0][i]) for r in ranks]) for i in ranks]
            return call(dist.all_reduce_coalesced, xs, reduce_op), xs, expected
        if kind == "broadcast":
            x = make(given(me))
            return call(dist.broadcast, x, source), [x], [given(root)]
        if kind == "reduce":
            x = make(given(me))
            return (
                call(dist.reduce, x, source, reduce_op),
                [x] * (me == root),
                [combined(op, map(given, ranks))] * (me == root),
            )
        if kind == "all_gather":
            outs = [make(blank(table[0][r])) for r in ranks]
            x = make(given(me, rows=table[0][me]), False)
            if make.own and own.random() < 0.2:
                x = outs[me] = make(given(me, rows=table[0][me]))
            return call(dist.all_gather, outs, x), outs, [given(r, rows=table[0][r]) for r in ranks]
        if kind == "gather_tensor":
            expected = torch.cat([wide(given(r)) for r in ranks])
            if make.own and own.random() < 0.3:  # the input is a part of the output, mostly its own
                place, whole = own.choice([me, me, own.randrange(size)]), blank(n * size)
                whole[place * n : (place + 1) * n] = given(me)
                out = make(whole)
                x = out.detach()[place * n : (place + 1) * n]
            else:
                out, x = make(blank(n * size)), make(given(me), False)
            return call(dist.all_gather_into_tensor, out, x), [out], [expected]
        if kind == "reduce_scatter":
            out, xs = make(blank(table[0][me])), [make(given(me, i, rows=table[0][i]), False) for i in ranks]
            expected = combined(op, [given(r, me, rows=table[0][me]) for r in ranks])
            return call(dist.reduce_scatter, out, xs, reduce_op), [out], [expected]
        if kind == "scatter_tensor":
            inside = make.own and own.random() < 0.3
            x = make(given(me, rows=n * size), inside)
            out = x.detach()[me * n : (me + 1) * n] if inside else make(blank())
            expected = combined(op, [given(r, rows=n * size)[me * n : (me + 1) * n] for r in ranks])
            return call(dist.reduce_scatter_tensor, out, x, reduce_op), [out], [expected]
        if kind == "gather":
            outs = [make(blank(table[0][r])) for r in ranks] if me == root else None
            x = make(given(me, rows=table[0][me]), False)
            if outs and make.own and own.random() < 0.2:
                x = outs[me] = make(given(me, rows=table[0][me]))
            return call(dist.gather, x, outs, source), outs or [], [given(r, rows=table[0][r]) for r in ranks if outs]
        if kind == "scatter":
            xs = [make(given(r, rows=table[0][r]), False) for r in ranks] if me == root else None
            out = xs[me] if xs and make.own and own.random() < 0.2 else make(blank(table[0][me]))
            return call(dist.scatter, out, xs, source), [out], [given(me, rows=table[0][me])]
        if kind == "all_to_all":
            inside = make.own and not uneven and own.random() < 0.3
            xs = [make(given(me, r, rows=table[me][r]), inside) for r in ranks]
            outs = own.sample(xs, size) if inside else [make(blank(table[r][me])) for r in ranks]
            return call(dist.all_to_all, outs, xs), outs, [given(r, me, rows=table[r][me]) for r in ranks]
        if kind == "single":
            sent, received = table[me], [table[r][me] for r in ranks]
            inside = make.own and sum(sent) == sum(received) and own.random() < 0.3
            whole = (
                torch.cat([given(me, r, rows=sent[r]).view(torch.uint8) for r in ranks]).view(dtype)
                if sum(sent)
                else given(me, rows=0)
            )
            x = make(whole.view(sum(sent), *row), inside)
            out = x if inside else make(blank(sum(received)))
            splits = [None if len({*each}) == 1 and own.random() < 0.6 else [*each] for each in (received, sent)]
            expected = torch.cat([wide(given(r, me, rows=received[r])) for r in ranks])
            return call(dist.all_to_all_single, out, x, *splits), [out], [expected]
        if kind == "barrier":
            return call(dist.barrier), [], []
        if kind == "sparse":
            how = own.choice(["plain", "plain", "inference", "coalesced", "grad"]) if make.own else "plain"
            make.notes.append(how)
            with torch.inference_mode(how == "inference"):
                x = sparse_of(me)
                x = x.coalesce() if how in ("coalesced", "inference") else x
            if how == "grad" and dtype.is_floating_point:
                x.requires_grad_()
            make.checks.append(lambda: not make.own or is_valid(x) or "the sparse sum is not coalesced")
            return call(dist.all_reduce, x), [x], [combined("SUM", map(sparse_of, ranks))]
        if kind == "message":
            x = make(given(me), me != root)

            def start(async_op):
                if size == 1 or me not in (root, other):
                    return None
                if me == root:
                    return (dist.isend if async_op else dist.send)(x, members[other], group, tag)
                anybody = make.own and own.random() < 0.3
                return (dist.irecv if async_op else dist.recv)(x, None if anybody else source, group, tag)

            return start, [x], [given(root if me == other else me)]
        if kind == "messages":
            peers = [r for r in ranks if r != me]
            xs = {(r, i): make(given(me, r, i, rows=table[me][r]), False) for r in peers for i in (0, 1)}
            outs = {(r, i): make(blank(table[r][me])) for r in peers for i in (0, 1)}

            def start(async_op):
                sides = [(dist.isend, xs), (dist.irecv, outs)][:: own.choice([1, -1])]
                batch = [dist.P2POp(f, x, members[r], group, tag) for f, side in sides for (r, _), x in side.items()]
                works = dist.batch_isend_irecv(batch) if batch else []
                return works if async_op else [each.wait() for each in works] and None

            return start, [*outs.values()], [given(r, me, i, rows=table[r][me]) for r, i in outs]
        if kind == "chain":  # a collective in the callback of another, as in PowerSGD
            x, y = make(given(me, 0)), make(given(me, 1))

            def start(async_op):
                if not make.own:
                    return dist.all_reduce(x, group=group), dist.all_reduce(y, Op.MAX, group)

                def second(_):
                    return dist.all_reduce(y, Op.MAX, group, True).get_future().wait()

                future = dist.all_reduce(x, group=group, async_op=True).get_future()
                if uneven:  # the callback is attached after a later call
                    dist.all_reduce(torch.zeros_like(given(me)), Op.MAX, group, True)
                    time.sleep(own.choice([0, 2e-3]))
                future = future.then(second)
                return future if async_op else future.wait() and None

            return start, [x, y], [combined(o, [given(r, i) for r in ranks]) for i, o in enumerate(["SUM", "MAX"])]
        if kind == "objects":
            got = torch.zeros(size)

            def start(async_op):
                every = [None] * size
                dist.all_gather_object(every, b"x" * table[0][me], group)
                got.copy_(torch.tensor([*map(len, every)]))

            return start, [got], [torch.tensor(table[0])]
        assert kind == "mistake"  # one rank's buffer is one row too long
        extra, raised, rows = int(me == root), torch.zeros(1), max(n, 1)
        if choice < 0.25:
            wrong = call(dist.all_reduce, make(values(key, (rows + extra,), torch.float32)))
        elif choice < 0.5:
            received = [rows + (extra if r == other else 0) for r in ranks]
            wrong = call(
                dist.all_to_all_single,
                make(blank(sum(received))),
                make(given(me, rows=rows * size), False),
                received,
                [rows] * size,
            )
        elif choice < 0.75:
            outs = [make(blank(rows)) for _ in ranks] if me == other else None
            wrong = call(dist.gather, make(given(me, rows=rows + extra), False), outs, members[other])
        else:
            wrong = call(dist.all_reduce, torch.ones(4 + extra, 2).to_sparse(1))

        def start(async_op):
            try:
                work = wrong(async_op=async_op) if make.own and size > 1 else 1 / 0
                work and work.wait()
            except RuntimeError, ValueError, ZeroDivisionError:
                raised.fill_(1)

        return start, [raised], [torch.ones(1)]

    text = f"{kind} {dtype} rows={n} row={row} {op} root={root} uneven={uneven} members={members} choice={choice:.2f}"
    return (
        text,
        build,
        kind,
        uneven and kind in ("all_gather", "reduce_scatter", "gather", "scatter", "all_to_all"),
        dtype,
    )


def is_valid(x):
    x = x.detach()
    flat = x._indices()[0] * 3 + x._indices()[1] if x.sparse_dim() == 2 else x._indices()[0]
    return x.is_coalesced() and bool((flat[1:] > flat[:-1]).all())


def by_gloo(build, kind, uneven, dtype, group, me):
    """Return gloo's outputs for plain tensors, or None where gloo does not have the call."""
    if uneven or dtype in (torch.float8_e4m3fn, torch.int16, torch.complex64) or kind in ("mistake", "all_to_all"):
        return None
    if kind == "sparse" and dtype not in (torch.float32, torch.float64, torch.int64):
        return None
    start, outputs, _ = build(Maker(None), group, me)
    if kind in ("reduce_scatter", "scatter_tensor") and not outputs[0].numel():
        return None
    start(async_op=False)
    return outputs


def run(calls, groups, own, failures):
    pending, finals = [], []

    def settle(work):
        how = own.choice(["wait", "wait", "poll", "future", "callback", "thread", "timeout", "result"])
        if isinstance(work, torch.Future):
            return work.wait()
        if how == "poll":
            while not work.is_completed():
                time.sleep(2e-4)
        elif how == "future":
            return work.get_future().wait()
        elif how == "callback":
            return work.get_future().then(lambda done: done.value()).wait()
        elif how == "thread":
            helper = threading.Thread(target=work.wait)
            helper.start()
            own.random() < 0.5 and work.wait()
            return helper.join()
        elif how == "timeout":
            return work.wait(LIMIT)
        return work.wait()

    def verify(text, maker, outputs, expected):
        problems = [each for check in maker.checks if (each := check()) is not True]
        for i, (got, want) in enumerate(zip(outputs, expected, strict=True)):
            if got.shape != want.shape or not torch.equal(wide(got), wide(want)):
                problems.append(f"output {i} is wrong")
        for each in problems:
            failures.append(f"{text} {maker.notes}: {each}")
        for each in outputs:  # as sharded training does
            if not each.is_sparse and each.untyped_storage().resizable():
                each.untyped_storage().resize_(0)

    def finish(entry):
        works, *rest = entry
        try:
            for work in own.sample(works, len(works)):
                settle(work)
            verify(*rest)
        except Exception as error:
            failures.append(f"{rest[0]} {rest[1].notes}: waiting raised {error!r}"[:900])

    for text, build, kind, members, oracle in calls:
        maker = Maker(random.Random(own.random()))
        start, outputs, expected = build(maker, groups[members], members.index(RANK))
        if oracle is not None:
            if not all(torch.equal(wide(a), wide(b)) for a, b in zip(oracle, expected, strict=True)):
                print(f"rank {RANK}: gloo differs from the loop in {text}", flush=True)
            else:
                expected = oracle
        if own.random() < 0.15:
            time.sleep(own.choice([2e-4, 2e-3, 2e-2]))
        mode = own.choice(["", "", "", "", "", "inference_mode", "no_grad", "dispatch"])
        context = {"": contextlib.nullcontext, "dispatch": Watching}.get(mode) or getattr(torch, mode)
        is_async = own.random() < 0.65
        text = f"{text} mode={mode} async={is_async}"
        ARGS.verbose and print(RANK, text, maker.notes, flush=True)
        try:
            with context():
                work = start(async_op=is_async)
        except Exception as error:
            failures.append(f"{text} {maker.notes}: raised {error!r}"[:900])
            continue
        del start
        works = [] if not is_async or work is None else work if isinstance(work, list) else [work]
        if works and kind not in ("message", "messages", "chain") and own.random() < 0.15:
            finals.append((text, maker, outputs, expected))  # never waited for: a later barrier stands for it
        else:
            pending.append((works, text, maker, outputs, expected))
        del work, works
        torch.full((own.choice(LENGTHS),), 99.0)  # takes the place of what was freed
        while pending and own.random() < 0.3:
            finish(pending.pop(own.randrange(len(pending))))
    while pending:
        finish(pending.pop(own.randrange(len(pending))))
    for members in sorted({each[3] for each in calls}):
        dist.barrier(groups[members])
    for each in finals:
        verify(*each)


dist.init_process_group("hpcdl", timeout=LIMIT)
RANK, SIZE = dist.get_rank(), dist.get_world_size()
everyone = tuple(range(SIZE))
SETS = [*dict.fromkeys([everyone, everyone[1:], everyone[::2], everyone[:2]])]
ours = [{each: dist.new_group(each, LIMIT) for each in SETS} for _ in range(2)]
ours[0][everyone] = dist.group.WORLD
gloo = {each: dist.new_group(each, LIMIT, "gloo") for each in (SETS if ARGS.oracle == "gloo" else ())}


def shake(frame, event, _):
    if event in ("call", "return") and frame.f_code.co_filename.endswith(SHAKEN) and random.random() < ARGS.shake:
        time.sleep(random.choice([1e-5, 1e-3, 3e-3]))


if ARGS.shake:
    SHAKEN = ("progress.py", "p2p_work.py", "futures.py", "work.py", "group.py")
    threading.setprofile(shake)
    sys.setprofile(shake)


def guarded(seed, thread, calls, failures):
    try:
        run(calls, ours[thread], random.Random(f"{seed} {RANK} {thread}"), failures)
    except Exception as error:
        failures.append(f"seed {seed}: {error!r}"[:900])


counts = Counter(calls=0, by_gloo=0, failures=0)
for seed in range(ARGS.first, ARGS.first + ARGS.rounds):
    faulthandler.dump_traceback_later(HANG_S, exit=True)
    shared, failures, lists = random.Random(seed), Failures(), []
    for thread in range(shared.choice([1, 2, 2])):
        lists.append([])
        for number in range(24):
            members = shared.choice([everyone, everyone, everyone, *SETS])
            text, build, kind, uneven, dtype = draw(shared, (seed, thread, number), members)
            if RANK in members:
                oracle = by_gloo(build, kind, uneven, dtype, gloo[members], members.index(RANK)) if gloo else None
                lists[-1].append((f"seed {seed}.{thread}.{number} {text}", build, kind, members, oracle))
                counts.update(calls=1, by_gloo=int(oracle is not None))
    threads = [threading.Thread(target=guarded, args=(seed, i, lists[i], failures)) for i in range(1, len(lists))]
    for each in threads:
        each.start()
    guarded(seed, 0, lists[0], failures)
    for each in threads:
        each.join()
    dist.all_reduce(total := torch.tensor(len(failures)))
    if total:
        counts["failures"] = int(total)
        break
if RANK == 0:
    print(", ".join(f"{count} {name}" for name, count in counts.items()))
dist.destroy_process_group()
sys.exit(counts["failures"] > 0)
