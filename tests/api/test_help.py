"""help() teaches the collectives, and its example runs."""

import doctest
import pydoc
import re

import pytest
from pages import ROOT

import hpcdl


def test_the_help_of_allreduce_names_its_arrays_and_algorithms():
    text = " ".join(hpcdl.allreduce.__doc__.split())
    assert [word for word in ("NumPy", "CuPy", "torch", "in place") if word not in text] == []
    named = re.findall(r'"(\w+)"', text.partition("`algorithm` is")[2].partition("`op` is")[0])
    assert {"auto", "ring", "halving", "binary_blocks"} <= {*named} <= {*hpcdl.algorithms()}


def test_the_help_of_algorithms_begins_with_the_three_classic_ones():
    assert re.findall(r'"(\w+)"', hpcdl.algorithms.__doc__)[:3] == ["ring", "halving", "binary_blocks"]


@pytest.mark.ranks(2)
def test_the_example_of_allreduce_prints_what_it_shows():
    (example,) = doctest.DocTestFinder().find(hpcdl.allreduce, globs={})
    failed, attempted = doctest.DocTestRunner(verbose=False).run(example)
    assert attempted and not failed


def test_the_packages_help_and_the_api_page_have_the_common_rules():
    rules = re.findall(r"^- .*", hpcdl.__doc__, re.MULTILINE)
    assert any("in place" in rule for rule in rules) and any("MismatchError" in rule for rule in rules)
    for text in (pydoc.plain(pydoc.render_doc(hpcdl)), (ROOT / "docs/reference/api/hpcdl.md").read_text()):
        assert [rule for rule in rules if rule not in text] == []
