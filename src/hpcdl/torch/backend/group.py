"""A process group of torch.distributed over MPI and hpcdl's collectives.

torch's Python functions call these methods, and its C++ (DDP's reducer, the functional collectives) calls some of them
through pybind11. torch 2.13 has renamed several, so they are there under both names.
"""

from __future__ import annotations

import operator
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import timedelta
from functools import lru_cache, partial
from typing import Any
from zlib import crc32

import torch
from mpi4py import MPI
from torch import Tensor
from torch import distributed as dist

from hpcdl.comm.agreement import agree
from hpcdl.comm.cores import allowed_cores
from hpcdl.comm.progress import in_flight, note_computing
from hpcdl.comm.start_and_wait import KERNEL_WAIT_NS
from hpcdl.diagnostics import watch
from hpcdl.diagnostics.record import ENDED, WAIT_STARTED, WAITS, About, Operation, begin, now
from hpcdl.runtime.plan import Steps
from hpcdl.torch.backend import calls, gather_scatter, messages, monitored, sparse
from hpcdl.torch.backend.arguments import Lists, TensorList, Tensors, list_of, options_of, single_tensor
from hpcdl.torch.backend.group_base import GroupBase
from hpcdl.torch.backend.outputs import destination
from hpcdl.torch.backend.p2p_work import MessageTask, MessageWork
from hpcdl.torch.backend.progress import Lane, Task
from hpcdl.torch.backend.steps import Start, any_gpu_in_use, on_devices, with_shared_errors
from hpcdl.torch.backend.work import CoalescedWork, GroupWork
from hpcdl.torch.private import allgather_options, called_by_ddp, in_backward, in_make_fx, is_tracking_works, profiled
from hpcdl.utils.uncompiled import never_compiled

CLOSED = "this process group was destroyed"

SHORT_BYTES = 60 << 10
"""Between nodes a longer collective needs many polls, so the progress thread takes it over at once."""

LINGER_S = 1.0
"""How long a group that is destroyed waits for its pending messages: the peer may be about to post its side."""

_about_collective = lru_cache(maxsize=256)(About)


def _bytes_of(tensors: TensorList) -> int:
    return sum([each.numel() * each.element_size() for each in tensors])


@lru_cache(maxsize=256)
def _about_message(key: str, is_send: bool, dtype: torch.dtype, shape: torch.Size, rank: int, tag: int) -> About:
    """Return the description of a message for the flight recorder."""
    verb, direction = ("send", "to") if is_send else ("recv", "from")
    peer = "any rank" if rank == MPI.ANY_SOURCE else f"rank {rank}"
    return About(f"{verb} of {gather_scatter.described(dtype, shape)} {direction} {peer}, tag {tag}", key)


