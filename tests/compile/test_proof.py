"""`hpcdl verify --compiled`: what the writers make is right, and what they would make with a fault is not."""

import inspect
import random
import re
import subprocess
import sys
from textwrap import dedent

import pytest
from limits import HANG_S

from hpcdl import collectives
from hpcdl.cli.main import main
from hpcdl.collectives import COLLECTIVES, Reduce, Send, Span
from hpcdl.collectives.catalogue import PAIRWISE, SCANS
from hpcdl.comm.check import Check
from hpcdl.comm.position import Position
from hpcdl.runtime.compile import (
    by_node,
    compiler,
    first_round,
    in_memory,
    link,
    messages,
    pipeline,
    places,
    radix,
    rounds,
    streamed,
    windowed,
)
from hpcdl.runtime.compile.signature import ROOTED, Signature
from hpcdl.runtime.proof import prove as proving
from hpcdl.runtime.proof.cases import prove_algorithm, signatures_of
from hpcdl.runtime.proof.prove import prove


def random_call(dice):
    size = dice.choice([1, 2, 2, 3, 3, 4, 4, 5, 6, 7, 8, 9, 12, 17])
    count = dice.choice([1, size, 2, 3, 4])
    owners = [rank % count for rank in range(size)] if dice.random() < 0.3 else sorted(r % count for r in range(size))
    nodes = tuple(sorted(tuple(r for r in range(size) if owners[r] == node) for node in set(owners)))
    collective = dice.choice([*["allreduce"] * 6, *COLLECTIVES * 2, *SCANS, *PAIRWISE])
    algorithm = dice.choice(["auto", "radix", *collectives.names(size, collective, nodes)][: dice.choice([2, 99, 99])])
    memory, has_out = dice.random() < 0.8, dice.random() < 0.5
    kind = dice.choice(["private", "private", "private", "mixed", "device", "nccl"])
    if collective == "allreduce" and memory and not has_out and dice.random() < 0.4:
        kind = "shared"
    dtype, op = dice.choice(
        [("float32", "sum"), ("float64", "mean"), ("float16", "sum"), ("bfloat16", "mean"), ("int8", "max")]
    )
    n = dice.choice([0, 1, dice.randrange(50), dice.randrange(5000), dice.randrange(2_000_000 // size)])
    root = dice.randrange(size) if collective in ROOTED else 0
    order = tuple(rank for node in dice.sample(nodes, len(nodes)) for rank in node) if dice.random() < 0.2 else None
    native, over_tcp = dice.random() < 0.8, dice.random() < 0.7
    template = Signature(collective, dtype, (n,), None, op, algorithm, root, None, kind)
    positions = [Position(rank, nodes, memory, memory, native, over_tcp, order) for rank in range(size)]
    return signatures_of(template, size, has_out=has_out), positions


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in (1, 2, 3))])
def test_random_calls_are_compiled_right(seed, monkeypatch):
    dice = random.Random(seed)
    for _ in range(60 if seed == 0 else 150):
        monkeypatch.setattr(messages, "PEERS", dice.choice([256, 256, 2]))
        monkeypatch.setattr(pipeline, "REQUESTS", dice.choice([900, 900, 7]))
        monkeypatch.setattr(rounds, "STRIPE_BYTES", dice.choice([256 << 20, 1000]))
        assert prove(*random_call(dice))


def test_a_users_algorithm_is_compiled_right():
    def star(group, me, span):
        yield [Reduce(peer, span) for peer in group[1:]] if me == 0 else Send(group[0], span)
        return span if me == 0 else Span(0, 0)

    assert prove_algorithm(star, "allreduce", ((0, 1), (2,)), 70_000)["a call"]


FORMS = {
    "shared 2 --n 70000 --collective allgather": ["a routine in shared memory", "direct copies"],
    "stream 3 --nodes 3x1 --n 60000": ["a call with a spared node", "a plan with a spared node", "NCCL's groups"],
    "auto 2 --nodes 2x1 --n 1200000": ["a call on fast links", "a call with one fast link"],
    "auto 4 --nodes 2x2 --n 9": ["a call", "a persistent plan", "a script on GPUs", "a script on the host"],
    "ring 3 --nodes 2+1 --n 9": ["an unchecked call"],
}


@pytest.mark.parametrize("words", FORMS)
def test_the_command_lists_the_forms_that_it_has_played(words, capsys):
    assert main(["verify", *words.split(), "--compiled"]) == 0
    verdict, *forms = capsys.readouterr().out.splitlines()
    assert "is compiled right" in verdict and set(FORMS[words]) <= {form.partition(" x ")[2] for form in forms}


