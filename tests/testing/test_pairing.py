"""Which cases of two processes run together. Two collections in this process stand in for both."""

import random

import pytest
from testing.projects import collect, write

from hpcdl.testing.cases import Case, Label, by_function, describe
from hpcdl.testing.pairing import pair

TESTS = """
import dataclasses, os, numpy as np, pytest
RANK = int(os.environ["SIDE"])
class Word(str):
    def __hash__(self): return hash((str(self), RANK))  # as under another process's seed
@dataclasses.dataclass(frozen=True)
class Options:
    name: str
def turned(*values):
    return values[::-1] if RANK else values
def each(values, names="x"):
    return pytest.mark.parametrize(names, values)
A, B = Word("a"), Word("b")

@each(turned(A, B))
def test_words(x): pass
@each(turned((A, 1), (A, 2)))
def test_tuples(x): pass
@each(turned(Options(A), Options(B)))
def test_objects(x): pass
@each(turned(min, Options))
def test_classes(x): pass
@each(turned(A, B), "y")
@each([RANK + 0.5, RANK + 0.25])
def test_words_and_drawn(x, y): pass
@each(turned(A, B), "y")
@each(turned(0, 1))
def test_words_and_numbers(x, y): pass

@each(turned(0, 1))
def test_numbers(x): pass
@each(turned(None, 1))
def test_none(x): pass
@each(turned([A], [B]))
def test_lists(x): pass
@each(turned(np.zeros(2), np.ones(2)))
def test_arrays(x): pass
@each([f"a{RANK}", f"b{RANK}"])
def test_own_words(x): pass

@each([1, 3] if RANK else [1, 2, 3])
def test_subset(x): pass
@each([7, 8] if RANK else [1, 2, 3])
def test_fewer(x): pass

class TestA:
    def test_twin(self): pass
class TestB:
    def test_twin(self): pass
"""


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    """For two ranks, the cases of each function."""
    folder = tmp_path_factory.mktemp("pairing")
    write(folder, test_it=TESTS)
    found = []
    for rank in range(2):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("SIDE", str(rank))
            groups = by_function(collect(folder).items)
        found.append({"::".join(key[1:]): [describe(item, rank) for item in groups[key]] for key in groups})
    return found


PAIRS = {
    **{name: [1, 0] for name in ("words", "tuples", "objects", "classes")},
    **{name: [0, 1] for name in ("numbers", "none", "lists", "arrays", "own_words")},
    "words_and_drawn": [1, 0, 3, 2],
    "words_and_numbers": [1, 0, 3, 2],
    "subset": [0, None, 1],
    "fewer": [0, 1, None],
}


def test_cases_are_paired_by_position_unless_their_order_can_be_that_of_a_set(ranks):
    assert {name: pair(ranks[1][f"test_{name}"], ranks[0][f"test_{name}"]) for name in PAIRS} == PAIRS


def test_methods_of_one_name_in_two_classes_are_kept_apart(ranks):
    assert [len(ranks[0][f"{name}::test_twin"]) for name in ("TestA", "TestB")] == [1, 1]


@pytest.mark.parametrize("seed", range(5))
def test_a_rank_finds_the_cases_that_it_has_listed_in_any_order_and_each_once(seed):
    generator = random.Random(seed)
    texts = generator.choices("01234", k=12)
    listed = [Case(("file", "test"), text, (text,), 2, {0: Label(text, 0)}, rank=1) for text in texts]
    collected = generator.sample(listed, len(listed))
    indices = pair(collected, listed)
    assert [collected[index] for index in indices] == listed and sorted(indices) == [*range(12)]
