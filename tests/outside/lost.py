"""A file that rank 1 cannot import, or skips."""

import os

import pytest

if os.environ.get("PMI_RANK", os.environ.get("PMIX_RANK")) == "1":
    if "SKIP" in os.environ:
        pytest.skip("rank 1 lacks a library", allow_module_level=True)
    raise ImportError("rank 1 lacks a library")


@pytest.mark.ranks(2)
def test_that_rank_0_could_run():
    pass
