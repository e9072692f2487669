"""The compressed uploads of federated clients, each with its own error feedback."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor

from hpcdl.arrays.device import HOST
from hpcdl.comm.waits import waiting
from hpcdl.compress.updates import UpdateCompression, on_host
from hpcdl.compress.wire import Wire
from hpcdl.sgd.federated.clients import play
from hpcdl.torch.grouped import grouped_allreduce

if TYPE_CHECKING:
    from mpi4py import MPI


class Uploads:
    """The clients' messages of one round, and their states. A client stays on one rank, which keeps its state."""

    def __init__(self, compression: UpdateCompression, sizes: Sequence[int], comm: MPI.Intracomm) -> None:
        self.compression, self._comm = compression, comm
        self._homes = [set(each) for each in play(dict(enumerate(sizes)), comm.size)]
        self.states: dict[int, dict[str, Any]] = {}
        """Of each of this rank's clients that has reported, as `UpdateCompression.state_dict` returns it."""
        self.new: dict[int, dict[str, Any]] = {}
        """The states that this round's clients have after `commit`."""
        self.played: list[list[int]] = []
        """This round's clients, by the rank that has their states."""
        self._messages: dict[int, Tensor] = {}

    def begin(self, reporting: Sequence[int]) -> list[int]:
        """Begin a round of these clients, and return those that this rank simulates."""
        self.played = [[client for client in reporting if client in home] for home in self._homes]
        self.new, self._messages = {}, {}
        return self.played[self._comm.rank]

    def send(self, client: int, changes: Mapping[str, Tensor]) -> None:
        """Encode a client's changes."""
        sender, counted = self.compression.another(), self.compression
        if client in self.states:
            sender.restore(self.states[client])
        self._messages[client] = message = sender.encode(changes, sender=client)
        self.new[client] = on_host(sender.state_dict())  # those of many clients would fill a GPU
        counted.sent_bytes += len(message)
        counted.dense_bytes += sum(each.nbytes for each in changes.values())
        counted.seconds += sender.seconds

    def received(self, client: int, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return what the message that a client has sent on this rank stands for, instead of keeping it for `add`."""
        changes = {name: torch.zeros_like(each) for name, each in like.items()}
        self.compression.add(self._messages.pop(client), changes)
        return changes

    def add(self, totals: Mapping[str, Tensor], weights: Sequence[float], algorithm: str) -> None:
        """Add all messages to zeros, times each client's weight (a collective call).

        They are gathered and added in the order of the clients, unless a sum of dense vectors sends fewer bytes.
        """
        comm, compression, nbytes = self._comm, self.compression, self.compression.nbytes(totals)
        most, messages = max(map(len, self.played)), self._messages
        gathers = comm.size * most * nbytes <= 2 * sum(each.nbytes for each in totals.values())
        with closing(Wire(comm, algorithm)) as wire:
            if gathers and most:
                own = torch.zeros(most, nbytes, dtype=torch.uint8, device=HOST.name)
                for row, client in zip(own, self.played[comm.rank], strict=False):
                    row.copy_(messages.get(client, row))
                rows = wire.gather("uploads", own.view(-1)).view(comm.size, most, nbytes)
                messages = {
                    client: rows[rank, number]
                    for rank, played in enumerate(self.played)
                    for number, client in enumerate(played)
                }
            for client in sorted(messages):
                if weights[client]:
                    compression.add(messages[client], totals, weights[client])
        if not gathers:
            grouped_allreduce(list(totals.values()), comm, algorithm=algorithm)

    def commit(self) -> None:
        """The round has changed the model, so the clients keep their new residuals."""
        self.states = self.states | self.new
        self.new, self._messages = {}, {}

    def gathered(self, states: Mapping[int, dict[str, Any]]) -> dict[int, dict[str, Any]]:
        """Return the states of all ranks' clients, given this rank's (a collective call)."""
        from mpi4py.util import pkl5

        with waiting(self._comm, "allgather"):
            every = pkl5.Intracomm(self._comm).allgather(dict(states))
        return dict(sorted(pair for each in every for pair in each.items()))

    def load(self, states: Mapping[int, dict[str, Any]]) -> None:
        """Keep those of the states that are of this rank's clients. Raise ValueError for another compression's."""
        loaded = {client: self.compression.another() for client in states if client in self._homes[self._comm.rank]}
        for client, sender in loaded.items():
            sender.load_state_dict(states[client])
        self.states = {client: sender.state_dict() for client, sender in loaded.items()}
