"""Federated averaging that gives the same bits on any number of ranks, also if some fail in a round."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from socket import gethostname
from time import perf_counter
from typing import TYPE_CHECKING, Any
from zlib import crc32

import torch
from torch import Tensor, nn

from hpcdl.comm.errors import raise_on_all_ranks, require_equal
from hpcdl.errors import FaultyRankError, HpcdlError
from hpcdl.sgd.averaging.base import tensors_of
from hpcdl.sgd.federated.clients import Numbers, assign_clients
from hpcdl.sgd.federated.rounds import FederatedAveraging, Work, change_of
from hpcdl.sgd.models import whole_tensors_of
from hpcdl.torch.checksums import checksum, read
from hpcdl.torch.exact.audit import audited_parts, auditors, faulty_ranks
from hpcdl.torch.exact.binned import MOST_TERMS, BinnedSums
from hpcdl.torch.exact.members import AllRanks, Among, try_gather
from hpcdl.torch.private import version
from hpcdl.torch.random_states import keeping_random_states, seed_all

if TYPE_CHECKING:
    from mpi4py import MPI


class ExactFederatedAveraging(FederatedAveraging):
    """`FederatedAveraging` that is bitwise reproducible on any number of ranks, with or without compression.

    A client's random numbers (torch's, NumPy's and those of `random`) depend only on the seed, the client and the
    round. The clients' changes are summed in fixed point, which takes 16 bytes per element. A client that changes a
    frozen parameter or adds a tensor to the model's state dict ends the round with an error, because the next client on
    the same rank would see the change.

    - `audit`: the fraction of clients that a second rank trains again, to detect silent data corruption. A mismatch
      raises `FaultyRankError`.
    - `among`: a fault-tolerant group of ranks to use instead of `comm`. They must start with the same model. The
      survivors retrain a failed rank's clients, so every rank keeps all clients' residuals. A client's exception is
      then raised only on its rank.
    """

    def __init__(
        self,
        model: nn.Module,
        clients: Sequence[Numbers],
        loss: Callable[[nn.Module, Numbers], Tensor],
        comm: MPI.Intracomm | None = None,
        *,
        audit: float = 0.0,
        among: Among | None = None,
        **options: Any,
    ) -> None:
        from mpi4py import MPI

        self._ranks = MPI.COMM_SELF if among else comm or MPI.COMM_WORLD
        super().__init__(model, clients, loss, self._ranks, **options)
        require_equal(self._wire, "audit", str(audit))
        if not 0 <= audit <= 1:
            raise ValueError(f"audit must be a fraction from 0 to 1, such as 0.01, got {audit}")
        if len(clients) > MOST_TERMS:
            raise ValueError(f"exact sums have room for {MOST_TERMS} clients, got {len(clients)}")
        self.audit, self._group, self.rank = audit, among, among.rank if among else self.rank
        self._shares_errors = not among
        self.outcomes: dict[int, tuple[float, ...]] = {}
        """The result of `train` for each client of the last round, on all ranks."""

    def _train_and_sum(self, work: Work, changes: dict[str, Tensor]) -> tuple[float, float]:
        """Train the clients, sum their changes exactly into `changes`, and return the total loss and weight.

        If a rank fails or is found faulty, the survivors retrain its clients, until the sum completes.
        """
        group = self._group or AllRanks(self._ranks, self.algorithm)
        sums = BinnedSums(changes)
        clients = [*work.client_sizes]
        owners = dict[int, int]()
        audited = [clients[index] for index in audited_parts(self.audit, len(clients), self.seed, work.number)]
        local_outcomes = dict[int, tuple[float, ...]]()
        checksums = dict[int, list[int]]()
        if self.uploads:
            self.uploads.begin(clients)
        while True:
            members = group.members
            untrained = {client: work.client_sizes[client] for client in clients if owners.get(client) not in members}
            assigned = assign_clients(untrained, len(members))
            if self.uploads and not self._group:  # a client stays with its residual
                assigned = self.uploads.clients_by_rank
            for member, member_clients in zip(members, assigned, strict=True):
                owners |= dict.fromkeys(member_clients, member)
            local_clients = assigned[members.index(group.rank)]
            with self._shared_errors(), self.around(local_clients):
                for client in local_clients:
                    with self._lend_model(work, client):
                        local_outcomes[client] = work.train(client)
                        if client in audited:
                            checksums[client] = self._checksums(changes)
                        self._add_change(work, client, local_outcomes[client][1], changes, sums)
                self._done_at = perf_counter()
            passes_audits = all(
                self._audit_passes(work, group, client, owners[client], checksums.get(client), changes)
                for client in audited
            )
            gathered = None
            if passes_audits and self._share_residuals(group, owners):
                gathered = try_gather(group, (local_outcomes, sums.tops))
            if gathered is not None:
                for _, tops in gathered:
                    sums.align(tops)
                if group.reduce(sums.words, "sum"):
                    break
        for name, change in changes.items():
            sums.total(name, change)
        self.outcomes = dict(sorted(pair for outcomes, _ in gathered for pair in outcomes.items()))
        loss_sum = sum(outcome[0] for outcome in self.outcomes.values())
        weight_sum = sum(outcome[1] for outcome in self.outcomes.values())
        return loss_sum, weight_sum

    def _shared_errors(self) -> AbstractContextManager[None]:
        """Return a context that raises a client's error on all ranks, unless the group is fault-tolerant."""
        return raise_on_all_ranks(self._wire, HpcdlError) if self._shares_errors else nullcontext()

    @contextmanager
    def _lend_model(self, work: Work, client: int) -> Iterator[None]:
        """Also seed the client's random numbers, and raise ValueError if it changes state that is not restored."""
        with super()._lend_model(work, client), keeping_random_states():
            seed_all(crc32(f"{self.seed} client {client} {work.number}".encode()))
            self.model.zero_grad()
            versions_before = self._unrestored_versions(work)
            yield
            if changed := sorted(self._unrestored_versions(work).items() - versions_before.items()):
                raise ValueError(
                    f"{changed[0][0]} is frozen or new, and a client's training has changed it, so the result would "
                    "depend on the number of ranks: make it a buffer that exists from the start"
                )

    def _unrestored_versions(self, work: Work) -> dict[str, int]:
        """Return the version counter of each tensor of the state dict that is not restored after a client."""
        state = self.model.state_dict(keep_vars=True)
        tensors = whole_tensors_of(self.model).items()
        return {name: version(tensor) for name, tensor in tensors if name in state and name not in work.initial}

    def _add_change(self, work: Work, client: int, weight: float, like: Mapping[str, Tensor], sums: BinnedSums) -> None:
        """Add a client's weighted change of the model to `sums`, after compression if there is any."""
        tensors = tensors_of(self.model)
        uploads = self.uploads
        with torch.no_grad():
            changes = {name: change_of(tensors[name], work.initial[name]) for name in like}
            uploaded = {name: changes.pop(name) for name in work.compressed_names} if uploads else {}
            if uploads and uploaded and weight:
                uploads.send(client, uploaded)
                changes |= uploads.received(client, uploaded)
        for name, change in changes.items():
            sums.add(name, change, weight / max(1, work.total_samples))

    def _share_residuals(self, group: Among, owners: Mapping[int, int]) -> bool:
        """In a fault-tolerant group, send each client's new residual to all ranks. Return False if a rank was lost."""
        if not (self.uploads and self._group):
            return True
        for client, owner in sorted(owners.items()):
            new_states = self.uploads.new_states
            gathered = try_gather(group, new_states.get(client) if owner == group.rank else None)
            if gathered is None:
                return False
            new_states.update((client, state) for state in gathered if state)
        return True

    # ---- the audit -----------------------------------------------------------------------------------------------

    def _checksums(self, names: Mapping[str, Tensor]) -> list[int]:
        tensors = tensors_of(self.model)
        return read([checksum(tensors[name]) for name in names])

    def _audit_passes(
        self,
        work: Work,
        group: Among,
        client: int,
        owner: int,
        owner_checksums: list[int] | None,
        names: Mapping[str, Tensor],
    ) -> bool:
        """Have a second rank retrain a client, and return whether its checksums equal the owner's.

        If they differ, all ranks retrain it, and the faulty ones leave with FaultyRankError. A lost rank also gives
        False.
        """
        members = group.members

        def gather_checksums(trains: bool, checksums: list[int] | None) -> dict[int, list[int]] | None:
            """Retrain the client here if `trains`. Return the checksums by rank, or None if a rank was lost."""
            with self._shared_errors(), self.around([client] if trains else []):
                if trains:
                    with self._lend_model(work, client):
                        work.train(client)
                        checksums = self._checksums(names)
            gathered = try_gather(group, checksums)
            return None if gathered is None else {rank: row for rank, row in zip(members, gathered, strict=True) if row}

        is_auditor = members.index(group.rank) in auditors(members.index(owner), len(members), work.number)
        pair = gather_checksums(is_auditor, owner_checksums)
        if pair is None:
            return False
        if len({*map(tuple, pair.values())}) < 2:
            return True
        if (from_all := gather_checksums(True, None)) is None:
            return False
        faulty = faulty_ranks(pair, from_all)
        error = None
        if group.rank in faulty:
            caveat = "" if len(faulty) < len(from_all) else ", or another one,"
            error = FaultyRankError(
                f"rank {group.rank} on {gethostname()}{caveat} has silent data corruption: in round {work.number + 1} "
                f"{[*names][faulty[group.rank]]} of client {client} differed"
            )
        group.part(error)
        return False
