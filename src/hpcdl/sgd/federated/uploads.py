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
from hpcdl.sgd.federated.clients import assign_clients
from hpcdl.torch.grouped import grouped_allreduce

if TYPE_CHECKING:
    from mpi4py import MPI


class Uploads:
    """The clients' messages of one round, and their states. A client stays on one rank, which keeps its state."""

    def __init__(self, compression: UpdateCompression, sizes: Sequence[int], comm: MPI.Intracomm) -> None:
        self.compression, self._comm = compression, comm
        self._resident_clients = [set(clients) for clients in assign_clients(dict(enumerate(sizes)), comm.size)]
        self.states: dict[int, dict[str, Any]] = {}
        """The `UpdateCompression.state_dict()` of each of this rank's clients that has reported."""
        self.new_states: dict[int, dict[str, Any]] = {}
        """The states that this round's clients have after `commit`."""
        self.clients_by_rank: list[list[int]] = []
        """This round's clients, by the rank that has their states."""
        self._messages: dict[int, Tensor] = {}

    def begin(self, reporting: Sequence[int]) -> list[int]:
        """Begin a round of these clients, and return those that this rank simulates."""
        self.clients_by_rank = [
            [client for client in reporting if client in residents] for residents in self._resident_clients
        ]
        self.new_states, self._messages = {}, {}
        return self.clients_by_rank[self._comm.rank]

    def send(self, client: int, changes: Mapping[str, Tensor]) -> None:
        """Encode a client's changes with its residual, and keep the message and its new state until the round ends."""
        sender = self.compression.another()
        counters = self.compression
        if client in self.states:
            sender.restore(self.states[client])
        self._messages[client] = message = sender.encode(changes, sender=client)
        self.new_states[client] = on_host(sender.state_dict())  # many clients' states would fill a GPU
        counters.sent_bytes += len(message)
        counters.dense_bytes += sum(change.nbytes for change in changes.values())
        counters.seconds += sender.seconds

    def received(self, client: int, like: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Decode and remove the message of a client of this rank. `add` then does not include it."""
        changes = {name: torch.zeros_like(tensor) for name, tensor in like.items()}
        self.compression.add(self._messages.pop(client), changes)
        return changes

    def add(self, totals: Mapping[str, Tensor], weights: Sequence[float], algorithm: str) -> None:
        """Add all clients' messages, times their weights, to the zeros in `totals` (a collective call).

        They are gathered and added in the order of the clients, unless a sum of dense vectors sends fewer bytes.
        """
        comm = self._comm
        compression = self.compression
        nbytes = self.compression.nbytes(totals)
        max_clients = max(map(len, self.clients_by_rank))
        messages = self._messages
        use_gather = comm.size * max_clients * nbytes <= 2 * sum(total.nbytes for total in totals.values())
        with closing(Wire(comm, algorithm)) as wire:
            if use_gather and max_clients:
                local_rows = torch.zeros(max_clients, nbytes, dtype=torch.uint8, device=HOST.name)
                for row, client in zip(local_rows, self.clients_by_rank[comm.rank], strict=False):
                    row.copy_(messages.get(client, row))
                rows = wire.gather("uploads", local_rows.view(-1)).view(comm.size, max_clients, nbytes)
                messages = {
                    client: rows[rank, index]
                    for rank, clients in enumerate(self.clients_by_rank)
                    for index, client in enumerate(clients)
                }
            for client in sorted(messages):
                if weights[client]:
                    compression.add(messages[client], totals, weights[client])
        if not use_gather:
            grouped_allreduce(list(totals.values()), comm, algorithm=algorithm)

    def commit(self) -> None:
        """Adopt the clients' new states, once the round has changed the model."""
        self.states = self.states | self.new_states
        self.new_states, self._messages = {}, {}

    def gathered(self, states: Mapping[int, dict[str, Any]]) -> dict[int, dict[str, Any]]:
        """Return the states of all ranks' clients, given this rank's (a collective call)."""
        from mpi4py.util import pkl5

        with waiting(self._comm, "allgather"):
            states_by_rank = pkl5.Intracomm(self._comm).allgather(dict(states))
        return dict(sorted(pair for rank_states in states_by_rank for pair in rank_states.items()))

    def load(self, states: Mapping[int, dict[str, Any]]) -> None:
        """Load the states of this rank's clients, and ignore the others. Raise ValueError for another method's."""
        residents = self._resident_clients[self._comm.rank]
        loaded = {client: self.compression.another() for client in states if client in residents}
        for client, sender in loaded.items():
            sender.load_state_dict(states[client])
        self.states = {client: sender.state_dict() for client, sender in loaded.items()}
