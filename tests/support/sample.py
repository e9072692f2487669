"""The samples of the cases that `make test-all` runs. A seed varies them from week to week."""

from collections import defaultdict
from math import ceil
from random import Random

REPEATED = 0.2
"""The share of its cases that a step runs again in another environment."""


def covering(candidates, others, seed):
    """Return some of the candidates, given the other cases, which CI runs anyway. All are pytest's node ids.

    Together they run each test function, and each word of the ids in a file, such as "np7" or "bfloat16".
    Plain numbers are seeds or parts of a sweep, so a function runs with one of them.
    """
    covered = {trait for case in others for trait in named_traits(case)}
    chosen = set()
    for cases in shuffled_by_file(candidates, seed):
        uncovered = {case: traits(case) - covered for case in cases}
        while any(uncovered.values()):
            best = max(cases, key=lambda case: len(uncovered[case]))
            chosen.add(best)
            uncovered = {case: left - uncovered[best] for case, left in uncovered.items()}
    return chosen


def repeated(candidates, seed):
    """Return a share of each file's cases, and at least one. Another step runs their laws in the usual environment."""
    return {case for cases in shuffled_by_file(candidates, seed) for case in cases[: ceil(REPEATED * len(cases))]}


def shuffled_by_file(candidates, seed):
    """Return a list of cases for each file, in an order that the other files do not change."""
    by_file = defaultdict(list)
    for case in sorted(candidates):
        by_file[file_of(case)].append(case)
    for file, cases in by_file.items():
        Random(f"{seed} {file}").shuffle(cases)
    return by_file.values()


def traits(case):
    """Return all that a case covers."""
    return named_traits(case) | {(function_of(case), "a number") for word in words_of(case) if word.isdecimal()}


def named_traits(case):
    return {function_of(case)} | {(file_of(case), word) for word in words_of(case) if not word.isdecimal()}


def file_of(case):
    return case.partition("::")[0]


def function_of(case):
    return case.partition("[")[0]


def words_of(case):
    """Return the parts of a case's id between dashes."""
    return filter(None, case.partition("[")[2].removesuffix("]").split("-"))
