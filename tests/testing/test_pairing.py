"""Which cases of two processes run together. Two collections in this process stand in for both."""

import random

import pytest
from testing.projects import collect, write

from hpcdl.testing.cases import Case, by_function, describe
from hpcdl.testing.pairing import order_problem, pair

TESTS = """
import dataclasses, os, numpy as np, pytest
RANK = int(os.environ["SIDE"])
@dataclasses.dataclass(frozen=True)
class Options:
    name: str
@dataclasses.dataclass
class Settings:
    name: str
class Opaque:
    def __init__(self, name): self.name = name
def turned(*values):
    return values[::-1] if RANK else values
def each(values, names="x"):
    return pytest.mark.parametrize(names, values)
WORDS = turned("a", "b")

@each(WORDS)
def test_words(x): pass
@each(turned(0, 1))
def test_numbers(x): pass
@each([("a", n) for n in turned(1, 2)])
def test_tuples(x): pass
@each([*map(Options, WORDS)])
def test_objects(x): pass
@each([*map(Settings, WORDS)])
def test_settings(x): pass
@each([{"words": [[word]]} for word in WORDS])
def test_dicts(x): pass
@each(turned(turned, Options))
def test_functions(x): pass
@pytest.mark.parametrize("x", [*map(Opaque, WORDS)], ids=lambda each: each.name)
def test_named(x): pass
@pytest.fixture(params=WORDS)
def word(request): pass
def test_fixture(word): pass
@each(WORDS, "y")
@each([RANK + 0.5, RANK + 0.25])
def test_words_and_drawn(x, y): pass

@each([frozenset(turned(8, 16)), frozenset(), Opaque("a")])
def test_equal(x): pass
@each(turned(np.zeros(2), np.ones(2)))
def test_arrays(x): pass
@each([f"a{RANK}", f"b{RANK}"])
def test_own_words(x): pass
@each([RANK, RANK + 1])
def test_overlapping(x): pass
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
    sessions = []  # both stay, so that their objects have different addresses
    for rank in range(2):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("SIDE", str(rank))
            sessions.append(collect(folder))
    return [
        {"::".join(key[1:]): describe(items, rank) for key, items in by_function(session.items).items()}
        for rank, session in enumerate(sessions)
    ]


PAIRS = {
    "equal": [0, 1, 2],
    "arrays": [0, 1],
    "own_words": [0, 1],
    "overlapping": [0, 1],
    "subset": [0, None, 1],
    "fewer": [0, 1, None],
}
REORDERED = "words numbers tuples objects settings dicts functions named fixture words_and_drawn"


@pytest.mark.parametrize("name", PAIRS)
def test_each_ranks_own_values_are_paired_by_position(ranks, name):
    remote_cases, local_cases = (rank[f"test_{name}"] for rank in ranks)
    assert (pair(local_cases, remote_cases), order_problem(local_cases, remote_cases)) == (PAIRS[name], "")


@pytest.mark.parametrize("name", REORDERED.split())
def test_the_same_values_in_another_order_are_refused(ranks, name):
    remote_cases, local_cases = (rank[f"test_{name}"] for rank in ranks)
    assert "are in another order than on rank 0: sort them" in order_problem(local_cases, remote_cases)


def test_methods_of_one_name_in_two_classes_are_kept_apart(ranks):
    assert [len(ranks[0][f"{name}::test_twin"]) for name in ("TestA", "TestB")] == [1, 1]


@pytest.mark.parametrize("seed", range(5))
def test_a_rank_finds_the_cases_that_it_has_listed_in_any_order_and_each_once(seed):
    generator = random.Random(seed)
    texts = generator.choices("01234", k=12)
    listed = [Case(("file", "test"), text, (text,), 2, {0: text}, rank=1) for text in texts]
    collected = generator.sample(listed, len(listed))
    indices = pair(collected, listed)
    assert [collected[index] for index in indices] == listed and sorted(indices) == [*range(12)]
