"""`hpcdl verify --compiled`: what the writers make is right, and what they would make with a fault is not."""

import random
import re
import subprocess
import sys

import pytest
from limits import HANG_S
from planted.writers import PLANTED, applies, plant

from hpcdl import collectives
from hpcdl.cli.main import main
from hpcdl.collectives import COLLECTIVES, Reduce, Send, Span
from hpcdl.collectives.catalogue import PAIRWISE, SCANS
from hpcdl.comm.position import Position
from hpcdl.runtime.compile import (
    messages,
    pipeline,
    rounds,
)
from hpcdl.runtime.compile.signature import ROOTED, Signature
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


@pytest.mark.thorough
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.thorough) for seed in (1, 2, 3))])
@pytest.mark.exhaustive(only=["2", "3"])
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
    "auto 2 --nodes 2x1 --n 1200000": ["a call on fast links", "a call with one fast link", "a call in long segments"],
    "auto 2 --nodes 2x1 --n 30001": ["a call"],
    "auto 4 --nodes 2x2 --n 600000": ["a call in long segments"],
    "auto 4 --nodes 2x2 --n 9": ["a call", "a persistent plan", "a script on GPUs", "a script on the host"],
    "ring 3 --nodes 2+1 --n 9": ["an unchecked call"],
}


@pytest.mark.parametrize("words", FORMS)
@pytest.mark.thorough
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


@pytest.mark.exhaustive
@pytest.mark.real_start
def test_compiling_and_proving_need_no_mpi():
    code = "import sys; sys.modules['mpi4py'] = None; from hpcdl.cli.main import main; sys.exit(main(sys.argv[1:]))"
    words = ["verify", "by_node:stream", "4", "--nodes", "2+1+1", "--compiled"]
    done = subprocess.run([sys.executable, "-c", code, *words], capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0 and "compiled right" in done.stdout, done.stderr


@pytest.mark.thorough
@pytest.mark.parametrize("fault", PLANTED)
def test_a_fault_in_a_writer_is_caught(fault, monkeypatch, capsys):
    *where, words, reason = PLANTED[fault]
    if not applies(*where):
        pytest.skip("the source has changed: python tests/tools/planted/run.py lists the mutants to update")
    plant(monkeypatch, *where)
    assert main(["verify", *words.split(), "--compiled"]) == 1
    said = capsys.readouterr().err
    print(fault, said)
    assert re.search(reason or "", said) and re.search(r"rank \d", said), said


@pytest.mark.thorough
@pytest.mark.parametrize("collective", ["alltoallv", "allgatherv", "gatherv", "scatterv", "allreduce"])
def test_a_call_that_may_run_other_code_is_not_called_right(collective, monkeypatch, capsys):
    if collective == "allreduce":
        monkeypatch.setattr("hpcdl.settings.TUNING", "table.json")
    assert main(["verify", "auto", "3", "--nodes=2+1", "--n=99", "--collective", collective, "--compiled"]) == 0
    said = capsys.readouterr().out
    assert "is not proved" in said and "right" not in said
