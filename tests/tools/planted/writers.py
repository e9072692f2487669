"""Mutants of the compiler, which `hpcdl verify --compiled` must refuse. test_proof.py plants them in memory."""

import builtins
import inspect
import keyword
import re
from textwrap import dedent

from hpcdl.comm.check import Check
from hpcdl.runtime.compile import (
    buffer_layout,
    by_node,
    compiler,
    first_round,
    in_memory,
    link,
    messages,
    pipeline,
    radix,
    rounds,
    streamed,
    windowed,
)
from hpcdl.runtime.proof import prove as proving

Windowed, Node, Stream = windowed.WindowedWriter, in_memory.NodeWriter, streamed.StreamWriter
RING, NODES = "ring 3 --nodes 3x1 --n 100003", "by_node 4 --nodes 2x2 --n 100003"
STREAM, SHARED = "stream 4 --nodes 4x1 --n 300001", "shared 3 --n 200003"
PLANTED = {
    # name: the function, a part of its source and the faulty form, the command, and what the proof says
    "a wrong offset": (
        Windowed,
        "_add",
        "self._operand(storage, run.lo)",
        "self._operand(storage, max(0, run.lo - 1))",
        RING,
        "overlaps|adds element",
    ),
    "a wrong offset in a copy": (
        messages,
        "write",
        "vectors.target.operand(lo), hi - lo",
        "vectors.target.operand(lo - (lo > 0)), hi - lo",
        "tree 3 --collective allgather --n 9",
        None,
    ),
    "a missing wait for a receive": (
        Windowed,
        "_write_round",
        "script.wait((message,))",
        "other_messages.append(message)",
        RING,
        "while message .* is arriving",
    ),
    "a missing wait for a send": (
        Windowed,
        "_write_round",
        "script.wait(other_messages)",
        "pass",
        RING,
        "was written while|has not waited",
    ),
    "a sum written over what is being sent": (
        Windowed,
        "_write_round",
        "is_deferred = is_deferred or any(",
        "is_deferred = is_deferred and any(",
        "doubling 2 --n 9",
        "was written while",
    ),
    "a slot of scratch that is reused": (
        Windowed,
        "_write_round",
        "next(slots)",
        "next(self._free_slots())",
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
        "_free_slots",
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
        "_operand",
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
        "_choose_segments",
        "self._depth = early_window + 1",
        "self._depth = early_window + 9",
        STREAM,
        None,
    ),
    "a stream's term that counts twice": (
        Stream,
        "_add",
        "[self._lower_ranks_sum], lower_count",
        "[self._lower_ranks_sum, terms[0]], lower_count",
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
    "a missing barrier": (Node, "_split_reduction", "divisor), BARRIER]", "divisor)]", SHARED, "holds no number"),
    "a rank that leaves while others write its array": (
        Node,
        "in_place",
        "moves.append(Barrier(max(0, span.size - 1) // tile))",
        "pass",
        SHARED,
        "no barrier between",
    ),
    "a direct copy that nobody waits for": (
        Node,
        "_direct_copy",
        "1, PUSH),\n        BARRIER,",
        "1, PUSH),",
        "shared 2 --collective broadcast --n 70000",
        "no barrier between",
    ),
    "a node's lanes in the wrong order": (
        by_node,
        "write",
        "for index in lane_indices]",
        "for index in reversed(lane_indices)]",
        NODES,
        None,
    ),
    "a short call's terms in the wrong order": (
        radix.CargoBuilder,
        "_record_arrivals",
        "sorted(by_rank)",
        "sorted(by_rank, reverse=True)",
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
        "if region not in live_regions",
        "",
        "ring 4 --n 999",
        None,
    ),
    "a wrong offset in a later stripe": (
        Windowed,
        "_operand",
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
        first_round._CargoBuilder,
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
        "    self.me = me",
        "    slot_bytes, chunk_bytes = (slot_bytes, chunk_bytes) if native else (1 << 30, 1 << 30)\n    self.me = me",
        "shared 3 --n 1500001",
        "its slot",
    ),
    "no order of switches": (
        compiler,
        "_reordered_algorithm",
        "code.position.switch_order",
        "None",
        RING,
        "bits may differ",
    ),
    "swapped pieces of a list": (
        buffer_layout,
        "pieces_of",
        "FIRST_EXTRA_BUFFER + number",
        "FIRST_EXTRA_BUFFER + (number ^ 1)",
        "auto 2 --collective alltoallv --n 99",
        "piece",
    ),
    "no gate": (Check, "lines", "lines.append(Enter(gate))", "pass", RING, "outside a gate"),
}


def applies(owner, name, old, new):
    """Return whether the function still has the text `old`, and every name that `new` uses."""
    function = getattr(owner, name)
    source = inspect.getsource(function)
    known = {*re.findall(r"\w+", source), *function.__globals__, *vars(builtins), *keyword.kwlist}
    return old in dedent(source) and known >= {*re.findall(r"(?<![\w.'])[a-zA-Z_]\w*\b(?!=)", new)}


def plant(monkeypatch, owner, name, old, new):
    function = getattr(owner, name)
    source, made = dedent(inspect.getsource(function)), {}
    exec(f"from __future__ import annotations\n{source.replace(old, new, 1)}", function.__globals__, made)
    monkeypatch.setattr(function, "__code__", made[name].__code__)  # also where it was imported by name
