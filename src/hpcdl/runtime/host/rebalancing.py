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
from hpcdl.runtime.compile.ballot import Ballot
from hpcdl.runtime.compile.compiler import Code, compile_call
from hpcdl.runtime.compile.link import with_check, without_check
from hpcdl.tuning.sparing import Tally, Vote

LAG = 8
"""The votes of a non-blocking call count from this many operations later on, which wait for it if they must."""
VARIANTS = 4
"""The most programs with spared nodes that a plan keeps."""


@dataclass
class _Call:
    """A started all-reduce: the nodes that it spares, once decided, and its votes, once it has ended."""

    transfer: Transfer
    due: int
    """The first operation for which its votes count."""
    spared: dict[int, str] | None = None
    votes: dict[int, Vote] | None = None


class Balance:
    """Decides from the votes which nodes are spared, for a persistent plan or for calls of similar length.

    A place is a node's index in `nodes`, which has their names for reports.
    """

    def __init__(self, comm: str, nodes: Sequence[str]) -> None:
        """Track which of these nodes are slow or late, from the ranks' timing reports (votes). `comm` is for logs."""
        self.comm, self.nodes = comm, nodes
        self._tally, self._lock = Tally(len(nodes)), threading.Lock()
        self._calls: dict[Transfer, _Call] = {}
        """The calls whose votes have not been counted, in the order of their starts."""

    def enter(self, transfer: Transfer, lag: int) -> None:
        """Register a starting all-reduce, and decide if possible which slow or late nodes get no part of it to add.

        The timings that it measures enter that decision for the calls from `lag` operations later on.
        """
        with self._lock:
            self._calls[transfer] = _Call(transfer, transfer.number + lag)
            self._decide()

    def spared(self, transfer: Transfer) -> dict[int, str] | None:
        """Return the nodes that get no part of the vector to add in this call, each with the reason: slow or late.

        Returns None while the timing reports of an earlier call, on which that depends, are outstanding.
        """
        with self._lock:
            if self._calls[transfer].spared is None:
                self._decide()
            return self._calls[transfer].spared

    def leave(self, transfer: Transfer, votes: dict[int, Vote]) -> None:
        """Store a finished call's timing reports (votes), and count the nodes that it left out for the diagnostics."""
        with self._lock:
            call = self._calls[transfer]
            call.votes = votes
        for place, reason in (call.spared or {}).items():
            spared.calls[self.nodes[place], reason] += 1

    def _decide(self) -> None:
        """Decide, for as many started calls as possible, which slow or late nodes get no part of the vector to add.

        Each first counts the timing reports (votes) of the earlier calls that are due by its number. It stops at a call
        for which one of those is still running.
        """
        earlier: list[_Call] = []
        for call in [*self._calls.values()]:
            if call.spared is None:
                due = sorted(
                    (other for other in earlier if other.due <= call.transfer.number), key=lambda other: other.due
                )
                if any(other.transfer.state == PENDING for other in due):
                    return
                for other in due:
                    earlier.remove(self._calls.pop(other.transfer))
                    if other.votes is not None:  # else the ranks' calls differed, and others may not know of this one
                        self._count(other.votes)
                call.spared = dict(self._tally.spared)
            earlier.append(call)

    def _count(self, votes: dict[int, Vote]) -> None:
        """Tally one call's reports of slow or late nodes, and log which nodes lose or regain their part of the sum."""
        before = set(self._tally.spared)
        self._tally.count(votes)
        after = self._tally.spared
        for place in sorted(before ^ after.keys()):
            spared.changes.append(spared.Change(now(), self.comm, self.nodes[place], after.get(place, "")))


class Balanced:
    """A streamed all-reduce's programs: one for each set of spared nodes, all with the same scratch."""

    def __init__(self, channel: Channel, code: Code) -> None:
        """Prepare an all-reduce that moves work away from slow or late nodes. `code` divides the work equally."""
        self._channel, self._code = channel, code

    def for_calls(self) -> Program:
        """Return the kernel program for blocking and non-blocking calls, which first compares the ranks' calls.

        Calls whose sizes have the same bit length share one record of which nodes are slow or late.
        """
        length_class = (self._code.n * self._code.script.itemsize).bit_length()
        balance = self._channel.balances.setdefault(length_class, self._new_balance())
        return _Programs(balance, self._code).program(self._code)

    def for_plan(self, *, persistent: bool) -> Program:
        """Return the kernel program for a persistent plan, which has its own record of slow or late nodes.

        With `persistent` it keeps its MPI requests between runs.
        """
        code = compile_call(self._code.call, self._code.position, persistent=True)
        return _Programs(self._new_balance(), code).program(code, keeps_requests=persistent)

    def _new_balance(self) -> Balance:
        """Return a new record of which nodes are slow or late, with the nodes' names for reports."""
        assert self._code.ballot is not None
        peers = [self._channel.peers[rank] for rank in self._code.ballot.group]
        return Balance(self._channel.key, [f"the node of rank {peer.rank} ({peer.host})" for peer in peers])


class _Programs:
    """The programs of one signature's calls, or of one persistent plan, and the callbacks that choose among them."""

    def __init__(self, balance: Balance, code: Code) -> None:
        """Set up a cache of an all-reduce's programs, one for each set of slow or late nodes that `balance` reports."""
        self._call, self._position, self._is_plan = code.call, code.position, code.persistent
        self._balance = balance
        self._variant = lru_cache(VARIANTS)(self._compile_variant)

    def program(self, code: Code, *, keeps_requests: bool = False) -> Program:
        """Load an all-reduce into the kernel, with three callbacks that move work away from slow or late nodes.

        They register the call, switch it to the program that leaves those nodes out, and collect its timing reports.
        """
        assert code.ballot is not None
        switch = [Callback(self._switch)]  # all variants have the same lines up to here
        listing = without_check(code.script, switch) if code.persistent else with_check(code, switch=switch)
        enter, leave = Callback(self._enter, code.script.scratch_bytes), Callback(partial(self._leave, code.ballot))
        return listing._replace(lines=[enter, *listing.lines, leave]).load(persistent=keeps_requests)

    def _compile_variant(self, spared: frozenset[tuple[int, str]]) -> Program:
        """Compile and load the all-reduce in which the `spared` (slow or late) nodes only send, and others add."""
        return self.program(compile_call(self._call, self._position, persistent=self._is_plan, spared=dict(spared)))

    def _enter(self, transfer: Transfer, _: tuple[Any, ...]) -> bool:
        """Register a starting call for rebalancing. Return True, which lets the kernel continue.

        The timing reports of a plan or a blocking call count at once; those of a non-blocking call, LAG calls later.
        """
        self._balance.enter(transfer, 0 if self._is_plan or transfer.tag == PLAIN_TAG else LAG)
        return True

    def _switch(self, transfer: Transfer, _: tuple[Any, ...]) -> bool | Program:
        """Tell the kernel how to continue: by the returned program, in which slow or late nodes add nothing.

        True keeps the current program, as there are no such nodes. False means to ask again, as that is undecided.
        """
        places = self._balance.spared(transfer)
        if places is None:
            return False
        return self._variant(frozenset(places.items())) if places else True

    def _leave(self, ballot: Ballot, transfer: Transfer, buffers: tuple[Any, ...]) -> bool:
        """Read a finished call's timing reports from its scratch, and store them. True lets the kernel continue."""
        self._balance.leave(transfer, ballot.votes(buffers[SCRATCH]))
        return True
