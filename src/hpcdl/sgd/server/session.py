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
from hpcdl.sgd.server.messages import Attendance, Header, Kind, Link, broadcast, server_lost
from hpcdl.sgd.server.scheduling import Order
from hpcdl.sgd.server.servers import SecondaryServer
from hpcdl.sgd.server.serving import Report, Serving
from hpcdl.sgd.server.shard import Pieces, Shard
from hpcdl.sgd.server.worker import Compute, Worker
from hpcdl.survive import ending
from hpcdl.survive.pulse import has_ulfm
from hpcdl.torch.objects import as_bytes

LINGER_S = 0.5
"""How long a rank waits before it exits if some ranks are absent, so that its last output is read."""


class Session:
    """This rank's role in a run that starts from rank 0's model. Making it is a collective call.

    Rank 0 drives `first` and then calls `end`; all other ranks call `follow`. `order` creates a server's policy, given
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
        rank = comm.rank
        workers = range(serving.servers, comm.size)
        with raise_on_all_ranks(comm, ValueError):
            serving.check(comm.size)
            compression = UpdateCompression.of(serving.compress, serving.wire_dtype)
            self._flat = flat = Flat(model, whole_parameters=serving.whole_parameters or compression is not None)
            slices = flat.slices(serving.servers)
            policy = order(workers, rank == 0)
        frozen = [parameter for parameter in model.parameters() if not parameter.requires_grad]
        other_tensors = [tensor for tensor in (*frozen, *model.buffers()) if tensor.layout == torch.strided]
        sizes = f"{len(flat.values)} parameters of {flat.values.dtype}"
        other_bytes = sum(tensor.nbytes for tensor in other_tensors)
        require_equal(comm, "model", f"{sizes} and {other_bytes} bytes of other tensors", ValueError)
        require_equal(comm, "compression and shards", (compression and compression.settings(), slices), ValueError)
        for tensor in (flat.values, *other_tensors):
            broadcast(tensor, comm)
        with raise_on_all_ranks(comm, ValueError):
            if rank not in workers:
                shard = Shard(Pieces(flat, slices[rank]), optimizer, serving, compression)
        self._survives = has_ulfm()
        if self._survives:  # from here on, an exception ends only its own rank
            ending.group_opened(flat)
        with waiting(comm, "Dup"):
            self._private_comm = comm.Dup()  # keeps our messages apart from the caller's
        self._links: list[Link] = []

        def connect(peer: int, server: int) -> Link:
            """Open a link to `peer`, sized for the shard of `server`, which is one of its two ends."""
            # A gradient comes with a byte for each parameter, and for the first server with the buffers.
            extra = len(flat.parameters) + (flat.buffer_bytes if server == 0 else 0)
            span = slices[server]
            packed = compression.max_nbytes(flat.views_by_name(flat.values[span], span)) if compression else 0
            role = "a worker" if peer in workers else "a server"
            length = span.stop - span.start
            link = Link(self._private_comm, peer, length, flat.values.dtype, extra, packed, job=comm, role=role)
            self._links.append(link)
            return link

        self.role: First | SecondaryServer | Worker
        if rank in workers:
            shard_links = [(connect(server, server), span) for server, span in enumerate(slices)]
            self.role = Worker(flat, shard_links, rank, serving, compression)
        elif rank == 0:
            server_links = [connect(server, server) for server in range(1, serving.servers)]
            worker_links = [connect(worker, 0) for worker in workers]
            self.role = First(flat, shard, policy, worker_links, server_links, serving)
        else:
            first_link = connect(0, rank)
            worker_links = [connect(worker, rank) for worker in workers]
            self.role = SecondaryServer(flat, shard, policy, worker_links, first_link, serving.timeout_s)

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
        present = [link for link in self._links if link.peer not in absent]
        if absent:
            attendance = Attendance.ABSENT
        elif any(link.lost for link in present):
            attendance = Attendance.LOST
        else:
            attendance = Attendance.COMPLETE
        for link in present:
            link.send(Header(Kind.LAST, attendance, number=status))
        for link in present:
            link.send_buffer()
            link.peer_stop_flag(waits=True)  # leave no message unreceived
        # No broadcast, as ranks may have failed.
        model = as_bytes(flat.values.cpu()).numpy(), flat.read_buffers().numpy()
        for link in present:
            link.send_object((*model, result))
        self._close(attendance)
        return absent

    def is_asked_to_stop(self) -> bool:
        """On rank 0, return whether another rank was asked to stop, without serving any."""
        return self.first.stop_requested or any(link.peer_stop_flag() for link in self._links)

    def follow(self, compute: Compute, stop: Callable[[], bool] = lambda: False) -> tuple[Report, Any]:
        """Work or serve until rank 0 ends the run, and receive its model. Return this rank's report and its result.

        `stop` is polled while this rank waits for rank 0, which sees the outcome in `is_asked_to_stop`.
        """
        role, flat, first_link = self.role, self._flat, self._links[0]
        assert not isinstance(role, First)
        first_link.stop = stop
        report, last_header = role.run(compute) if isinstance(role, Worker) else role.run()
        first_link.send_stop_flag(False)
        received = first_link.receive_object()
        if first_link.lost:
            raise server_lost(first_link.peer)
        values, buffers, result = received
        flat.values.copy_(torch.from_numpy(values).view(flat.values.dtype))
        flat.write_buffers(torch.from_numpy(buffers))
        flat.bind_parameters()
        if isinstance(role, SecondaryServer):
            role.collect()
        if isinstance(role, Worker):
            for link in self._links:
                link.send_buffer()  # waits for the last send
        self._close(Attendance(last_header.version))
        return report._replace(status=last_header.number), result

    def _close(self, attendance: Attendance) -> None:
        """Close the links. If ranks have failed and MPI tolerates that, arrange to exit without MPI_Finalize."""
        for link in self._links:
            link.close()
        if attendance is Attendance.COMPLETE:
            self._private_comm.Free()
        elif self._survives:
            ending.skip_finalize()
            if attendance is Attendance.LOST:
                with suppress(MPI.Exception):  # it reports the failed ranks again
                    self._private_comm.Agree(0)  # no rank ends while another still waits for its last message
            else:
                time.sleep(LINGER_S)
        if self._survives:
            ending.group_closed(self._flat)
