"""CUDA IPC's steps give the bits of the plain scripts, in any timing, with slots of any length and few passes."""

import random
from collections import Counter, deque
from math import prod

import numpy as np
import pytest

from hpcdl import collectives
from hpcdl.arrays.host import ITEMSIZES
from hpcdl.collectives import COLLECTIVES, Reduce, Send
from hpcdl.collectives.algorithms.by_node import numbered
from hpcdl.collectives.catalogue import PAIRWISE, SCANS
from hpcdl.comm.position import Position
from hpcdl.kernel import Routine
from hpcdl.kernel.instructions import Move
from hpcdl.kernel.lines import Isend, Post
from hpcdl.runtime.compile import groups, launches, messages, slots
from hpcdl.runtime.compile.compiler import compile_call
from hpcdl.runtime.compile.launches import GpuMove, in_launches, with_few_terms
from hpcdl.runtime.compile.ranges import Ranges
from hpcdl.runtime.compile.script import kernel_op
from hpcdl.runtime.compile.signature import Signature
from hpcdl.runtime.compile.slots import SlotStep, steps_of, uses_scratch
from hpcdl.runtime.proof.cases import signatures_of


def compiled(signatures, nodes):
    """Return each rank's script, its node's other ranks, and its steps."""
    ranks = []
    for rank, signature in enumerate(signatures):
        position = Position(rank, nodes)
        script = with_few_terms(compile_call(signature, position).script)
        peers = [peer for peer in position.node if peer != rank]
        ranks.append((script, peers, steps_of(script, peers)))
    return ranks


def in_groups(script):
    """Return a script as steps in which MPI carries every message."""
    return [SlotStep(moves=[*map(GpuMove.from_move, moves)], posts=posts) for moves, posts in groups.groups_of(script)]


class Job:
    """Plays the ranks' steps on NumPy's memory. Ranks, strands and the moves of a launch take turns at random."""

    def __init__(self, signatures, ranks, dice):
        self._dice = dice
        self._ranks = ranks
        self._notes = {}
        self._messages = {}
        self.memories = []
        slot = {
            (rank, peer): self._garbage(slots.SLOT_BYTES) for rank, (_, peers, _) in enumerate(ranks) for peer in peers
        }
        for rank, (signature, (script, peers, steps)) in enumerate(zip(signatures, ranks, strict=True)):
            values = np.random.default_rng(rank).standard_normal(prod(signature.shape)).astype(signature.dtype)
            values[abs(values) > 1] *= 0  # of 0 and -0, the maximum is the later one
            x = values.view(np.uint8)
            out = x if signature.out is None else self._garbage(prod(signature.out) * ITEMSIZES[signature.dtype])
            pairs = [memory for peer in peers for memory in (slot[rank, peer], slot[peer, rank])]
            self.memories.append((x, out, self._garbage(script.scratch_bytes * uses_scratch(steps)), *pairs))

    @staticmethod
    def _garbage(nbytes):
        return np.full(nbytes, 255, np.uint8)

    def play(self):
        """Return each rank's result. Every note must have been read."""
        running = [self._steps(rank, steps, Counter()) for rank, (_, _, steps) in enumerate(self._ranks)]
        stalled = 0
        while running:
            rank = self._dice.choice(running)
            moved = next(rank, None)
            if moved is None:
                running.remove(rank)
            stalled = stalled + 1 if moved is False else 0
            assert stalled < 3000, "deadlock"
        assert not any(self._notes.values())
        return [out for _, out, *_ in self.memories]

    def _steps(self, rank, steps, heard):
        for step in steps:
            for peer, (written, read) in step.awaited_positions.items():
                while heard[peer, "written"] < written or heard[peer, "read"] < read:
                    if has_note := bool(self._notes.get((peer, rank))):
                        for name, position in self._notes[peer, rank].popleft()._asdict().items():
                            heard[peer, name] = position or heard[peer, name]
                    yield has_note
            self._launch(rank, step.moves)
            for peer, positions in step.reached_positions.items():
                self._notes.setdefault((rank, peer), deque()).append(positions)
            yield True
            parts = [self._steps(rank, strand, heard) for strand in step.strands]
            parts += [self._message(rank, post) for post in step.posts]
            for part in parts[len(step.strands) :]:
                next(part)  # posts them in order
            while parts:
                moved = next(part := self._dice.choice(parts), None)
                if moved is None:
                    parts.remove(part)
                yield moved is not False

    def _message(self, rank, post: Post):
        sends = isinstance(post, Isend)
        queues = self._messages.setdefault((rank, post.peer) if sends else (post.peer, rank), (deque(), deque()))
        queues[sends].append(mine := [self.memories[rank][post.buffer][post.lo : post.hi]])
        yield True
        while mine:
            if is_matched := all(queues):
                queues[0].popleft().pop()[:] = queues[1].popleft().pop()
            yield is_matched

    def _launch(self, rank, moves):
        script = self._ranks[rank][0]
        for launch in in_launches(moves, script.itemsize):
            assert sum(2 + len(move.sources) + len(move.targets) for move in launch) < launches.WORDS
            for move in self._dice.sample(launch, len(launch)):
                assert len(move.sources) <= launches.MAX_TERMS and len(move.targets) <= launches.MAX_TARGETS
                first, *others = move.targets
                each = [Move(first, move.sources, move.length, move.divisor)]
                each += [Move(target, (first,), move.length) for target in others]
                for one in each:
                    Routine([one], script.dtype, kernel_op(script.op), move.length, 1).run(self.memories[rank])