REFUSED = {
    "native 3 --compiled": "no script to prove",
    "nccl 3 --compiled": "no script to prove",
    "halving 3 --compiled": "halving needs 2**k ranks",
    "shared 3 --nodes 2+1 --compiled": "shared requires all ranks on one node",
    "rnig 3 --compiled": "did you mean ring",
    "ring 3 --nodes 2x2 --compiled": "--nodes holds 4 ranks, not 3",
    "ring 3 --root 1 --compiled": "--root requires",
    "ring 3 --root 3 --collective reduce --compiled": "root 3 is not a rank",
    "ring 3 --collective gather --compiled": "must be auto, shared, radix or direct",
    "ring 129 --compiled": "at most 128 ranks",
    "ring 4 --n 1000000000 --compiled": "at most 2,147,483,648 elements",
    "direct 3 --collective alltoall": "requires --compiled",
    "auto 3": "--compiled proves what it runs",
    "shared 3": "--compiled proves what it runs",
}


@pytest.mark.parametrize("words", REFUSED)
def test_what_cannot_be_proved_is_refused(words, capsys):
    assert main(["verify", *words.split()]) == 2
    assert REFUSED[words] in capsys.readouterr().err


@pytest.mark.thorough
def test_compiling_and_proving_need_no_mpi():
    code = "import sys; sys.modules['mpi4py'] = None; from hpcdl.cli.main import main; sys.exit(main(sys.argv[1:]))"
    words = ["verify", "by_node:stream", "4", "--nodes", "2+1+1", "--compiled"]
    done = subprocess.run([sys.executable, "-c", code, *words], capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0 and "compiled right" in done.stdout, done.stderr


Windowed, Node, Stream = windowed.WindowedWriter, in_memory.NodeWriter, streamed.StreamWriter
RING, NODES = "ring 3 --nodes 3x1 --n 100003", "by_node 4 --nodes 2x2 --n 100003"
STREAM, SHARED = "stream 4 --nodes 4x1 --n 300001", "shared 3 --n 200003"
PLANTED = {
    # name: the function, a part of its source and the faulty form, the command, and what the proof says
    "a wrong offset": (
        Windowed,
        "_add",
        "self._place(where, run.lo)",
        "self._place(where, max(0, run.lo - 1))",
        RING,
        "overlaps|adds element",
    ),
    "a wrong offset in a copy": (
        messages,
        "write",
        "vectors.target.at(lo), hi - lo",
        "vectors.target.at(lo - (lo > 0)), hi - lo",
        "tree 3 --collective allgather --n 9",
        None,
    ),
    "a missing wait for a receive": (
        Windowed,
        "_write_round",
        "script.wait((message,))",
        "others.append(message)",
        RING,
        "while message .* is arriving",
    ),
    "a missing wait for a send": (
        Windowed,
        "_write_round",
        "script.wait(others)",
        "pass",
        RING,
        "was written while|has not waited",
    ),
    "a sum written over what is being sent": (
        Windowed,
        "_write_round",
        "late = late or any(",
        "late = late and any(",
        "doubling 2 --n 9",
        "was written while",
    ),
    "a slot of scratch that is reused": (
        Windowed,
        "_write_round",
        "next(slots)",
        "next(self._slots())",
        RING,
        "while message .* is arriving",
    ),
    "a segment that only its sender may code": (
        Stream,
        "_post",
        "codable=peer",
        "codable=kind is Isend and peer",
        STREAM,
        "is coded differently",
    ),
    "too little scratch": (
        Windowed,
        "_slots",
        "self._slot_length",
        "self._slot_length // 2",
        "ring 2 --n 999",
        "of the scratch, which has",
    ),
    "operands in the wrong order": (
        Windowed,
        "_add",
        "peer < self._rank",
        "peer > self._rank",
        RING,
        "the bits may differ",
    ),
    "a mean that is not divided": (
        Windowed,
        "_add",
        "self._divisor if is_last else 1",
        "1",
        RING,
        "the bits may differ",
    ),
    "a partial sum that is rounded": (
        Windowed,
        "_place",
        "wide=self._adds_in_float32",
        "wide=False",
        "tree 4 --n 9",
        "round|expects|another type",
    ),
    "sends that need a buffer": (
        messages,
        "post_round",
        "script.post_all(Irecv, received, longest)\n    script.post_all(Isend, sent, longest)",
        "script.post_all(Isend, sent, longest); script.wait(range(first, script.messages)); first = script.messages\n"
        "    script.post_all(Irecv, received, longest)",
        RING.replace("3x1", "1x3"),
        "deadlocked",
    ),
    "a segment that is sent before it is added": (
        pipeline,
        "_earliest_starts",
        "max(floor, ready, ",
        "max(floor, ",
        RING,
        "while message",
    ),
    "a stream's window that is too deep for its slots": (
        Stream,
        "_prepare",
        "self._depth, self._slots = widest + 1,",
        "self._depth, self._slots = widest + 9,",
        STREAM,
        None,
    ),
    "a stream's term that counts twice": (
        Stream,
        "_add",
        "[self._lower_ranks_sum], head",
        "[self._lower_ranks_sum, terms[0]], head",
        STREAM,
        "twice",
    ),
    "a stream that waits for a sum before the check": (
        Stream,
        "_exchange_sums",
        "script.begin_round()",
        "script.begin_round(); script.early.update(range(script.messages, script.messages + len(received)))",
        "stream 3 --nodes 3x1 --n 100003",
        "before the ranks have compared|before the verdict",
    ),
    "a missing barrier": (Node, "_by_owners", "divisor), BARRIER]", "divisor)]", SHARED, "holds no number"),
    "a rank that leaves while others write its array": (
        Node,
        "in_place",
        "moves.append(Barrier(max(0, mine.size - 1) // tile))",
        "pass",
        SHARED,
        "no barrier between",
    ),
    "a direct copy that nobody waits for": (
        Node,
        "_direct",
        "1, PUSH),\n        BARRIER,",
        "1, PUSH),",
        "shared 2 --collective broadcast --n 70000",
        "no barrier between",
    ),
    "a node's lanes in the wrong order": (
        by_node,
        "write",
        "for member in members]",
        "for member in reversed(members)]",
        NODES,
        None,
    ),
    "a short call's terms in the wrong order": (
        radix.Loader,
        "_receive",
        "sorted(at)",
        "sorted(at, reverse=True)",
        "auto 3 --nodes 3x1 --n 9",
        "the bits may differ",
    ),
    "a check that ignores a node": (
        Check,
        "lines",
        ", Merge(self.inboxes[peer] - HEADER_BYTES)]",
        "]",
        RING,
        "has not heard of",
    ),
    "a GPU's scratch that is freed too early": (
        rounds.WholeRoundWriter,
        "_write_round",
        "if region not in needed",
        "",
        "ring 4 --n 999",
        None,
    ),
    "a wrong offset in a later stripe": (
        Windowed,
        "_place",
        "element // period * self._block +",
        "(element // period > 0) * (self._block - 1) +",
        "ring 3",
        None,
    ),
    "a stripe that a GPU leaves out": (
        rounds,
        "write",
        "for number in range(stripes)",
        "for number in range(min(1, stripes))",
        "ring 3",
        "lacks",
    ),
    "an NCCL group that ends too late": (
        proving,
        "groups_of",
        ">= grouped",
        "> grouped + 1",
        "ring 3 --n 999",
        "NCCL's groups",
    ),
    "sums as maxima": (link, "_listing", "kernel_op(script.op)", "'max'", RING, "by max, not sum"),
    "sums as maxima in shared memory": (Node, "__init__", "kernel_op(op)", "'max'", SHARED, "by max, not sum"),
    "floats as integers": (link, "_listing", "script.dtype", "'int32'", RING, "int32, not float32"),
    "a first round that always adds": (
        first_round._Loader,
        "_routine",
        "kernel_op(self.script.op)",
        "'sum'",
        "halving 4 --nodes 2x2 --n 9",
        "by sum, not max",
    ),
    "elements of at most 4 bytes": (
        first_round,
        "_itemsize",
        "code.script.itemsize",
        "min(4, code.script.itemsize)",
        "ring 3 --nodes 3x1 --n 9",
        "int64",
    ),
    "long chunks without the kernel": (
        Node,
        "__init__",
        "    self.me,",
        "    slot_bytes, chunk_bytes = (slot_bytes, chunk_bytes) if native else (1 << 30, 1 << 30)\n    self.me,",
        "shared 3 --n 1500001",
        "its slot",
    ),
    "no order of switches": (compiler, "_schedule_of", "code.position.switch_order", "None", RING, "bits may differ"),
    "swapped pieces of a list": (
        places,
        "pieces_of",
        "MORE + number",
        "MORE + (number ^ 1)",
        "auto 2 --collective alltoallv --n 99",
        "piece",
    ),
    "no gate": (Check, "lines", "lines.append(Enter(gate))", "pass", RING, "outside a gate"),
}


def plant(monkeypatch, owner, name, old, new):
    function = getattr(owner, name)
    source, made = dedent(inspect.getsource(function)), {}
    assert old in source, f"{name} has changed: plant the fault anew"
    exec(f"from __future__ import annotations\n{source.replace(old, new, 1)}", function.__globals__, made)
    monkeypatch.setattr(function, "__code__", made[name].__code__)  # also where it was imported by name


@pytest.mark.parametrize("fault", PLANTED)
def test_a_fault_in_a_writer_is_caught(fault, monkeypatch, capsys):
    *where, words, reason = PLANTED[fault]
    plant(monkeypatch, *where)
    assert main(["verify", *words.split(), "--compiled"]) == 1
    said = capsys.readouterr().err
    print(fault, said)
    assert re.search(reason or "", said) and re.search(r"rank \d", said), said


@pytest.mark.parametrize("collective", ["alltoallv", "allgatherv", "gatherv", "scatterv", "allreduce"])
def test_a_call_that_may_run_other_code_is_not_called_right(collective, monkeypatch, capsys):
    if collective == "allreduce":
        monkeypatch.setattr("hpcdl.settings.TUNING", "table.json")
    assert main(["verify", "auto", "3", "--nodes=2+1", "--n=99", "--collective", collective, "--compiled"]) == 0
    said = capsys.readouterr().out
    assert "is not proved" in said and "right" not in said
