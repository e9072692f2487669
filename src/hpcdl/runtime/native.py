"""MPI's own all-reduce, for comparison."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from typing import Any

import numpy as np
from mpi4py import MPI

from hpcdl.arrays.vector import Vector, segments
from hpcdl.collectives import Span
from hpcdl.comm.channel import Channel
from hpcdl.comm.progress import poll_until
from hpcdl.comm.start_and_wait import Message
from hpcdl.kernel import Routine
from hpcdl.kernel.arithmetic import UFUNCS
from hpcdl.kernel.instructions import Move
from hpcdl.runtime.plan import Steps

MPI_OPS = {"sum": MPI.SUM, "min": MPI.MIN, "max": MPI.MAX, "prod": MPI.PROD}
MPI_OPS |= {"band": MPI.BAND, "bor": MPI.BOR, "bxor": MPI.BXOR}
MPI_OPS |= {"land": MPI.LAND, "lor": MPI.LOR, "lxor": MPI.LXOR}
OPS = ("sum", "mean", "min", "max", "prod", "band", "bor", "bxor", "land", "lor", "lxor")

CALL_BYTES = 1 << 30
"""Longer arrays are reduced in several calls: before MPI 4, so in Open MPI 5 too, counts are C ints."""


def op_name(op: Any) -> str:
    """Return hpcdl's name of a reduction given as a string or an MPI.Op. Raise ValueError if it is unsupported."""
    if type(op) is str and op in OPS:
        return op
    name = next((name for name, mpi_op in MPI_OPS.items() if op == mpi_op), None) if isinstance(op, MPI.Op) else op
    if name not in OPS:
        mpi_names = ", ".join(f"MPI.{name.upper()}" for name in MPI_OPS)
        raise ValueError(f"op must be one of {', '.join(OPS)}, or {mpi_names}; got {_describe_op(op)}")
    return name


def _describe_op(op: Any) -> str:
    """Describe an op for an error message. The repr of an MPI.Op is only its address, which differs between ranks."""
    if not isinstance(op, MPI.Op):
        return repr(op)
    names = (f"MPI.{name}" for name, constant in vars(MPI).items() if isinstance(constant, MPI.Op) and constant == op)
    return f"{next(names, 'a user-defined MPI.Op')}, for which only mpi4py's own calls serve"


class Reduction:
    """MPI's all-reduce in place, on host memory or on a device's vector."""

    persistent: Sequence[MPI.Prequest] = ()
    queue_entry: object = None
    """A non-blocking call's entry in the channel's `natives`. MPI matches collectives by their order, but checks end at
    different times on different ranks. So these calls start in that queue's order, on a separate communicator."""

    def __init__(self, channel: Channel, host: Any, vector: Vector | None, n: int, dtype: str, op: str) -> None:
        """Prepare to reduce n elements of the device's `vector`, or of the buffer `host` if there is no vector."""
        self._channel, self._wire, self._vector, self._is_mean = channel, channel.wire, vector, op == "mean"
        self._memory: Any = vector.device.bytes(0, vector.nbytes) if vector and vector.device else host
        element = np.dtype(dtype)
        datatype, self._op, itemsize = MPI.Datatype.fromcode(element.char), _mpi_op(op, dtype), element.itemsize
        self._buffer_specs: list[Any] = [[self._memory, n, datatype]]
        if n * itemsize > CALL_BYTES:
            spans = segments(Span(0, n), CALL_BYTES // itemsize)
            self._buffer_specs = [[self._bytes(lo * itemsize, hi * itemsize), hi - lo, datatype] for lo, hi in spans]
        self._n, self._dtype = n, dtype
        self.blocking = vector is not None
        """Whether to use the blocking Allreduce: CUDA-aware Open MPI crashes on device memory in the non-blocking one.
        MPI does not match one form with the other, so if any rank has device memory, all block."""

    def _bytes(self, lo: int, hi: int) -> object:
        """Return bytes `lo` to `hi` of the array that is reduced, as a buffer for MPI."""
        vector = self._vector
        return vector.device.bytes(lo, hi) if vector and vector.device else MPI.buffer(self._memory)[lo:hi]

    def init_persistent(self) -> None:
        """Create persistent requests, so that runs may come in any order among other calls. All ranks must call it.

        Before MPI 4 it takes a separate communicator instead. The blocking form needs neither.
        """
        if not self.blocking:
            try:
                self.persistent = [
                    self._wire.Allreduce_init(MPI.IN_PLACE, spec, self._op) for spec in self._buffer_specs
                ]
            except NotImplementedError:  # they came with MPI 4
                self._wire = self._channel.other("plans")

    def run_after(self, fill_steps: Steps) -> Steps:
        """Run the steps that fill the array, then all-reduce it in place, and divide if the op is a mean."""
        yield from fill_steps
        channel, vector, size = self._channel, self._vector, self._channel.size
        if self.queue_entry is not None:
            yield from poll_until(lambda: channel.natives[0] is self.queue_entry, channel.check_errors)
            self._wire = yield from channel.other_steps("native")
        if vector and vector.device:
            vector.device.synchronize()
        if self.blocking:
            for spec in self._buffer_specs:
                self._wire.Allreduce(MPI.IN_PLACE, spec, self._op)
        else:
            # All are started at once: MPI matches its collectives by their order, and another call may come between.
            requests: list[MPI.Request] = []
            for persistent in self.persistent:
                persistent.Start()
                requests.append(persistent)
            if not requests:
                requests = [self._wire.Iallreduce(MPI.IN_PLACE, spec, self._op) for spec in self._buffer_specs]
            if self.queue_entry is not None:
                channel.natives.popleft()
            for request in requests:
                yield Message(request, self._channel.check_errors)
        if self._is_mean and vector:
            vector.combine("true_divide", vector.flat, size, vector.flat)()
        elif self._is_mean and self._n:
            divide = Move((0, 0, False), ((0, 0, False),), self._n, size)
            Routine([divide], self._dtype, "sum", self._n, 1).run((self._memory,))


def mpi_differs_from_numpy(op: str | None, dtype: str) -> bool:
    """Return whether MPI's built-in reduction can give other numbers than NumPy's for this op and type.

    A NaN is lost in MPI's minimum and maximum. Open MPI adds 8 and 16 bits by instructions that saturate.
    """
    return (op in ("min", "max") and dtype.startswith("float")) or (op == "sum" and dtype.endswith(("int8", "int16")))


def _mpi_op(op: str, dtype: str) -> MPI.Op:
    """Return the MPI.Op that gives NumPy's results for this reduction and type. A mean is a sum."""
    if mpi_differs_from_numpy(op, dtype):
        return _op_from_ufunc(UFUNCS[op], dtype)
    if dtype == "bool":  # MPI has the bitwise ones for integers only
        logical = {"prod": MPI.LAND, "min": MPI.LAND, "band": MPI.LAND, "bxor": MPI.LXOR}
        return MPI_OPS[op] if op in ("land", "lxor") else logical.get(op, MPI.LOR)
    return MPI_OPS["sum" if op == "mean" else op]


@cache
def _op_from_ufunc(ufunc: str, dtype: str) -> MPI.Op:
    """Return an MPI.Op that calls a NumPy ufunc. It keeps rank order, on which the minimum of 0 and -0 depends."""

    def combine(low: Any, high: Any, _: MPI.Datatype) -> None:
        accumulator = np.frombuffer(high, dtype)
        getattr(np, ufunc)(np.frombuffer(low, dtype), accumulator, out=accumulator)

    return MPI.Op.Create(combine, commute=False)
