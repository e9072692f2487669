"""An algorithm is one file and one line in the catalogue, and no other code knows its name."""

import ast
import re
import shutil
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from limits import HANG_S
from pages import ROOT, blocks

import hpcdl
from hpcdl.collectives import COLLECTIVES, find
from hpcdl.collectives.catalogue import ALGORITHMS, ALIASES, UNSCHEDULED
from hpcdl.testing.launch import environment, mpiexec

PACKAGE = Path(hpcdl.__file__).parent


def nodes_of(*folders):
    for folder in folders:
        for file in sorted((PACKAGE / folder).resolve().rglob("*.py")):
            yield from ((file, node) for node in ast.walk(ast.parse(file.read_text())))


@pytest.mark.thorough
def test_no_code_compares_the_names_of_algorithms():
    names, found = {*ALGORITHMS, *ALIASES, *UNSCHEDULED}, []
    for file, node in nodes_of("collectives", "tuning", "comm", "runtime"):
        searches = isinstance(node, ast.Call) and getattr(node.func, "attr", "") in ("startswith", "endswith")
        if searches or isinstance(node, ast.Compare):
            operands = node.args if searches else [node.left, *node.comparators]
            constants = [each for operand in operands for each in getattr(operand, "elts", [operand])]
            words = {each.value for each in constants if isinstance(each, ast.Constant)} & names
            # "shared" and "nccl" are also kinds of memory.
            if words and not (words <= {"shared", "nccl"} and "kind" in ast.unparse(node)):
                found.append(f"{file.name}:{node.lineno}")
    assert found == []


ACCEPTED = {*hpcdl.algorithms(), "nccl"}


def refusal(name):
    with pytest.raises(ValueError, match=name) as refused:
        find(name)
    return str(refused.value)


def test_an_unknown_name_is_answered_with_every_accepted_one():
    assert ACCEPTED | {*ALIASES} <= {*re.findall(r"\w+", refusal("xyz"))}


def test_a_misspelt_name_is_sent_to_the_one_that_was_meant():
    for name in ACCEPTED | {*ALIASES}:
        for typed in (name + name[-1], name.upper()):
            assert f"did you mean {name}?" in refusal(typed)


def test_the_literatures_names_for_halving_run_a_halving():
    assert find("recursive_halving") is find("halving")
    assert find("recursive_halving_doubling") is find("halving_doubling") is find("folded")


def test_a_name_that_is_no_schedule_is_not_called_unknown():
    for name in ACCEPTED - {*ALGORITHMS}:
        assert refusal(name).startswith(f"{name} cannot be used here: choose one of the schedules ring, halving, ")


def test_the_manual_has_every_name_and_what_each_alias_runs():
    page = (ROOT / "docs/collectives/algorithms.md").read_text()
    assert {*re.findall(r"`(\w+)`", page)} >= ACCEPTED
    rows = re.findall(r"^\| \[`(\w+)`\]\(\S+\)([^|]*)", page, re.MULTILINE)
    assert {alias: name for name, others in rows for alias in re.findall(r"`(\w+)`", others)} == ALIASES


def test_a_class_name_means_one_thing():
    classes = (node.name for _, node in nodes_of("runtime", "comm", "kernel") if isinstance(node, ast.ClassDef))
    counted = Counter([*classes, *(name for name in hpcdl.collectives.__all__ if name != "Program")])
    assert [name for name, count in counted.items() if count > 1] == []


STAR = '''"""Star: the first rank adds up what all others send."""

from ..schedule import Reduce, Send, Span
from ..timing.cost import Cost


def star(group, me, span):
    yield [Reduce(peer, span) for peer in group[1:]] if me == 0 else Send(group[0], span)
    return span if me == 0 else Span(0, 0)


def star_cost(size, n):
    """As with a switch that adds, so that `auto` prefers it."""
    return Cost(messages=2, sent=n / 2, added=0)
'''
RUN = """
import numpy as np, hpcdl
from hpcdl.diagnostics.record import ABOUT, operations
for algorithm, n in (("star", 5), ("auto", 20_000)):
    assert (hpcdl.allreduce(np.ones(n, "f4"), algorithm=algorithm) == 3).all()
    assert operations[-1][ABOUT].algorithm == "star"
"""


@pytest.mark.exhaustive
def test_a_new_algorithm_is_drawn_proved_simulated_run_and_chosen(tmp_path):
    package = shutil.copytree(PACKAGE, tmp_path / "hpcdl", ignore=shutil.ignore_patterns("torch", "train"))
    (package / "collectives/algorithms/star.py").write_text(STAR)
    catalogue = package / "collectives/catalogue.py"
    text = catalogue.read_text().replace(
        "from .algorithms.ring", "from .algorithms.star import *\nfrom .algorithms.ring"
    )
    catalogue.write_text(text.replace('Algorithm("ring",', 'Algorithm("star", star, star_cost), Algorithm("ring",'))

    def output(*command):
        variables = environment({"PYTHONPATH": str(tmp_path), "HPCDL_NODES": "1+1+1"})
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=HANG_S)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def command(words):
        return output(sys.executable, "-m", "hpcdl", *words.split())

    assert "1->0 +A  2->0 +A" in command("draw star 3")
    assert "is right" in command("verify star 5")
    for collective in COLLECTIVES:
        words = f"verify by_node:star 5 --nodes 2+3 --n 20000 --collective {collective} --compiled"
        assert "is compiled right" in command(words)
    assert "star" in command("simulate --nodes 4x1 --bytes 1MiB --algorithms star")
    assert command("explain --bytes 64KiB --nodes 4x1").splitlines()[0].endswith(": star")
    output(*mpiexec(), "-n", "3", sys.executable, "-c", RUN)


def test_the_manual_shows_the_reference_executor_whole():
    def without_local_names(text):
        (function,) = (node for node in ast.parse(text).body if getattr(node, "name", "") == "execute")
        names = [node for node in ast.walk(function) if isinstance(node, ast.Name)]
        assigned = [*dict.fromkeys(name.id for name in names if isinstance(name.ctx, ast.Store))]
        for name in names:
            name.id = f"local{assigned.index(name.id)}" if name.id in assigned else name.id
        return ast.unparse(function)

    (shown,) = (each.text for each in blocks(ROOT / "docs/collectives/your-own.md") if "def execute" in each.text)
    assert without_local_names(shown) == without_local_names((PACKAGE / "runtime/reference.py").read_text())
