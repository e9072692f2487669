"""Which cases of two processes run together. Two collections in this process stand in for both."""

import random

import pytest
from testing.projects import collect, write

from hpcdl.testing.cases import Case, Label, by_function, describe
from hpcdl.testing.pairing import AmbiguousOrderError, columns_of_sets, pair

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
A, B = "a", "b"
class Set(set):
    def __init__(self, *values): self.values = turned(*values); self.update(values)
    def __iter__(self): return iter(self.values)
class Frozen(frozenset):
    def __iter__(self): return iter(WORDS)
WORDS = Set(A, B)
LISTED = list(WORDS)

@each(Set(A, B))
def test_words(x): pass
@each(Frozen([A, B]))
def test_frozen(x): pass
@each(Set((A, 1), (A, 2)))
def test_tuples(x): pass
@each(Set(Options(A), Options(B)))
def test_objects(x): pass
@each(Set(min, Options))
def test_classes(x): pass
@pytest.mark.parametrize("x", Set(Opaque("a"), Opaque("b")), ids=lambda each: each.name)
def test_opaque(x): pass
@pytest.mark.parametrize(argnames=["x", "y"], argvalues=Set((A, 1), (A, 2)))
def test_keywords(x, y): pass
@each(WORDS, "y")
@pytest.mark.parametrize("x", turned(Opaque(A), Opaque(B)), ids=lambda each: each.name)
def test_words_and_named(x, y): pass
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
@pytest.mark.parametrize("x", [Opaque(word) for word in WORDS], ids=lambda each: each.name)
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
@each(turned(turned, each))
def test_functions(x): pass
@each(turned(0, 1))
def test_numbers(x): pass
@each(turned(None, True))
def test_none(x): pass
@each(turned([0], [1]))
def test_lists(x): pass
@each([{"words": [[word]]} for word in WORDS])
def test_dicts(x): pass
@each([Settings(word) for word in WORDS])
def test_settings(x): pass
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
    """For two ranks, the cases of each function, and its columns from sets."""
    folder = tmp_path_factory.mktemp("pairing")
    write(folder, test_it=TESTS)
    found = []
    for rank in range(2):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("SIDE", str(rank))
            groups = by_function(collect(folder).items)
        found.append(
            {
                "::".join(key[1:]): ([describe(item, rank) for item in items], columns_of_sets(items))
                for key, items in groups.items()
            }
        )
    return found


PAIRS = {
    **{name: [1, 0] for name in ("words", "frozen", "tuples", "objects", "classes", "opaque", "keywords")},
    **{name: [0, 1] for name in ("numbers", "none", "lists", "arrays", "own_words")},
    "words_and_drawn": [1, 0, 3, 2],
    "words_and_numbers": [1, 0, 3, 2],
    "subset": [0, None, 1],
    "fewer": [0, 1, None],
}
FROM_SETS = ["listed", "named", "fixture", "dicts", "settings"]
BY_RANK = ["roles", "sorted", "filtered", "functions", "words_and_roles", "words_and_named"]


def paired(ranks, name, *, has_one_seed=False):
    (remote_cases, _), (local_cases, sets) = (rank[f"test_{name}"] for rank in ranks)
    for case in *local_cases, *remote_cases:
        for column, label in case.labels.items():
            if isinstance(column, int) or {"a", "b"} & {*label.text}:  # strings, hashed as by the rank's own process
                case.labels[column] = label._replace(hash=hash((label.text, 0 if has_one_seed else case.rank)))
    return pair(local_cases, remote_cases, sets)


def test_cases_are_paired_by_position_unless_they_are_a_set(ranks):
    assert {name: paired(ranks, name) for name in PAIRS} == PAIRS


@pytest.mark.parametrize("name", FROM_SETS + BY_RANK)
def test_an_order_that_may_be_a_sets_or_the_ranks_is_refused(ranks, name):
    with pytest.raises(AmbiguousOrderError, match="sort them"):
        paired(ranks, name)


@pytest.mark.parametrize("name", ["roles", "sorted", "filtered"])
def test_under_one_seed_another_order_is_the_ranks(ranks, name):
    assert paired(ranks, name, has_one_seed=True) == [0, 1]


def test_methods_of_one_name_in_two_classes_are_kept_apart(ranks):
    assert [len(ranks[0][f"{name}::test_twin"][0]) for name in ("TestA", "TestB")] == [1, 1]


@pytest.mark.parametrize("seed", range(5))
def test_a_rank_finds_the_cases_that_it_has_listed_in_any_order_and_each_once(seed):
    generator = random.Random(seed)
    texts = generator.choices("01234", k=12)
    listed = [Case(("file", "test"), text, (text,), 2, {0: Label(text, 0)}, rank=1) for text in texts]
    collected = generator.sample(listed, len(listed))
    indices = pair(collected, listed, set())
    assert [collected[index] for index in indices] == listed and sorted(indices) == [*range(12)]
