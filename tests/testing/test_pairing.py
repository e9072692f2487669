"""Which cases of two processes run together. Two collections in this process stand in for both."""

import random

import pytest
from testing.projects import collect, write

from hpcdl.testing.cases import Case, Label, by_function, describe
from hpcdl.testing.pairing import pair
from hpcdl.testing.sets import parameters_from_sets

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
class Set(set):
    def __init__(self, *values): self.values = turned(*values); self.update(values)
    def __iter__(self): return iter(self.values)
WORDS = Set(A, B)
LISTED = list(WORDS)

@each(Set(A, B))
def test_words(x): pass
@each(Set((A, 1), (A, 2)))
def test_tuples(x): pass
@each(Set(Options(A), Options(B)))
def test_objects(x): pass
@each(Set(min, Options))
def test_classes(x): pass
@each(WORDS, "y")
@each([RANK + 0.5, RANK + 0.25])
def test_words_and_drawn(x, y): pass
@each(WORDS, "y")
@each(turned(0, 1))
def test_words_and_numbers(x, y): pass
@each(WORDS, "y")
@each(turned(A, B))
def test_words_and_roles(x, y): pass
@pytest.mark.parametrize("x", LISTED)
def test_listed(x): pass
@pytest.mark.parametrize("x", [[word] for word in WORDS], ids=lambda each: each[0])
def test_named(x): pass
@pytest.fixture(params=WORDS)
def word(request): pass
def test_fixture(word): pass

@pytest.mark.parametrize("x", turned(A, B))
def test_roles(x): pass
@pytest.mark.parametrize("x", turned(*sorted(WORDS)))
def test_sorted(x): pass
@pytest.mark.parametrize("x", [word for word in turned(A, B) if word in WORDS])
def test_filtered(x): pass
@each(turned(min, max))
def test_functions(x): pass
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
    """For two ranks, the cases of each function, and its parameters from sets."""
    folder = tmp_path_factory.mktemp("pairing")
    write(folder, test_it=TESTS)
    found = []
    for rank in range(2):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("SIDE", str(rank))
            groups = by_function(collect(folder).items)
        found.append(
            {
                "::".join(key[1:]): ([describe(item, rank) for item in items], parameters_from_sets(items))
                for key, items in groups.items()
            }
        )
    return found


PAIRS = {
    **{name: [1, 0] for name in ("words", "tuples", "objects", "classes", "listed", "named", "fixture")},
    **{name: [0, 1] for name in ("roles", "sorted", "filtered", "functions")},
    **{name: [0, 1] for name in ("numbers", "none", "lists", "arrays", "own_words")},
    "words_and_drawn": [1, 0, 3, 2],
    "words_and_numbers": [1, 0, 3, 2],
    "words_and_roles": [1, 0, 3, 2],
    "subset": [0, None, 1],
    "fewer": [0, 1, None],
}


def test_cases_are_paired_by_position_unless_their_order_is_that_of_a_set(ranks):
    pairs = {}
    for name in PAIRS:
        (remote_cases, _), (local_cases, sets) = (rank[f"test_{name}"] for rank in ranks)
        pairs[name] = pair(local_cases, remote_cases, sets.copy)
    assert pairs == PAIRS


def test_methods_of_one_name_in_two_classes_are_kept_apart(ranks):
    assert [len(ranks[0][f"{name}::test_twin"][0]) for name in ("TestA", "TestB")] == [1, 1]


@pytest.mark.parametrize("seed", range(5))
def test_a_rank_finds_the_cases_that_it_has_listed_in_any_order_and_each_once(seed):
    generator = random.Random(seed)
    texts = generator.choices("01234", k=12)
    listed = [Case(("file", "test"), text, (text,), 2, {0: Label(text, 0)}, rank=1) for text in texts]
    collected = generator.sample(listed, len(listed))
    indices = pair(collected, listed, set)
    assert [collected[index] for index in indices] == listed and sorted(indices) == [*range(12)]
