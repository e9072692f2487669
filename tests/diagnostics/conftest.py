"""Watchdogs that run in the test's own process."""

import pytest
from limits import HANG_S

from hpcdl.diagnostics import client, server


@pytest.fixture
def no_socket_timeouts(monkeypatch):
    """On a busy machine any answer may be late. A test of a timeout sets that one again."""
    for module, name in (client, "CONNECT_S"), (client, "ASK_S"), (client, "DEADLINE_S"), (server, "READ_S"):
        monkeypatch.setattr(module, name, HANG_S)
