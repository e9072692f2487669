"""Which cases of two processes run together. Two collections in this process stand in for both."""

import random
import re

import pytest
from testing.projects import collect, run_here, write

from hpcdl.testing.cases import Case, Label, by_function, describe
from hpcdl.testing.pairing import AmbiguousOrderError, pair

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
LISTED, PAIRS, KINDS = list(WORDS), Set(("e", 1), ("e", 2)), Set(max, Settings)
CASES, NUMBERS = Set(pytest.param("f", id="g"), pytest.param("h", id="i")), {0, 1}
C, D = "c", "d"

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
@each(turned(C, D))
def test_words_and_roles(x, y): pass
@pytest.mark.parametrize("x", LISTED)
def test_listed(x): pass
@pytest.mark.parametrize("x", [Opaque(word) for word in WORDS], ids=lambda each: each.name)
def test_named(x): pass
@pytest.fixture(params=WORDS)
def word(request): pass
def test_fixture(word): pass
@each(list(PAIRS), "x, y")
def test_unpacked(x, y): pass
@each(list(KINDS))
def test_kinds(x): pass
@each(list(CASES))
def test_cases(x): pass
def test_shared(shared): pass
import library
@each(list(library.NAMES))
def test_imported(x): pass
@each([(word, n) for word in WORDS for n in (1, 2)], "x, y")
def test_product(x, y): pass
SIZES = turned(8, 16)
COLLIDING = set(SIZES)
@each(SIZES)
def test_colliding(x): pass
class Base:
    OWN = Set("j", "k")
class TestOwn(Base):
    @each(list(Base.OWN))
    def test_own(self, x): pass

@each(list(Set(C, D)))
def test_vanished(x): pass
@each(turned(C, D))
def test_roles(x): pass
@each(turned(B, A))
def test_against_the_set(x): pass
STILL = {"l": 0, "m": 0}
ON_ONE_RANK = Set(*STILL) if RANK else None
@each(turned(*STILL))
def test_set_on_one_rank(x): pass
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
CONFTEST = """
import os, pytest
RANK = int(os.environ["SIDE"])
class Set(set):
    def __iter__(self): return iter(sorted(set.__iter__(self), reverse=RANK))
SHARED = Set("no")
@pytest.fixture(params=SHARED)
def shared(request): pass
"""


@pytest.fixture(scope="module")
def ranks(tmp_path_factory):
    """For two ranks, the cases of each function."""
    folder = tmp_path_factory.mktemp("pairing")
    write(folder, test_it=TESTS, conftest=CONFTEST, library=CONFTEST + "NAMES = Set('pq')")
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
    **{name: [1, 0] for name in ("words", "frozen", "tuples", "objects", "classes", "opaque", "keywords")},
    **{name: [0, 1] for name in ("numbers", "colliding", "none", "lists", "arrays", "own_words")},
    **{name: [1, 0] for name in ("listed", "fixture", "unpacked", "kinds", "cases", "shared", "imported")},
    "words_and_drawn": [1, 0, 3, 2],
    "words_and_numbers": [1, 0, 3, 2],
    "words_and_named": [1, 0, 3, 2],
    "product": [2, 3, 0, 1],
    "TestOwn::test_own": [1, 0],
    "subset": [0, None, 1],
    "fewer": [0, 1, None],
}
FROM_SETS = ["vanished", "named", "dicts", "settings"]
BY_RANK = ["roles", "against_the_set", "set_on_one_rank", "functions", "words_and_roles"]


def paired(ranks, name, *, has_one_seed=False):
    remote_cases, local_cases = (rank[name if "::" in name else f"test_{name}"] for rank in ranks)
    for case in *local_cases, *remote_cases:
        for column, label in case.labels.items():
            # Strings are hashed as by the rank's own process.
            if isinstance(column, int) or re.search(r"\b[a-z]\b", label.text):
                case.labels[column] = label._replace(hash=hash((label.text, 0 if has_one_seed else case.rank)))
    return pair(local_cases, remote_cases)


def test_cases_are_paired_by_position_unless_they_are_a_set(ranks):
    assert {name: paired(ranks, name) for name in PAIRS} == PAIRS


@pytest.mark.parametrize("name", FROM_SETS + BY_RANK)
def test_an_order_that_may_be_a_sets_or_the_ranks_is_refused(ranks, name):
    with pytest.raises(AmbiguousOrderError, match="sort them"):
        paired(ranks, name)


@pytest.mark.parametrize("name", ["roles", "against_the_set", "set_on_one_rank"])
def test_under_one_seed_another_order_is_the_ranks(ranks, name):
    assert paired(ranks, name, has_one_seed=True) == [0, 1]


def test_the_failures_that_are_left_of_a_set_still_have_its_order(tmp_path):
    write(tmp_path, test_it="import pytest\n@pytest.mark.parametrize('x', {*'abc'})\ndef test_it(x): assert x == 'a'")
    run_here(tmp_path)
    cases = describe(collect(tmp_path, "--lf").items, 0)
    assert len(cases) == 2 and "x" in cases[0].sets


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