@never_compiled
class ProcessGroupHpcdl(GroupBase):
    """A process group on an MPI communicator, which it owns and frees at `shutdown`."""

    def __init__(self, comm: MPI.Intracomm, algorithm: Any, timeout_s: float, store: Any) -> None:
        super().__init__(comm, algorithm, timeout_s, store)
        self._between_nodes = len(self.channel.nodes) > 1
        self._largest_tag = int(MPI.COMM_WORLD.Get_attr(MPI.TAG_UB) or 32767)
        self._coalesced: list[GroupWork] | None = None
        self.monitored = crc32(self.channel.key.encode()) << 31
        """The number of the last monitored barrier. Groups count from different numbers: see `monitored.py`."""
        self.barrier_messages: list[tuple[object, list[MPI.Request]]] = []
        """Messages of monitored barriers that may still be on their way."""

    # ---- running -------------------------------------------------------------------------------------------------

    def _run(
        self, name: str, start: Start, outputs: Sequence[Any], options: Any, inputs: Sequence[Any] = ()
    ) -> GroupWork:
        """Start a collective after the earlier ones, and wait for it unless it is asynchronous."""
        if self.health.broken or in_make_fx():
            self._refuse(name)
        lane = self.lane
        is_async = options.asyncOp
        operation = begin(_about_collective(name, self.channel.key), 0, 0, None)
        steps = with_shared_errors(self, operation, start)
        try:
            steps, devices = on_devices(steps, outputs, inputs) if any_gpu_in_use() else (steps, ())
            task = Task(lane, steps, operation, self.timeout_s, options)
            work, task.devices = GroupWork(task, outputs), devices
            if is_async:
                operation[WAITS] = 0  # nobody does yet
            with profiled(name, inputs or outputs):
                lane.put(task)
                if len(lane.entries) == 1 and not devices:
                    lane.advance(0 if is_async else KERNEL_WAIT_NS)  # most short calls end here
                if not task.done:  # a trace is to show how long it overlaps computation
                    operation[WAIT_STARTED:] = operation[WAIT_STARTED:] or [0]
                if not is_async and (not task.done or task.error):
                    work.wait()
            if is_async:
                if self._between_nodes and in_backward() and not devices and self._needs_its_cores():
                    note_computing()
                if not task.done:
                    is_long = self._between_nodes and _bytes_of(inputs or outputs) > SHORT_BYTES
                    lane.start(at_once=is_long or bool(devices))
                if is_tracking_works():
                    work.track()
        except BaseException:
            # After an interrupt a call that is queued goes on, as its peers may have begun it. Any other was not made.
            if any(isinstance(each, Task) and each.operation is operation for each in lane.entries.copy()):
                task.was_awaited = True
                lane.start(at_once=True)
                if not is_async:
                    lane.finish_interrupted(task)
            else:
                operation[ENDED] = operation[ENDED] or now()
            raise
        if self._coalesced is not None:
            self._coalesced.append(work)
        return work

    def _needs_its_cores(self) -> bool:
        """Return whether messages between nodes would be moved on a core that computes."""
        return len(self.channel.node) * torch.get_num_threads() >= len(allowed_cores())

    def _refuse(self, call: str) -> None:
        """Raise since the group has failed, or make_fx traces: torch's dispatcher does not see a group in Python."""
        if self.health.broken:
            raise dist.DistBackendError(self.health.broken)
        remedy = "use the functional collectives, torch.compile or torch.export"
        raise RuntimeError(f"make_fx cannot trace {call} of the backend hpcdl: {remedy}")

    # ---- collectives ---------------------------------------------------------------------------------------------

    def allreduce(self, tensors: Tensors, opts: Any = None, timeout: Any = None, *, op: Any = None) -> GroupWork:
        """Combine all ranks' tensors, in place."""
        options = options_of(dist.AllreduceOptions, opts, timeout, reduceOp=op)
        tensor = single_tensor(tensors)
        if tensor.layout != torch.strided:
            sparse_start = partial(sparse.all_reduce, self, tensor, options.reduceOp)
            return self._run("all_reduce", sparse_start, [tensor], options)
        bucket = called_by_ddp()
        target = destination(tensor, options)
        start = partial(calls.all_reduce, self, target, options.reduceOp)
        return self._run("all_reduce", partial(start, bucket=True) if bucket else start, [tensor], options)

    def allreduce_coalesced(self, tensors: TensorList, opts: Any = None) -> GroupWork:
        """All-reduce several tensors, the short ones together."""
        options = options_of(dist.AllreduceCoalescedOptions, opts, reduceOp=None)
        tensor_list = list(tensors)
        targets = destination(tensor_list, options)
        start = partial(calls.all_reduce_together, self, targets, options.reduceOp)
        return self._run("all_reduce_coalesced", start, tensor_list, options)

    def broadcast(self, tensors: Tensors, opts: Any = None, timeout: Any = None, *, root: Any = None) -> GroupWork:
        """Give all ranks the root's tensor."""
        options = options_of(dist.BroadcastOptions, opts, timeout, rootRank=root)
        tensor = single_tensor(tensors)
        target = destination(tensor, options, is_read_only=options.rootRank == self.channel.rank)
        return self._run("broadcast", lambda to: calls.broadcast(self, target, options.rootRank, to), [tensor], options)

    def reduce(
        self, tensors: Tensors, opts: Any = None, op: Any = None, timeout: Any = None, *, root: Any = None
    ) -> GroupWork:
        """Combine all ranks' tensors in the root's."""
        options = options_of(dist.ReduceOptions, opts, timeout, rootRank=root)
        if op is not None:
            options.reduceOp = op
        tensor = single_tensor(tensors)
        target = destination(tensor, options) if options.rootRank == self.channel.rank else tensor
        start = partial(calls.reduce, self, target, options.reduceOp, options.rootRank)
        return self._run("reduce", start, [tensor], options)

    def allgather(self, outputs: Lists, inputs: Tensors, opts: Any = None, timeout: Any = None) -> GroupWork:
        """Collect all ranks' tensors, in a list."""
        options = options_of(allgather_options(), opts, timeout)
        output_list = list_of(outputs)
        input_tensor = single_tensor(inputs)
        targets = destination(output_list, options)
        start = partial(calls.all_gather, self, targets, input_tensor)
        return self._run("all_gather", start, [output_list], options, [input_tensor])

    def all_gather_single(self, output: Tensor, input_tensor: Tensor, opts: Any = None) -> GroupWork:
        """Concatenate all ranks' tensors in `output`."""
        options = options_of(allgather_options(), opts)
        target = destination(output, options)
        start = partial(calls.all_gather, self, target, input_tensor)
        return self._run("all_gather_single", start, [output], options, [input_tensor])

    def allgather_coalesced(
        self, output_lists: Sequence[TensorList], inputs: TensorList, opts: Any = None
    ) -> GroupWork:
        """Collect several tensors of all ranks, in a list for each rank."""
        options = options_of(allgather_options(), opts)
        # There is a list for each rank, in which tensor i is what the rank has passed as input i.
        outputs = [list(each) for each in zip(*output_lists, strict=True)]
        return self._each("all_gather_coalesced", calls.all_gather, outputs, inputs, options)

    def all_gather_single_coalesced(self, outputs: TensorList, inputs: TensorList, opts: Any = None) -> GroupWork:
        """Concatenate all ranks' inputs in the corresponding outputs."""
        options = options_of(allgather_options(), opts)
        return self._each("all_gather_single_coalesced", calls.all_gather, outputs, inputs, options)

    def reduce_scatter(
        self, outputs: Tensors, inputs: Lists, opts: Any = None, timeout: Any = None, *, op: Any = None
    ) -> GroupWork:
        """Combine all ranks' lists of tensors; rank r gets tensor r."""
        options = options_of(dist.ReduceScatterOptions, opts, timeout, reduceOp=op)
        output = single_tensor(outputs)
        input_list = list_of(inputs)
        target = destination(output, options)
        start = partial(calls.reduce_scatter, self, target, input_list, options.reduceOp)
        return self._run("reduce_scatter", start, [output], options, input_list)

    def reduce_scatter_single(self, output: Tensor, input_tensor: Tensor, opts: Any = None) -> GroupWork:
        """Combine all ranks' tensors; rank r gets part r."""
        options = options_of(dist.ReduceScatterOptions, opts, reduceOp=None)
        target = destination(output, options)
        start = partial(calls.reduce_scatter, self, target, input_tensor, options.reduceOp)
        return self._run("reduce_scatter_single", start, [output], options, [input_tensor])

    def reduce_scatter_single_coalesced(self, outputs: TensorList, inputs: TensorList, opts: Any = None) -> GroupWork:
        """Combine several tensors of all ranks each; rank r gets part r of each."""
        options = options_of(dist.ReduceScatterOptions, opts, reduceOp=None)

        def reduce_scatter_pair(group: ProcessGroupHpcdl, output: Tensor, input_tensor: Tensor, to: Operation) -> Steps:
            return calls.reduce_scatter(group, output, input_tensor, options.reduceOp, to)

        return self._each("reduce_scatter_single_coalesced", reduce_scatter_pair, outputs, inputs, options)

    def _each(self, name: str, collective: Callable[..., Steps], outputs: Any, inputs: Any, options: Any) -> GroupWork:
        """Run a collective on each pair of an output and an input, as one work."""
        results = list(outputs)
        pairs = list(zip(destination(results, options), inputs, strict=True))

        def start(to: Operation) -> Steps:
            for output, input_tensor in pairs:
                yield from with_shared_errors(self, to, partial(collective, self, output, input_tensor))

        return self._run(name, start, results, options, [input_tensor for _, input_tensor in pairs])

    def gather(
        self, outputs: Lists, inputs: Tensors, opts: Any = None, timeout: Any = None, *, root: Any = None
    ) -> GroupWork:
        """Collect all ranks' tensors in a list on the root."""
        options = options_of(dist.GatherOptions, opts, timeout, rootRank=root)
        output_list = list_of(outputs)
        input_tensor = single_tensor(inputs)
        targets = destination(output_list, options)
        start = partial(gather_scatter.gather, self, targets, input_tensor, options.rootRank)
        return self._run("gather", start, [output_list], options, [input_tensor])

    def gather_single(self, output: Tensor, input_tensor: Tensor, opts: Any = None) -> GroupWork:
        """Concatenate all ranks' tensors in the root's `output`. torch has this call from 2.14 on."""
        options = options_of(dist.GatherOptions, opts, rootRank=None)

        def start(to: Operation) -> Steps:
            rows, size = [], self.channel.size
            if self.channel.rank == options.rootRank:
                try:
                    rows = [*output.detach().view(size, *input_tensor.shape)]
                except RuntimeError:
                    raise ValueError(
                        f"gather_single needs an output that can be viewed as {(size, *input_tensor.shape)}, got the "
                        f"shape {tuple(output.shape)} with the strides {output.stride()}"
                    ) from None
            return gather_scatter.gather(self, rows, input_tensor, options.rootRank, to)

        return self._run("gather_single", start, [output], options, [input_tensor])

    def scatter(
        self, outputs: Tensors, inputs: Lists, opts: Any = None, timeout: Any = None, *, root: Any = None
    ) -> GroupWork:
        """Send tensor r of the root's list to rank r."""
        options = options_of(dist.ScatterOptions, opts, timeout, rootRank=root)
        output = single_tensor(outputs)
        input_list = list_of(inputs)
        target = destination(output, options)
        start = partial(gather_scatter.scatter, self, target, input_list, options.rootRank)
        return self._run("scatter", start, [output], options, input_list)

    def alltoall(self, outputs: TensorList, inputs: TensorList, opts: Any = None, timeout: Any = None) -> GroupWork:
        """Send tensor r of each rank's list to rank r."""
        options = options_of(dist.AllToAllOptions, opts, timeout)
        output_list = list(outputs)
        input_list = list(inputs)
        targets = destination(output_list, options)
        start = partial(gather_scatter.all_to_all, self, targets, input_list)
        return self._run("all_to_all", start, output_list, options, input_list)

    def all_to_all_single(
        self,
        output: Tensor,
        input_tensor: Tensor,
        output_splits: Sequence[int] | None = None,
        input_splits: Sequence[int] | None = None,
        opts: Any = None,
        timeout: Any = None,
    ) -> GroupWork:
        """Send part r of each rank's tensor to rank r. Without splits the parts are equal."""
        options = options_of(dist.AllToAllOptions, opts, timeout)
        splits = list(output_splits or ()), list(input_splits or ())
        target = destination(output, options)
        start = partial(gather_scatter.all_to_all_single, self, target, input_tensor, *splits)
        return self._run("all_to_all_single", start, [output], options, [input_tensor])

    def barrier(self, opts: Any = None, timeout: Any = None) -> GroupWork:
        """Wait until all ranks have called it, and the group's earlier collectives have completed."""
        options = options_of(dist.BarrierOptions, opts, timeout)
        return self._run("barrier", lambda to: agree(self.channel, "barrier", operation=to), [], options)

    def monitored_barrier(self, timeout: timedelta | None = None, wait_all_ranks: bool = False) -> None:
        """Run a barrier that names the missing ranks at its timeout."""
        monitored.barrier(self, timeout, wait_all_ranks)

    # What they were called before torch 2.13.
    _allgather_base = all_gather_single
    allgather_into_tensor_coalesced = all_gather_single_coalesced
    _reduce_scatter_base = reduce_scatter_single
    reduce_scatter_tensor_coalesced = reduce_scatter_single_coalesced
    alltoall_base = all_to_all_single

    # ---- messages ------------------------------------------------------------------------------------------------

    def send(self, tensors: Tensors, rank: int, tag: int = 0) -> MessageWork:
        """Send a tensor to a rank."""
        gather_scatter.check_root(rank, self.channel.size)
        return self._message(single_tensor(tensors), rank, tag, is_send=True)

    def recv(self, tensors: Tensors, rank: int, tag: int = 0) -> MessageWork:
        """Receive a tensor from a rank."""
        gather_scatter.check_root(rank, self.channel.size)
        return self._message(single_tensor(tensors), rank, tag, is_send=False)

    def recv_anysource(self, tensors: Tensors, tag: int = 0) -> MessageWork:
        """Receive a tensor from any rank. The work's `source_rank()` says from which."""
        return self._message(single_tensor(tensors), MPI.ANY_SOURCE, tag, is_send=False)

    def _message(self, tensor: Tensor, rank: int, tag: int, *, is_send: bool) -> MessageWork:
        """Start a message to or from a rank, without waiting for earlier collectives."""
        if not 0 <= operator.index(tag) <= self._largest_tag:
            raise ValueError(f"tag must be between 0 and {self._largest_tag} with this MPI, got {tag}")
        about = _about_message(self.channel.key, is_send, tensor.dtype, tensor.shape, rank, tag)
        if self.health.broken or in_make_fx():
            self._refuse(about.call)
        operation = begin(about, 0, 0, None)
        operation[WAITS:] = 0, 0, 0  # nobody waits for it or needs it yet
        source: list[int] = []
        lane = Lane(self.health)
        has_gpu = any_gpu_in_use()
        unposted = self.unposted_sends if is_send else self.unposted_receives
        turn = messages.Turn(unposted, tag) if has_gpu or unposted or rank == MPI.ANY_SOURCE else None
        if is_send:
            steps = messages.send(self, turn, tensor, rank, tag, about.call)
        else:
            steps = messages.receive(self, turn, destination(tensor) if has_gpu else tensor, rank, tag, source)
        steps, devices = on_devices(steps, tensor) if has_gpu else (steps, ())
        task = MessageTask(lane, steps, operation, self.timeout_s)
        task.devices, task.turn, task.is_send = devices, turn, is_send
        task.peers = range(self.channel.size) if rank == MPI.ANY_SOURCE else (rank,)
        work = MessageWork(task, (tensor,))
        work.source = source
        try:
            lane.entries.append(task)
            if turn:
                turn.take()
            with profiled("send" if is_send else "recv", [tensor]):
                if not devices:  # else it first waits for kernels, and its turn keeps its place
                    with lane._lock:  # no other thread knows the lane yet
                        task.resume()
            if task.done:
                lane.entries.clear()
            else:
                is_long = self._between_nodes and _bytes_of([tensor]) > messages.SIGNALLED_BYTES
                lane.start(at_once=is_long or bool(devices))
        except BaseException as interrupt:  # the program gets no work, and cannot know whether the message travels
            self.health.fail(interrupt)
            lane.abort(self.health.broken)
            raise
        if is_tracking_works():
            work.track()
        if self._coalesced is not None:
            self._coalesced.append(work)
        return work

    def message_lanes(self) -> list[Lane]:
        """Return the lanes of the pending messages."""
        lanes = [each for each in list(in_flight) if isinstance(each, Lane) and each.health is self.health]
        return [lane for lane in lanes if lane is not self.lane and lane.entries]

    def _start_coalescing(self, device: object) -> None:
        self._coalesced = []

    def _end_coalescing(self, device: object) -> CoalescedWork:
        works, self._coalesced = self._coalesced or [], None
        return CoalescedWork(works)

    # ---- the end -------------------------------------------------------------------------------------------------

    def shutdown(self) -> None:
        """Wait for the collectives under way, give up the messages that stay pending, and free the communicator."""
        if self.health.broken == CLOSED:
            return
        self.lane.drain()
        deadline = time.monotonic() + LINGER_S
        pending = list[Lane]()
        while lanes := {*self.message_lanes()} - {*pending}:  # a callback may start another
            pending += [lane for lane in lanes if not lane.drain(deadline)]
        self.lane.drain(close=CLOSED)
        usable = self.health.broken == CLOSED and not self.health.has_stray_messages
        watch.retire(self.channel, is_destroyed=True)
        self.health.broken = CLOSED
        if MPI.Is_finalized():
            return
        for lane in pending:
            lane.abort(CLOSED)
        # A broken group's communicator is not freed, since MPI cannot cancel its messages in flight. Nor is a
        # communicator with an unreceived message freed, for the next one could get its context, and that message.
        with suppress(MPI.Exception):  # Open MPI reports a dead member here; the communicator then stays
            if usable and (pending or self.comm.Iprobe()):
                self.channel.close()
            elif usable:
                self.comm.Free()

    def abort(self) -> None:
        """Fail all pending operations."""
        for lane in (self.lane, *self.message_lanes()):
            lane.abort("this process group was aborted")
        watch.retire(self.channel, is_destroyed=True)
