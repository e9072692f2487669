"""Programs of streamed all-reduces whose shares follow the network.

There is a script for each set of spared nodes, compiled when it is first needed. A call begins in the program of equal
shares, and switches to the one that the votes of earlier calls ask for. Which votes count depends only on the calls'
numbers, so all ranks of a lane switch in the same call, no matter when the votes reached them.
"""

from __future__ import annotations

import threading
from collections.abc import Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any

from hpcdl.comm.channel import Channel
from hpcdl.diagnostics import spared
from hpcdl.diagnostics.record import now
from hpcdl.kernel import Program, Transfer
from hpcdl.kernel.instructions import PENDING, PLAIN_TAG, SCRATCH
from hpcdl.kernel.lines import Callback
from hpcdl.runtime.compile.compiler import Code, compile_call
from hpcdl.runtime.compile.link import with_check, without_check
from hpcdl.runtime.compile.straggler_votes import Ballot
from hpcdl.tuning.sparing import Tally, Vote

LAG = 8
"""The votes of a non-blocking call count from this many operations later on, which wait for it if they must."""
VARIANTS = 4
"""The most programs with spared nodes that a plan keeps."""


@dataclass
class _Call:
    """A started all-reduce: the nodes that it spares, once decided, and its votes, once it has ended."""

    transfer: Transfer
    effective_from: int
    """The first operation for which its votes count."""
    spared: dict[int, str] | None = None
    votes: dict[int, Vote] | None = None


class Balance:
    """Decides from the votes which nodes are spared, for a persistent plan or for calls of similar length.

    A place is a node's index in `nodes`, which has their names for reports.
    """

    def __init__(self, comm: str, nodes: Sequence[str]) -> None:
        self.comm, self.nodes = comm, nodes
        self._tally, self._lock = Tally(len(nodes)), threading.Lock()
        self._calls: dict[Transfer, _Call] = {}
        """The calls whose votes have not been counted, in the order of their starts."""

    def enter(self, transfer: Transfer, lag: int) -> None:
        """Register a starting call, whose votes count from `lag` operations later on, and decide as far as possible."""
        with self._lock:
            self._calls[transfer] = _Call(transfer, transfer.number + lag)
            self._decide()

    def spared(self, transfer: Transfer) -> dict[int, str] | None:
        """Return the nodes that this call spares, with the reasons; None while votes that are due are missing."""
        with self._lock:
            if self._calls[transfer].spared is None:
                self._decide()
            return self._calls[transfer].spared

    def leave(self, transfer: Transfer, votes: dict[int, Vote]) -> None:
        """Store a finished call's votes, and count its spared nodes for the diagnostics."""
        with self._lock:
            call = self._calls[transfer]
            call.votes = votes
        for place, reason in (call.spared or {}).items():
            spared.calls[self.nodes[place], reason] += 1

    def _decide(self) -> None:
        """Choose the spared nodes of each started call in turn, from the votes that are due by its number.

        Stop at a call that needs the votes of one that is still running.
        """
        earlier: list[_Call] = []
        for call in [*self._calls.values()]:
            if call.spared is None:
                effective_calls = sorted(
                    (other for other in earlier if other.effective_from <= call.transfer.number),
                    key=lambda other: other.effective_from,
                )
                if any(other.transfer.state == PENDING for other in effective_calls):
                    return
                for other in effective_calls:
                    earlier.remove(self._calls.pop(other.transfer))
                    if other.votes is not None:  # else the ranks' calls differed, and others may not know of this one
                        self._count(other.votes)
                call.spared = dict(self._tally.spared)
            earlier.append(call)

    def _count(self, votes: dict[int, Vote]) -> None:
        """Tally one call's votes, and log which nodes lose or regain their share."""
        previously_spared = set(self._tally.spared)
        self._tally.count(votes)
        after = self._tally.spared
        for place in sorted(previously_spared ^ after.keys()):
            spared.changes.append(spared.Change(now(), self.comm, self.nodes[place], after.get(place, "")))


class Balanced:
    """A streamed all-reduce's programs: one for each set of spared nodes, all with the same scratch."""

    def __init__(self, channel: Channel, code: Code) -> None:
        self._channel, self._code = channel, code

    def for_calls(self) -> Program:
        """Return the program of blocking and non-blocking calls. Sizes of one bit length share a `Balance`."""
        length_class = (self._code.n * self._code.script.itemsize).bit_length()
        balance = self._channel.balances.setdefault(length_class, self._new_balance())
        return _Programs(balance, self._code).program(self._code)

    def for_plan(self, *, persistent: bool) -> Program:
        """Return a persistent plan's program, with a `Balance` of its own. If `persistent`, it keeps its requests."""
        code = compile_call(self._code.call, self._code.position, persistent=True)
        return _Programs(self._new_balance(), code).program(code, keeps_requests=persistent)

    def _new_balance(self) -> Balance:
        """Return a new `Balance`, with the nodes' names for reports."""
        assert self._code.ballot is not None
        peers = [self._channel.peers[rank] for rank in self._code.ballot.group]
        return Balance(self._channel.key, [f"the node of rank {peer.rank} ({peer.host})" for peer in peers])


class _Programs:
    """The programs of one signature's calls, or of one persistent plan, and the callbacks that choose among them."""

    def __init__(self, balance: Balance, code: Code) -> None:
        self._call, self._position, self._is_plan = code.call, code.position, code.persistent
        self._balance = balance
        self._variant = lru_cache(VARIANTS)(self._compile_variant)

    def program(self, code: Code, *, keeps_requests: bool = False) -> Program:
        """Load the code into the kernel, with callbacks that register a call, switch its variant and read its votes."""
        assert code.ballot is not None
        switch = [Callback(self._switch)]  # all variants have the same lines up to here
        listing = without_check(code.script, switch) if code.persistent else with_check(code, switch=switch)
        enter = Callback(self._enter, code.script.scratch_bytes)
        leave = Callback(partial(self._leave, code.ballot))
        return listing._replace(lines=[enter, *listing.lines, leave]).load(persistent=keeps_requests)

    def _compile_variant(self, spared: frozenset[tuple[int, str]]) -> Program:
        """Compile and load the program for this set of spared nodes."""
        return self.program(compile_call(self._call, self._position, persistent=self._is_plan, spared=dict(spared)))

    def _enter(self, transfer: Transfer, _: tuple[Any, ...]) -> bool:
        """Register a starting call, and return True to let the kernel continue.

        The votes of a plan or a blocking call count at once; those of a non-blocking call, LAG operations later.
        """
        self._balance.enter(transfer, 0 if self._is_plan or transfer.tag == PLAIN_TAG else LAG)
        return True

    def _switch(self, transfer: Transfer, _: tuple[Any, ...]) -> bool | Program:
        """Return the program for this call's spared nodes; True to stay if there are none; False to be asked again."""
        places = self._balance.spared(transfer)
        if places is None:
            return False
        return self._variant(frozenset(places.items())) if places else True

    def _leave(self, ballot: Ballot, transfer: Transfer, buffers: tuple[Any, ...]) -> bool:
        """Store a finished call's votes from its scratch, and return True to let the kernel continue."""
        self._balance.leave(transfer, ballot.votes(buffers[SCRATCH]))
        return True
