"""One run of servers and workers: how the ranks take their roles, and how they all end with rank 0's model."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import torch
from mpi4py import MPI
from torch import nn

from hpcdl.comm.errors import raise_on_all_ranks, require_equal
from hpcdl.comm.waits import waiting
from hpcdl.compress.updates import UpdateCompression
from hpcdl.sgd.server.first import First
from hpcdl.sgd.server.flat import Flat
from hpcdl.sgd.server.messages import Header, Kind, Line, Parting, broadcast, server_lost
from hpcdl.sgd.server.order import Order
from hpcdl.sgd.server.servers import Further
from hpcdl.sgd.server.serving import Report, Serving
from hpcdl.sgd.server.shard import Pieces, Shard
from hpcdl.sgd.server.worker import Compute, Worker
from hpcdl.survive import ending
from hpcdl.survive.pulse import has_ulfm
from hpcdl.torch.objects import as_bytes

PARTING_S = 0.5
"""How long a rank stays when not all can be waited for, so that its last output is read before it ends."""


class Session:
    """This rank's role in a run that starts from rank 0's model. Making it is a collective call.

    Rank 0 drives `first` and then calls `end`; all other ranks call `follow`. `order` makes a server's decisions, given
    the workers and whether it is the first. Raise ValueError, on all ranks, for a bad argument or model.
    """

    def __init__(
        self,
        model: nn.Module,
        optimizer: Callable[[Pieces], torch.optim.Optimizer],
        comm: MPI.Intracomm,
        order: Callable[[range, bool], Order],
        serving: Serving,
    ) -> None:
        rank, workers = comm.rank, range(serving.servers, comm.size)
        with raise_on_all_ranks(comm, ValueError):
            serving.check(comm.size)
            compression = UpdateCompression.of(serving.compress, serving.wire_dtype)
            self._flat = flat = Flat(model, whole=serving.whole_parameters or compression is not None)
            slices, decisions = flat.slices(serving.servers), order(workers, rank == 0)
        rest = [each for each in model.parameters() if not each.requires_grad] + list(model.buffers())
        rest = [each for each in rest if each.layout == torch.strided]
        sizes = f"{len(flat.values)} parameters of {flat.values.dtype}"
        require_equal(
            comm, "model", f"{sizes} and {sum(each.nbytes for each in rest)} bytes of other tensors", ValueError
        )
        require_equal(comm, "compression and shards", (compression and compression.settings(), slices), ValueError)
        for each in (flat.values, *rest):
            broadcast(each, comm)
        with raise_on_all_ranks(comm, ValueError):
            if rank not in workers:
                shard = Shard(Pieces(flat, slices[rank]), optimizer, serving, compression)
        self._survives = has_ulfm()
        if self._survives:  # from here on, an exception ends only its own rank
            ending.group_opened(flat)
        with waiting(comm, "Dup"):
            self._private = comm.Dup()  # no message can be taken for one of the caller's
        self._lines: list[Line] = []

        def line(peer: int, server: int) -> Line:
            # A gradient comes with a byte for each parameter, and for the first server with the buffers.
            extra = len(flat.parameters) + (flat.buffer_bytes if server == 0 else 0)
            where = slices[server]
            packed = compression.max_nbytes(flat.named(flat.values[where], where)) if compression else 0
            sizes, role = (
                (where.stop - where.start, flat.values.dtype, extra, packed),
                "a worker" if peer in workers else "a server",
            )
            self._lines.append(Line(self._private, peer, *sizes, job=comm, role=role))
            return self._lines[-1]

        self.role: First | Further | Worker
        if rank in workers:
            self.role = Worker(
                flat, [(line(n, n), where) for n, where in enumerate(slices)], rank, serving, compression
            )
        elif rank == 0:
            others = [line(server, server) for server in range(1, serving.servers)]
            self.role = First(flat, shard, decisions, [line(each, 0) for each in workers], others, serving)
        else:
            first = line(0, rank)
            self.role = Further(
                flat, shard, decisions, [line(each, rank) for each in workers], first, serving.timeout_s
            )

    @property
    def first(self) -> First:
        """The role of rank 0."""
        assert isinstance(self.role, First)
        return self.role

    def end(self, status: int, result: object = None) -> tuple[int, ...]:
        """End the run on rank 0, and send all ranks the model, the status and a result.

        Return the workers that did not answer: MPI_Finalize would wait for them.
        """
        first, flat = self.first, self._flat
        first.gather()
        absent = first.collect()
        here = [line for line in self._lines if line.peer not in absent]
        parting = Parting.ABSENT if absent else Parting.LOST if any(line.lost for line in here) else Parting.WELL
        for line in here:
            line.send(Header(Kind.BYE, parting, number=status))
        for line in here:
            line.room()
            line.peer_stops(waits=True)  # so that no message is left behind
        # No broadcast, as ranks may have failed.
        model = as_bytes(flat.values.cpu()).numpy(), flat.read_buffers().numpy()
        for line in here:
            line.send_object((*model, result))
        self._close(parting)
        return absent

    def is_asked_to_stop(self) -> bool:
        """On rank 0, return whether another rank was asked to stop, without serving any."""
        return self.first.stop_requested or any(line.peer_stops() for line in self._lines)

    def follow(self, compute: Compute, stop: Callable[[], bool] = lambda: False) -> tuple[Report, Any]:
        """Work or serve until rank 0 ends the run. Return this rank's report, and rank 0's result.

        `stop` is asked while this rank waits for rank 0, which hears of it by `is_asked_to_stop`.
        """
        role, flat, to_first = self.role, self._flat, self._lines[0]
        assert not isinstance(role, First)
        to_first.stop = stop
        report, end = role.run(compute) if isinstance(role, Worker) else role.run()
        to_first.tell_stop(False)
        received = to_first.receive_object()
        if to_first.lost:
            raise server_lost(to_first.peer)
        values, buffers, result = received
        flat.values.copy_(torch.from_numpy(values).view(flat.values.dtype))
        flat.write_buffers(torch.from_numpy(buffers))
        flat.hand_over()
        if isinstance(role, Further):
            role.collect()
        for line in self._lines if isinstance(role, Worker) else ():
            line.room()
        self._close(Parting(end.version))
        return report._replace(status=end.number), result

    def _close(self, parting: Parting) -> None:
        for line in self._lines:
            line.close()
        if parting is Parting.WELL:
            self._private.Free()
        elif self._survives:
            ending.skip_finalize()
            if parting is Parting.LOST:
                with suppress(MPI.Exception):  # it reports the failed ranks again
                    self._private.Agree(0)  # no rank ends while another still waits for its last message
            else:
                time.sleep(PARTING_S)
        if self._survives:
            ending.group_closed(self._flat)
