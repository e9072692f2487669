"""Overlap of communication with backward: when each bucket's reduction may start, and what drives it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Any

from torch import Tensor

from hpcdl.arrays.device import Stream
from hpcdl.arrays.handoff import Handoff
from hpcdl.comm.cores import usable_cores
from hpcdl.errors import HpcdlError
from hpcdl.torch.ddp.buckets import Bucket
from hpcdl.torch.ddp.hooks import AllReduce, Hook
from hpcdl.torch.private import current_stream_id
from hpcdl.utils.logs import warn

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.runtime.chain import Chain


class SequentialHooks:
    """Runs a hook on one bucket after the other, as jobs of the progress thread.

    On a GPU each job runs after the kernels that fill the bucket, and before those that the caller launches after
    `wait`.
    """

    def __init__(self, *, eager: bool = False) -> None:
        """`eager` is for a rank whose computation leaves a core free, on which MPI is polled more often."""
        from hpcdl.comm.background_jobs import Jobs  # starts MPI
        from hpcdl.comm.progress import FIRST_NAP_S, LAST_NAP_S

        self._jobs = Jobs(FIRST_NAP_S if eager else LAST_NAP_S)
        self._futures: list[Future[Any]] = []
        self._writers: dict[Bucket, dict[object, Stream]] = {}
        self._handoffs: list[Handoff] = []
        self._has_failed = False

    def note_stream(self, bucket: Bucket) -> None:
        """Note that the current stream writes to the bucket. Autograd gives each gradient the stream of its forward."""
        writers = self._writers.setdefault(bucket, {})
        stream_id = current_stream_id(bucket.device.index)
        if stream_id not in writers:
            writers[stream_id] = bucket.device.current_stream()

    def wait_for_writers(self, bucket: Bucket) -> None:
        """Make the current stream wait for all streams that have written to the bucket."""
        for stream in self._writers.pop(bucket, {}).values():
            bucket.device.order(stream, bucket.device.current_stream())

    def reduce(self, hook: Hook, bucket: Bucket) -> None:
        """Queue `hook(bucket)` after the earlier jobs, and return at once."""
        job: Callable[[], object] = partial(hook, bucket)
        if not bucket.device.is_host:
            self.wait_for_writers(bucket)
            handoff = Handoff(bucket.flat)
            self._handoffs.append(handoff)
            job = partial(self._run_on_gpu, handoff, job)
        self._futures.append(self._jobs.submit(job))

    def _run_on_gpu(self, handoff: Handoff, job: Callable[[], object]) -> None:
        """Run a job unless an earlier one has failed, as by a CUDA error: the peers may wait in that one's call."""
        if self._has_failed:
            return
        try:
            handoff.run(job)
        except BaseException:
            self._has_failed = True
            raise

    def wait(self) -> None:
        """Wait until all hooks have returned, and make the current streams wait for their kernels."""
        self._jobs.drain()
        for future in self._futures:  # an error stays, as the ranks are out of step after it
            future.result()
        self._futures.clear()
        while self._handoffs:
            self._handoffs.pop().join()


