"""Join a rank's compiled code with the check, into the lines of one program for the kernel."""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from dataclasses import replace

from hpcdl.kernel.lines import Line, Listing, Watch
from hpcdl.runtime.compile.compiler import Code
from hpcdl.runtime.compile.first_round import opening_of, with_opening
from hpcdl.runtime.compile.pipeline import pipelined
from hpcdl.runtime.compile.script import Script, kernel_op
from hpcdl.tuning.model import HOST, WHOLE_BYTES


def may_skip_check(code: Code) -> bool:
    """Return whether HPCDL_CHECK=0 may omit the check: for short host arrays without counts, where it costs messages.

    Other calls need it to learn in what kind of memory the other ranks' arrays lie.
    """
    call = code.call
    is_short = code.n * code.script.itemsize <= WHOLE_BYTES
    return is_short and not code.position.checks_in_memory and call.kind in HOST and call.counts is None


def without_check(script: Script, prologue: Sequence[Line] = ()) -> Listing:
    """Return a program without the check: the `prologue`, then the pipelined script."""
    return _listing(script, [*prologue, *pipelined(script)], script.scratch_bytes, 0)


def with_check(code: Code, *, compare: bool = True, switch: Sequence[Line] = ()) -> Listing:
    """Return a call's program: the check, which may carry short data or the first round, then the script.

    Without `compare` the check sends nothing, and only keeps overlapping calls in order. In a call with a ballot, the
    lines `switch` may jump to a variant of the program with spared nodes.
    """
    script, check, ballot, holds_node = code.script, code.position.check, code.ballot, code.in_memory
    # The check has ended before the script begins, or else the script has left it room. So they share the scratch.
    scratch_bytes = max(check.scratch_bytes, script.scratch_bytes)
    if code.cargo is not None:
        sent_bytes = sum(span.size for leg in code.cargo.legs for span in leg.sent.values())
        listing = _listing(script, check.lines(code.cargo), scratch_bytes, check.messages)
        return listing._replace(sent_bytes=sent_bytes)
    if ballot is None and not compare:
        return _listing(script, pipelined(script, 0, check.skipped(holds_node=holds_node)), script.scratch_bytes, 0)
    if opening := opening_of(code):
        return _listing(script, *with_opening(code, opening), check.messages)
    if ballot is None or not check.is_direct(ballot.group):
        lines = [*check.lines(holds_node=holds_node), *switch, *pipelined(script, check.messages)]
        return _listing(script, lines, scratch_bytes, check.messages)
    # Owners that have seen each other's codes exchange terms while they wait for the code of a spared rank.
    owners = set(filter(ballot.is_owner, ballot.group))
    start, receives, from_owners, rest = check.in_parts(owners)
    watches = [Watch(message, ballot.time_check_message(peer)) for peer, message in receives.items()]
    rest = pipelined(script, check.messages, rest)
    return _listing(script, [*start, *switch, *watches, *from_owners, *rest], scratch_bytes, check.messages)


def on_a_fast_link(code: Code) -> Code:
    """Return the code with fewer messages in flight. Their order stays, so the peers need not choose the same."""
    script = copy(code.script)
    script.lookahead = script.lookahead_if_fast or script.lookahead
    return replace(code, script=script)


def _listing(script: Script, lines: list[Line], scratch_bytes: int, check_messages: int) -> Listing:
    """Return a program with the script's type and reduction, whose first `check_messages` belong to the check."""
    return Listing(lines, script.dtype, kernel_op(script.op), script.sent_bytes, scratch_bytes, check_messages)
