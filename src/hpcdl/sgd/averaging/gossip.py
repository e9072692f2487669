"""Gossip SGD: each rank averages with one random partner, without a global synchronisation."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor, nn

from hpcdl.api import barrier
from hpcdl.arrays.device import HOST
from hpcdl.compress.updates import Compress
from hpcdl.diagnostics.record import ENDED, About, begin, now
from hpcdl.errors import MismatchError, RankEndedError
from hpcdl.sgd.averaging.base import CompressedAveraging, difference, parameters_in
from hpcdl.sgd.averaging.pairs import matching
from hpcdl.sgd.delays import poll_until

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.comm.start_and_wait import Waitable

SUSPECT_AFTER_S = 1.0
"""How long a rank waits before it checks whether its partner has ended."""
MAX_MESSAGE_BYTES = 1 << 30
"""MPI's counts have 31 bits."""


class Gossip(CompressedAveraging):
    """Gossip SGD: every `every` steps the ranks form random pairs, and each pair continues from its mean parameters.

    Both partners compute the same bits, so the mean over all ranks is preserved up to rounding. A rank waits only for
    its partner, and no message is forwarded. See `Averaging` for what is averaged. Based on Boyd et al. 2006,
    Randomized Gossip Algorithms, IEEE Transactions on Information Theory 52(6), and Jin et al. 2016, How to scale
    distributed deep learning?, arXiv 1611.04581.

    If a rank's partner is at another step, or in another call, all ranks eventually raise the same `MismatchError`.

    With `compress`, each pair keeps a common reference r on the host, which costs one copy of the parameters per
    partner. The two send q_i = C(x_i - r); then x_i += (q_j - q_i) / 2 and r += (q_i + q_j) / 2. The mean is preserved,
    and the compression error remains in x_i - r. With only a 16-bit dtype, r is zero and takes no memory.
    """

    def __init__(
        self,
        model: nn.Module,
        comm: MPI.Intracomm | None = None,
        *,
        every: int = 1,
        seed: int = 0,
        compress: Compress = None,
        wire_dtype: torch.dtype | None = None,
    ) -> None:
        from hpcdl.kernel.instructions import PLAIN_TAG

        self.seed, self._tag = seed, PLAIN_TAG + 4
        super().__init__(model, comm, every=every, seed=seed, compress=compress, wire_dtype=wire_dtype)
        barrier(self.comm)  # a rank still in the first check would refuse the gossip of a faster partner
        if self.compression:
            self.compression.keeps_momentum = self.compression.keeps_residuals = False
        self._reset_references()

    def _reset_references(self) -> None:
        """Make the current parameters, which are equal on all ranks, the reference of every pair."""
        needed = self.compression and not self.compression.only_rounds
        parameters = parameters_in(self._averaged_tensors()[0]) if needed else {}
        self._start = {name: parameter.detach().to(HOST.name, copy=True) for name, parameter in parameters.items()}
        self._references: dict[int, dict[str, Tensor]] = {}
        """The references of the partners met since the last reset. Their tensors are replaced, never modified."""

    def settle(self) -> None:
        """Give all ranks the exact mean of their models (a collective call)."""
        super().settle()
        self._reset_references()

    @torch.no_grad()
    def average(self) -> None:
        """Average with this step's partner now."""
        partner = matching(self.size, self.steps, self.seed)[self.rank]
        if partner == self.rank:
            return
        operation = begin(About(f"gossip with rank {partner} after {self.steps} steps", self._channel.key), 0, 0, None)
        try:
            self._average_with(partner)
        finally:
            operation[ENDED] = now()

    def sum_with_next_partner(self, values: list[float]) -> list[float]:
        """Return the element-wise sum of `values` over this rank and its next partner, which must call this too."""
        partner = matching(self.size, self.steps + 1, self.seed)[self.rank]
        if partner == self.rank:
            return values
        local_values = torch.tensor(values, dtype=torch.float64, device=HOST.name)
        return (local_values + self._exchange(partner, [local_values])[0]).tolist()

    def _average_with(self, partner: int) -> None:
        """Average with `partner`, after comparing step counts and model layouts. Raise MismatchError if they differ."""
        tensors, digest = self._averaged_tensors()
        references = self._references_with(partner, tensors)
        if self.compression:  # its length depends on DGC's epoch
            digest += self.compression.nbytes({name: tensors[name] for name in references}) << 32
        header = torch.tensor([self.steps, digest], device=HOST.name)
        (partner_header,) = self._exchange(partner, [header])
        if not header.equal(partner_header):
            self._check_ranks_agree(f"average with rank {partner}")
            raise MismatchError(
                f"rank {partner} has not arrived to average with rank {self.rank} after {self.steps} steps"
            )
        self._average_uncompressed(partner, [tensor for name, tensor in tensors.items() if name not in references])
        if self.compression:
            self._average_compressed(partner, parameters_in(tensors), references)

    def _references_with(self, partner: int, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
        """Return the reference of each parameter that is to be compressed. A new layer has none yet."""
        parameters = parameters_in(tensors) if self.compression else {}
        if self.compression and self.compression.only_rounds:
            return {name: parameter.new_zeros(()) for name, parameter in parameters.items()}
        stored = self._references.get(partner, self._start)
        return {
            name: stored[name].to(parameter.device)
            for name, parameter in parameters.items()
            if name in stored and stored[name].shape == parameter.shape
        }

    def _average_compressed(self, partner: int, parameters: dict[str, Tensor], references: dict[str, Tensor]) -> None:
        """Exchange compressed differences from the pair's reference, and update the parameters and the reference."""
        compression = self.compression
        assert compression is not None
        updates = {name: difference(parameters[name], reference) for name, reference in references.items()}
        message = compression.encode(updates, sender=self.rank)
        local_half = {name: torch.zeros_like(update) for name, update in updates.items()}
        partner_half = {name: torch.zeros_like(update) for name, update in updates.items()}
        compression.add(message, local_half, 0.5)
        compression.add(self._exchange(partner, [message])[0], partner_half, 0.5)
        compression.sent_bytes += len(message)
        compression.dense_bytes += sum(parameters[name].nbytes for name in updates)
        for name in updates:
            parameters[name].add_(partner_half[name] - local_half[name])
        if not compression.only_rounds:
            new_references = {
                name: reference + (local_half[name] + partner_half[name]) for name, reference in references.items()
            }
            self._references[partner] = {
                name: tensor.to(HOST.name, copy=True) for name, tensor in (parameters | new_references).items()
            }

    def own_state_dict(self) -> dict[str, Any]:
        """Return the part of `state_dict()` that differs between ranks."""
        references = {"start": self._start, "references": dict(self._references)}
        return super().own_state_dict() | (references if self.compression else {})

    def shared_state_dict(self) -> dict[str, Any]:
        """Return a state for any number of ranks, which start from the model of `consensus()` and call `settle()`."""
        local_state = self.own_state_dict()
        return {name: value for name, value in self.state_dict().items() if name not in local_state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load a `state_dict()`. Raise ValueError if it has a newer format or another compression."""
        super().load_state_dict(state)
        self._start, self._references = dict(state.get("start", {})), dict(state.get("references", {}))

    def _average_uncompressed(self, partner: int, tensors: list[Tensor]) -> None:
        """Replace the tensors by their mean with the partner's, exchanged as one vector per dtype."""
        by_dtype: dict[torch.dtype, list[Tensor]] = {}
        for tensor in tensors:
            by_dtype.setdefault(tensor.dtype, []).append(tensor)
        vectors = [
            torch.cat([tensor.flatten().to(group[0].device) for tensor in group]).cpu() for group in by_dtype.values()
        ]
        partner_vectors = self._exchange(partner, vectors)
        for group, vector, partner_vector in zip(by_dtype.values(), vectors, partner_vectors, strict=True):
            mean = _pair_mean(vector, partner_vector).to(group[0].device)
            pieces = torch.split(mean, [tensor.numel() for tensor in group])
            for tensor, piece in zip(group, pieces, strict=True):
                tensor.copy_(piece.view(tensor.shape))

    def _wait(self, request: Waitable) -> None:
        """Wait for the check. Meanwhile answer gossip with an invalid header, so that its sender joins the check."""
        from mpi4py import MPI

        status = MPI.Status()

        def answer_gossip() -> bool:
            has_request = self._channel.wire.Iprobe(MPI.ANY_SOURCE, self._tag, status)
            if has_request:
                self._exchange(status.source, [torch.tensor([-1, -1], device=HOST.name)])
            return has_request

        poll_until(request.Test, answer_gossip)

    def _exchange(self, partner: int, outgoing: list[Tensor]) -> list[Tensor]:
        """Send tensors to `partner`, and return its matching tensors. Raise RankEndedError if it has ended."""
        requests, wire = [], self._channel.wire
        incoming = [torch.empty_like(tensor) for tensor in outgoing]
        for source, target in zip(outgoing, incoming, strict=True):
            for sent, received in zip(_byte_chunks(source), _byte_chunks(target), strict=True):
                requests.append(wire.Irecv(received, partner, self._tag))
                requests.append(wire.Isend(sent, partner, self._tag))
        suspect_after = time.monotonic() + SUSPECT_AFTER_S

        def check_partner() -> bool:
            """Raise if the job has failed or the partner has ended. Return False, so that the polling backs off."""
            # Allow time first: a message that the partner sent before it ended may still be in transit.
            self._channel.check_errors()
            if time.monotonic() > suspect_after and self._channel.has_ended(partner):
                raise RankEndedError(
                    f"rank {partner} has ended its program, and will not average with rank {self.rank} after "
                    f"{self.steps} steps: all ranks must take the same number"
                )
            return False

        try:
            for request in requests:
                poll_until(request.Test, check_partner)
        except BaseException as error:
            self._channel.interrupt(error, requests)  # MPI may still write to their buffers
            raise
        return incoming


def _byte_chunks(tensor: Tensor) -> list[np.ndarray[tuple[int, ...], np.dtype[np.uint8]]]:
    """Return views of a tensor's bytes, each short enough for one message."""
    data = tensor.view(torch.uint8).numpy()  # NumPy has no bfloat16
    return [data[start : start + MAX_MESSAGE_BYTES] for start in range(0, len(data), MAX_MESSAGE_BYTES)]


def _pair_mean(first: Tensor, second: Tensor) -> Tensor:
    """Return the mean, with the same bits on both partners. 16-bit values are added in float32, against overflow."""
    if first.itemsize == 2:
        return (first.float() + second.float()).div_(2)
    return (first + second).div_(2)
