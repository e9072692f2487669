"""What a closed plan keeps."""

from types import SimpleNamespace

import pytest

from hpcdl.runtime.plan import Plan

pytestmark = pytest.mark.ranks(2)


@pytest.mark.parametrize("is_in_flight", [False, True])
def test_it_keeps_its_buffers_only_while_mpi_may_write_to_them(comm, monkeypatch, is_in_flight):
    def script():  # a real one holds the buffers
        yield "a request"

    monkeypatch.setattr("hpcdl.runtime.plan.interrupted_buffers", kept := [])
    plan = Plan(SimpleNamespace(plans=set()), script)
    steps = plan.steps()
    if is_in_flight:
        next(steps)
    plan.close()
    assert kept == ([script] if is_in_flight else [])
    if is_in_flight:
        list(steps)
