"""Count the bytes that hpcdl's messages carry from one pretended node to another."""

from mpi4py import MPI

from hpcdl.comm import channel as channels
from hpcdl.comm import start_and_wait
from hpcdl.comm.nodes import parse_nodes


class NodeTraffic:
    """Counts on communicators that are first used after it is made. `nodes` is the HPCDL_NODES of `comm`."""

    def __init__(self, monkeypatch, comm, nodes):
        self._comm, self._sent = comm, []
        self._node = next(node for node in parse_nodes(nodes, comm.size) if comm.rank in node)
        monkeypatch.setattr(channels, "new_port", self._new_port)

    def _new_port(self, wire, *more):
        groups = wire.Get_group(), self._comm.Get_group()
        leaves = [rank not in self._node for rank in groups[0].Translate_ranks(range(wire.size), groups[1])]
        for group in groups:
            group.Free()

        def count(message, peer):
            self._sent.append(leaves[peer] * len(message[0] if isinstance(message, tuple) else message))

        class Kept(MPI.Prequest):
            def Start(self):
                count(*self.arguments)
                super().Start()

        class Counting(MPI.Intracomm):
            def Isend(self, message, peer, tag):
                count(message, peer)
                return super().Isend(message, peer, tag)

            def Send_init(self, message, peer, tag):
                request = Kept(super().Send_init(message, peer, tag))
                request.arguments = message, peer
                return request

        return start_and_wait.new_port(Counting(wire), *more)

    def of_busiest_node(self, work):
        """Run `work`, and return the most bytes that a node's ranks have sent to other nodes meanwhile."""
        self._sent.clear()
        work()
        by_rank = self._comm.allgather(sum(self._sent))
        return self._comm.allreduce(sum(by_rank[rank] for rank in self._node), MPI.MAX)
