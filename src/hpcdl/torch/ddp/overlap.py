"""Overlap of communication with backward: when each bucket's reduction may start, and what drives it."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from itertools import accumulate, pairwise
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

    def writers(self, bucket: Bucket) -> dict[object, Stream]:
        """Return the dict in which to note the streams that write to the bucket, by their `current_stream_id`."""
        return self._writers.setdefault(bucket, {})

    def wait_for_writers(self, bucket: Bucket) -> None:
        """Make the current stream wait for all streams that have written to the bucket."""
        writers = self._writers.get(bucket, {})
        for stream in writers.values():
            bucket.device.order(stream, bucket.device.current_stream())
        writers.clear()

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


@dataclass(slots=True)
class _Filling:
    """A bucket while its gradients arrive."""

    bucket: Bucket
    indices: range
    """Those of its parameters."""
    gpu: int | None
    writers: dict[object, Stream]
    missing: int = 0
    """The number of parameters that expect another gradient."""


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
        self._fillings: list[_Filling] = []
        spans = pairwise(accumulate((len(bucket.slots) for bucket in buckets), initial=0))
        for bucket, span in zip(buckets, spans, strict=True):
            gpu = None if bucket.device.is_host else bucket.device.index
            self._fillings.append(_Filling(bucket, range(*span), gpu, self.sequential.writers(bucket)))
        self._filling_of = [filling for filling in self._fillings for _ in filling.indices]
        self.can_divert = between_nodes and all(bucket.device.is_host for bucket in buckets)
        """Whether a gradient may arrive after its bucket has started. It is then reduced by itself."""
        self.expected = [0] * len(self._filling_of)
        """How many gradients each parameter gets before its bucket starts: several under reentrant checkpoints."""
        self.calls: list[Chain] = []
        """The non-blocking collectives in flight."""
        self.reset()

    def reset(self) -> None:
        """Clear the counts and the started buckets for the next backward pass."""
        self.counts = [0] * len(self._filling_of)
        self.started: set[int] = set()
        self.in_flight: set[int] = set()
        """The parameters of the buckets that have started."""
        self.diverted: dict[int, Tensor | None] = {}
        """The gradients that were taken out of `.grad` after their bucket had started, so that more can arrive."""
        for filling in self._fillings:
            filling.missing = len(filling.indices)
        self.full: list[Bucket] = []
        """The buckets that have got their last gradient since `ready_buckets` was called."""

    def require_diverted(self, index: int) -> None:
        """Raise RuntimeError if autograd has accumulated a gradient into a bucket in flight, whose sum is corrupt."""
        if index not in self.diverted:
            name = [slot.name for bucket in self._buckets for slot in bucket.slots][index]
            raise RuntimeError(
                f"{name} got another gradient in the same backward pass, more than in any pass before, when its "
                "bucket was already being reduced: pass use_reentrant=False to checkpoints, or overlap=False here"
            )

    def learn_counts(self) -> None:
        """From now on, expect at least as many gradients of each parameter as this pass had."""
        if self.counts != self.expected:
            self.expected = list(map(max, self.expected, self.counts))

    def count_gradient(self, index: int) -> None:
        """Note that a parameter has got a gradient, and on which stream: autograd uses that of its forward pass."""
        filling = self._filling_of[index]
        if filling.gpu is not None and current_stream_id(filling.gpu) not in filling.writers:
            filling.writers[current_stream_id(filling.gpu)] = filling.bucket.device.current_stream()
        self.counts[index] += 1
        if self.counts[index] == self.expected[index]:
            filling.missing -= 1
            if not filling.missing:
                self.full.append(filling.bucket)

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
            while len(self.started) < limit and not self._fillings[len(self.started)].missing:
                yield self._buckets[len(self.started)]

    def is_non_blocking(self, hook: Hook) -> bool:
        """Return whether the hook is an `AllReduce` whose buckets can run as non-blocking collectives, in any order."""
        return self.between_nodes and isinstance(hook, AllReduce) and hook.any_order

    def start(self, hook: Hook, bucket: Bucket) -> None:
        """Start reducing a bucket: as a chain of non-blocking collectives if possible, else as a queued job."""
        from hpcdl.runtime.chain import Chain

        self.started.add(bucket.index)
        self.in_flight.update(self._fillings[bucket.index].indices)
        if self.is_non_blocking(hook):
            allreduce: AllReduce = hook  # type: ignore[assignment]
            self.calls.append(Chain(allreduce.stages(bucket)))
        else:
            self.sequential.reduce(hook, bucket)

    def poll(self) -> None:
        """Advance the non-blocking collectives. If gradient hooks are far apart, the progress thread takes over."""
        if self.calls:
            self._poll()

    def wait(self) -> None:
        """Wait until all started buckets are reduced."""
        while self.calls:
            self._note_waiting()
            self.calls.pop(0).wait()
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
