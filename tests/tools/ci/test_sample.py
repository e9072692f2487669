"""The sample of `make test-all` keeps every test function and every value of a parameter."""

from itertools import product
from random import Random

import pytest
from sample import covering, repeated

AXES = ("sum", "min", "max"), ("float32", "bfloat16", "int8", "bool"), ("np2", "np3", "np7")
PRODUCT = [f"tests/test_a.py::test_law[{'-'.join(row)}]" for row in product(*AXES)]


@pytest.mark.parametrize("seed", range(5))
def test_every_value_runs_in_far_fewer_cases_than_the_product_has(seed):
    in_ci = Random(seed).sample(PRODUCT, seed % 3)
    chosen = covering({*PRODUCT} - {*in_ci}, in_ci, seed)
    ran = " ".join([*chosen, *in_ci])
    assert all(value in ran for axis in AXES for value in axis)
    assert len(chosen) <= 4 and chosen.isdisjoint(in_ci)


def test_a_function_runs_although_another_has_all_its_values():
    laws = {"tests/test_a.py::test_other[sum-int8-np2]", "tests/test_a.py::test_plain"}
    assert covering(laws, PRODUCT, 0) == laws


def test_another_file_covers_nothing():
    elsewhere = [case.replace("test_a", "test_b") for case in PRODUCT]
    assert covering(PRODUCT, elsewhere, 0) == covering(PRODUCT, [], 0)


def test_the_weeks_together_run_all_cases_and_a_week_repeats_its_own():
    assert {case for week in range(104) for case in covering(PRODUCT, [], week)} == {*PRODUCT}
    assert covering(PRODUCT, [], 7) == covering(PRODUCT[::-1], [], 7)


def test_a_property_test_gets_one_seed_beyond_those_of_ci():
    cases = [f"tests/test_a.py::test_property[{seed}-np2]" for seed in range(20)]
    weeks = [covering(cases[3:], cases[:3], week) for week in range(5)]
    assert {*map(len, weeks)} == {1} and len(set().union(*weeks)) > 1


def test_a_repeat_runs_a_fifth_of_each_file_and_in_time_all_cases():
    cases = [*PRODUCT[:35], "tests/test_b.py::test_alone"]
    weeks = [repeated(cases, week) for week in range(52)]
    assert all(len(week) == 7 + 1 and cases[-1] in week for week in weeks)
    assert set().union(*weeks) == {*cases}