class BucketScheduler:
    """Counts each bucket's gradients during backward, and starts its reduction as soon as all have arrived.

    Between nodes the default all-reduce is a non-blocking call for each bucket, in any order, so a parameter that is
    unused or out of order delays only that bucket. Other hooks, and buckets on a GPU or within a node, run in order.
    Methods identify a parameter by its index in the reducer.
    """

    def __init__(self, buckets: Sequence[Bucket], *, between_nodes: bool, eager: bool) -> None:
        from hpcdl.comm.progress import note_waiting, poll  # starts MPI

        self.sequential = SequentialHooks(eager=eager)
        self._poll = poll
        self._note_waiting = note_waiting
        self._buckets = buckets
        self.between_nodes = between_nodes
        self._bucket_of = [bucket.index for bucket in buckets for _ in bucket.slots]
        self._on_gpu = {bucket.index for bucket in buckets if not bucket.device.is_host}
        self.can_divert = between_nodes and not self._on_gpu
        """Whether a gradient may arrive after its bucket has started. It is then reduced by itself."""
        self.expected = [0] * len(self._bucket_of)
        """How many gradients each parameter gets before its bucket starts: several under reentrant checkpoints."""
        self._calls: list[Chain] = []
        self.reset()

    def reset(self) -> None:
        """Clear the counts and the started buckets for the next backward pass."""
        self.counts = [0] * len(self._bucket_of)
        self.started: set[int] = set()
        self.diverted: dict[int, Tensor | None] = {}
        """The gradients that were taken out of `.grad` after their bucket had started, so that more can arrive."""
        self._missing = [len(bucket.slots) for bucket in self._buckets]
        self.full: list[Bucket] = []
        """The buckets that have got their last gradient since `ready_buckets` was called."""

    def has_started(self, index: int) -> bool:
        """Return whether the reduction of this parameter's bucket has started."""
        return self._bucket_of[index] in self.started

    def arrived_after_start(self, index: int) -> bool:
        """Return whether this parameter's new gradient arrived after its bucket had started.

        Raises RuntimeError if autograd has accumulated it into that bucket, whose sum is then corrupt.
        """
        has_started = self.has_started(index)
        if has_started and index not in self.diverted:
            name = [slot.name for bucket in self._buckets for slot in bucket.slots][index]
            raise RuntimeError(
                f"{name} got another gradient in the same backward pass, more than in any pass before, when its "
                "bucket was already being reduced: pass use_reentrant=False to checkpoints, or overlap=False here"
            )
        return has_started

    def learn_counts(self) -> None:
        """From now on, expect at least as many gradients of each parameter as this pass had."""
        if self.counts != self.expected:
            self.expected = list(map(max, self.expected, self.counts))

    def count_gradient(self, index: int) -> bool:
        """Note that a parameter has got a gradient. Return whether there may be a bucket to start or to advance."""
        bucket_index = self._bucket_of[index]
        if bucket_index in self._on_gpu:
            self.sequential.note_stream(self._buckets[bucket_index])
        self.counts[index] += 1
        if self.counts[index] == self.expected[index]:
            self._missing[bucket_index] -= 1
            if not self._missing[bucket_index]:
                self.full.append(self._buckets[bucket_index])
        return bool(self.full or self._calls)

    def ready_buckets(self, hook: Hook) -> Iterator[Bucket]:
        """Yield the buckets that may start now. The caller starts each."""
        from hpcdl.comm.progress import has_threads

        full = self.full
        self.full = []
        if self.is_non_blocking(hook):
            yield from full
        elif full and has_threads():
            # They start in order, so the next one's index is the number of those started.
            limit = len(self._buckets)
            if self.between_nodes and self._buckets[-1].device.is_host:
                limit -= 1  # the last could overlap only the status exchange
            while len(self.started) < limit and not self._missing[len(self.started)]:
                yield self._buckets[len(self.started)]

    def is_non_blocking(self, hook: Hook) -> bool:
        """Return whether the hook is an `AllReduce` whose buckets can run as non-blocking collectives, in any order."""
        return self.between_nodes and isinstance(hook, AllReduce) and hook.any_order

    def start(self, hook: Hook, bucket: Bucket) -> None:
        """Start reducing a bucket: as a chain of non-blocking collectives if possible, else as a queued job."""
        from hpcdl.runtime.chain import Chain

        self.started.add(bucket.index)
        if self.is_non_blocking(hook):
            allreduce: AllReduce = hook  # type: ignore[assignment]
            self._calls.append(Chain(allreduce.stages(bucket)))
        else:
            self.sequential.reduce(hook, bucket)

    def poll(self) -> None:
        """Advance the non-blocking collectives. If gradient hooks are far apart, the progress thread takes over."""
        if self._calls:
            self._poll()

    def wait(self) -> None:
        """Wait until all started buckets are reduced."""
        while self._calls:
            self._note_waiting()
            self._calls.pop(0).wait()
        self.sequential.wait()


def check_gpu_host(comm: MPI.Intracomm, *, overlaps: bool) -> None:
    """Raise HpcdlError if MPI may be called on the main thread only. Warn if overlap has no core of its own."""
    from mpi4py import MPI

    if MPI.Query_thread() < MPI.THREAD_SERIALIZED:
        raise HpcdlError(
            "autograd runs the backward pass of a GPU model on a thread of its own, so MPI must be started with "
            "MPI.THREAD_SERIALIZED or higher, even with overlap=False: leave mpi4py.rc.thread_level and "
            "mpi4py.rc.threads alone"
        )
    if overlaps and comm.rank == 0 and comm.size > 1 and usable_cores() == 1:
        warn(
            "this rank has one core, so communication competes with the thread that launches the GPU's kernels: give "
            "each rank at least 2, as with --cpus-per-task=4"
        )
