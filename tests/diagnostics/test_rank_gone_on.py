"""The watchdog ends the wait for a reduction only if the missing rank can never come."""

from types import SimpleNamespace

import pytest

from hpcdl.diagnostics import missed_reduction
from hpcdl.diagnostics.counts import ChannelCounts
from hpcdl.diagnostics.record import ENDED, NUMBER, RUN


@pytest.mark.parametrize(
    ("peer_number", "blocked_in", "ended", "is_deadlock"),
    [(4, [8, 0], 0, True), (5, [8, 0], 0, False), (4, [7, 0], 0, False), (4, None, 0, False), (4, [8, 0], 1, False)],
    ids=["each waits for the other", "it has come", "this rank has started its call", "it is slow", "the wait is over"],
)
def test_only_a_deadlock_is_an_error(monkeypatch, peer_number, blocked_in, ended, is_deadlock):
    failed = []
    monkeypatch.setattr(missed_reduction, "fail_all", lambda _, channel, __: failed.append(channel))
    program = ChannelCounts()
    program.last_number = 7
    control = ChannelCounts()
    control.key = "control"
    control.program = program
    control.peers = [None, None]
    client = SimpleNamespace(query=lambda *_, **__: {"number": peer_number, "blocked_in": blocked_in})
    missed_reduction.check_peer(client, control, {NUMBER: 5, RUN: 0, ENDED: ended}, 1)
    assert failed == ([program, control] if is_deadlock else [])
