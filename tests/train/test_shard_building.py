"""A sharded model's parameters wait on disk while it is built."""

import os

import pytest

torch = pytest.importorskip("torch")

from hpcdl.train.layouts.sharded_model.building import empty_on_disk  # noqa: E402


def test_that_needs_no_posix_fallocate_which_macos_lacks(monkeypatch):
    monkeypatch.delattr(os, "posix_fallocate")
    values = torch.randn(700, 700)
    mapped = empty_on_disk(values)
    assert not mapped.untyped_storage().resizable() and mapped.copy_(values).equal(values)