def check(signatures, nodes, dice):
    ranks = compiled(signatures, nodes)
    plain = [
        compile_call(call._replace(kind="nccl"), Position(rank, nodes)).script for rank, call in enumerate(signatures)
    ]
    expected = Job(signatures, [(script, [], in_groups(script)) for script in map(with_few_terms, plain)], dice).play()
    for rank, (call, found) in enumerate(zip(signatures, Job(signatures, ranks, dice).play(), strict=True)):
        lo, hi = 0, len(found) // ITEMSIZES[call.dtype]
        if call.collective == "reduce_scatter" and call.out is None:
            lo, hi = call.share(hi, rank, len(ranks))
        assert found.view(call.dtype)[lo:hi].tobytes() == expected[rank].view(call.dtype)[lo:hi].tobytes(), (
            call,
            nodes,
        )


@pytest.fixture
def short_slots(monkeypatch):
    """short_slots(nbytes) makes that the room for one round."""
    monkeypatch.setattr(groups, "LEAST_ALIGNED_BYTES", 32)
    monkeypatch.setattr(messages, "MESSAGE_BYTES", 64)
    monkeypatch.setattr(slots, "PADDING", 16)

    def shorten(nbytes):
        monkeypatch.setattr(slots, "ROUND_BYTES", nbytes)
        monkeypatch.setattr(slots, "SLOT_BYTES", 2 * nbytes + 64)

    return shorten


@pytest.mark.thorough
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.exhaustive) for seed in range(1, 8))])
def test_every_collective_has_the_bits_of_its_groups(monkeypatch, short_slots, seed):
    dice = random.Random(seed)
    for _ in range(150):
        nodes = numbered(dice.choice([(2,), (3,), (4,), (4,), (6,), (7,), (2, 2), (3, 2), (2, 2, 2), (1, 1, 3)]))
        size = sum(map(len, nodes))
        collective = dice.choice(("allreduce",) * 4 + (*COLLECTIVES, *SCANS, "alltoall", "alltoallv", "gather"))
        names = ("direct",) if collective in PAIRWISE else collectives.names(size, collective, nodes)
        dtype, op, n = dice.choice(("float16", "float32")), dice.choice(("sum", "mean", "max")), dice.randrange(400)
        root = dice.randrange(size) * (collective in ("reduce", "broadcast", "gather"))
        template = Signature(
            collective, dtype, (n,), None, op, dice.choice((*names, "auto", "radix")), root, None, "ipc"
        )
        short_slots(dice.choice((32, 96, 256, 4096)))
        monkeypatch.setattr(launches, "MAX_TERMS", dice.choice((3, 126)))
        monkeypatch.setattr(launches, "MAX_TARGETS", dice.choice((2, 126)))
        check(signatures_of(template, size, has_out=dice.random() < 0.4), nodes, dice)


def with_rounds_out_of_step(group, me, span):
    """Rank 0's first message is received in rank 1's second round, which rank 0's other message must first set off."""
    rounds = {
        0: [(Send(1, span), Reduce(2, span._replace(hi=span.lo)))],
        1: [(Reduce(3, span),), (Reduce(0, span),)],
        2: [(Send(0, span._replace(hi=span.lo)),), (Send(3, span),)],
        3: [(Reduce(2, span),), (Send(1, span),)],
    }
    yield from rounds[me]
    return span if me == 1 else span._replace(hi=span.lo)


def test_ranks_need_not_be_in_the_same_round(short_slots):
    short_slots(32)
    template = Signature("allreduce", "float32", (300,), None, "sum", with_rounds_out_of_step, 0, None, "ipc")
    check(signatures_of(template, 4, has_out=False), numbered((4,)), random.Random(0))


@pytest.mark.thorough
@pytest.mark.parametrize("n", [25 << 18, 64 << 20, (64 << 20) - 12345, 100_000_003])
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize(
    ("algorithm", "size"), [("ring", 2), ("ring", 4), ("halving", 4), ("binary_blocks", 6), ("auto", 4)]
)
def test_long_sums_need_no_scratch_and_no_plain_copies(algorithm, size, dtype, n):
    template = Signature("allreduce", dtype, (n,), None, "sum", algorithm, 0, None, "ipc")
    for _, _, steps in compiled(signatures_of(template, size, has_out=False), numbered((size,))):
        assert not any(step.strands for step in steps)
        assert not uses_scratch(steps) or (dtype == "bfloat16" and algorithm in ("halving", "binary_blocks"))


@pytest.mark.parametrize(("algorithm", "rounds", "passes"), [("ring", 6, 5.0), ("halving", 4, 5.75), ("auto", 2, 5.0)])
def test_a_round_is_one_launch_that_reads_the_slots(algorithm, rounds, passes):
    """With a copy into and one out of the slot for each message, these would be over 8 passes."""
    n = 1 << 20
    template = Signature("allreduce", "float32", (n,), None, "sum", algorithm, 0, None, "ipc")
    for _, _, steps in compiled(signatures_of(template, 4, has_out=False), numbered((4,))):
        assert [len([*in_launches(step.moves, 4)]) for step in steps] == [1] * (rounds + 1)
        assert (
            sum(move.length * len(move.sources + move.targets) for step in steps for move in step.moves) <= passes * n
        )


def test_ranges_have_the_values_of_a_plain_list():
    dice, ranges, plain = random.Random(0), Ranges(), [None] * 40
    for _ in range(500):
        lo, hi = sorted(dice.sample(range(41), 2))
        parts = ranges.parts(0, lo, hi)
        assert [value for first, end, value in parts for _ in range(first, end)] == plain[lo:hi]
        assert ranges.get(0, lo) == plain[lo] and len(parts) == 1 + sum(
            plain[k] != plain[k + 1] for k in range(lo, hi - 1)
        )
        ranges.set(0, lo, hi, value := dice.choice((None, 1, 2)))
        plain[lo:hi] = [value] * (hi - lo)
