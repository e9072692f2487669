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
from hpcdl.sgd.federated.clients import Numbers, play
from hpcdl.sgd.federated.rounds import FederatedAveraging, Work, change_of
from hpcdl.sgd.models import whole_tensors_of
from hpcdl.torch.checksums import checksum, read
from hpcdl.torch.exact.among import Among, Everybody, try_gather
from hpcdl.torch.exact.audit import audited_parts, auditors, faulty_ranks
from hpcdl.torch.exact.binned import MOST_TERMS, BinnedSums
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
        self.audit, self._among, self.rank = audit, among, among.rank if among else self.rank
        self.outcomes: dict[int, tuple[float, ...]] = {}
        """The result of `train` for each client of the last round, on all ranks."""

    def _add_up(self, work: Work, changes: dict[str, Tensor]) -> tuple[float, float]:
        """Deal out the clients that no member has trained, until the members' sums are complete."""
        among, sums = self._among or Everybody(self._ranks, self.algorithm), BinnedSums(changes)
        clients, owners = [*work.sizes], dict[int, int]()
        audited = [clients[at] for at in audited_parts(self.audit, len(clients), self.seed, work.number)]
        mine, hashes = dict[int, tuple[float, ...]](), dict[int, list[int]]()
        if self.uploads:
            self.uploads.begin(clients)
        while True:
            members = among.members
            played = play({each: work.sizes[each] for each in clients if owners.get(each) not in members}, len(members))
            if self.uploads and not self._among:  # a client stays with its residual
                played = self.uploads.played
            owners |= {client: member for member, some in zip(members, played, strict=True) for client in some}
            with self._together(), self.around(dealt := played[members.index(among.rank)]):
                for client in dealt:
                    with self._client(work, client):
                        mine[client] = work.train(client)
                        if client in audited:
                            hashes[client] = self._hashes(changes)
                        self._add(work, client, mine[client][1], changes, sums)
                self._done_at = perf_counter()
            if (
                all(self._is_confirmed(work, among, each, owners[each], hashes.get(each), changes) for each in audited)
                and self._share_residuals(among, owners)
                and (told := try_gather(among, (mine, sums.tops))) is not None
            ):
                for _, tops in told:
                    sums.align(tops)
                if among.reduce(sums.words, "sum"):
                    break
        for name, each in changes.items():
            sums.total(name, each)
        self.outcomes = dict(sorted(pair for outcomes, _ in told for pair in outcomes.items()))
        return sum(each[0] for each in self.outcomes.values()), sum(each[1] for each in self.outcomes.values())

    def _together(self) -> AbstractContextManager[None]:
        return nullcontext() if self._among else raise_on_all_ranks(self._wire, HpcdlError)

    def _named(self, work: Work, client: int) -> AbstractContextManager[None]:
        return nullcontext() if self._among else super()._named(work, client)

    @contextmanager
    def _client(self, work: Work, client: int) -> Iterator[None]:
        """Inside, nothing depends on the clients that this rank has trained before."""
        with super()._client(work, client), keeping_random_states():
            seed_all(crc32(f"{self.seed} client {client} {work.number}".encode()))
            self.model.zero_grad()
            earlier = self._unrestored(work)
            yield
            if changed := sorted(self._unrestored(work).items() - earlier.items()):
                raise ValueError(
                    f"{changed[0][0]} is frozen or new, and a client's training has changed it, so the result would "
                    "depend on the number of ranks: make it a buffer that exists from the start"
                )

    def _unrestored(self, work: Work) -> dict[str, int]:
        """Return how often each tensor of the state dict that is not restored after a client was written to."""
        state = self.model.state_dict(keep_vars=True)
        tensors = whole_tensors_of(self.model).items()
        return {name: version(each) for name, each in tensors if name in state and name not in work.before}

    def _add(self, work: Work, client: int, weight: float, like: Mapping[str, Tensor], sums: BinnedSums) -> None:
        """Add the change that a client has made to the model, as the server receives it."""
        tensors, uploads = tensors_of(self.model), self.uploads
        with torch.no_grad():
            changes = {name: change_of(tensors[name], work.before[name]) for name in like}
            if uploads and (uploaded := {name: changes.pop(name) for name in work.uploaded}) and weight:
                uploads.send(client, uploaded)
                changes |= uploads.received(client, uploaded)
        for name, change in changes.items():
            sums.add(name, change, weight / max(1, work.seen))

    def _share_residuals(self, among: Among, owners: Mapping[int, int]) -> bool:
        """Where ranks may fail, give all the clients' new residuals, one by one. Return False if a rank was lost."""
        for client, owner in sorted(owners.items()) if self.uploads and self._among else ():
            assert self.uploads
            new = self.uploads.new
            if (told := try_gather(among, new.get(client) if owner == among.rank else None)) is None:
                return False
            new.update((client, state) for state in told if state)
        return True

    # ---- the audit -----------------------------------------------------------------------------------------------

    def _hashes(self, names: Mapping[str, Tensor]) -> list[int]:
        tensors = tensors_of(self.model)
        return read([checksum(tensors[name]) for name in names])

    def _is_confirmed(
        self, work: Work, among: Among, client: int, owner: int, own: list[int] | None, names: Mapping[str, Tensor]
    ) -> bool:
        """Return whether a second rank comes to a client's model too. If not, all train it, to see who errs."""
        members = among.members

        def rows(trains: bool, known: list[int] | None) -> dict[int, list[int]] | None:
            with self._together(), self.around([client] * trains):
                if trains:
                    with self._client(work, client):
                        work.train(client)
                        known = self._hashes(names)
            told = try_gather(among, known)
            return None if told is None else {rank: row for rank, row in zip(members, told, strict=True) if row}

        two = rows(members.index(among.rank) in auditors(members.index(owner), len(members), work.number), own)
        if two is None or len({*map(tuple, two.values())}) < 2:
            return two is not None
        if (every := rows(True, None)) is None:
            return False
        found, error = faulty_ranks(two, every), None
        if among.rank in found:
            others = "" if len(found) < len(every) else ", or another one,"
            error = FaultyRankError(
                f"rank {among.rank} on {gethostname()}{others} has silent data corruption: in round {work.number + 1} "
                f"{[*names][found[among.rank]]} of client {client} differed"
            )
        among.part(error)
        return False
