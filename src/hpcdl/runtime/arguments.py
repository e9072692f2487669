"""From a call's arguments to its compiled plan and the buffers that this runs on."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache, partial
from math import prod
from operator import index
from typing import Any

import numpy as np
from mpi4py import MPI
from numpy import ndarray

from hpcdl.arrays.device import device_of
from hpcdl.arrays.dlpack import is_presumed_writable
from hpcdl.arrays.host import NUMPY_NAMES, Array
from hpcdl.arrays.torch import PLAIN_TENSORS, TORCH_NAMES
from hpcdl.arrays.vector import UserArray, family, new_like, shape_of, shares_memory
from hpcdl.comm.channel import Channel
from hpcdl.comm.memory import lent_ranges
from hpcdl.comm.start_and_wait import IN_NODE, NO_ROOM, PRIVATE
from hpcdl.errors import UnsupportedArrayError
from hpcdl.kernel import address, overlap
from hpcdl.runtime.compile.relay import Relayed
from hpcdl.runtime.compile.signature import ELEMENTWISE, rows_per_rank
from hpcdl.runtime.compiled import Compiled, compiled_for, compiled_for_kind
from hpcdl.runtime.counts.parts import Parts, as_user_array, via_temporary
from hpcdl.runtime.gpu import short
from hpcdl.runtime.gpu.offer import Offer
from hpcdl.runtime.gpu.route import Request
from hpcdl.runtime.gpu.turn import Turn
from hpcdl.runtime.native import op_name

type Bound = tuple[Compiled, tuple[Any, ...], int, Any, Arrays | None]
"""A call bound to its arrays: (plan, host buffers of x and out, code of their kind of memory, result, `Arrays`). The
last wraps non-contiguous and GPU arrays, and then provides the result. A named tuple would be too slow to make."""

ALLOCATING = frozenset(("gather", "scatter", "alltoall"))
"""The collectives that return a new array if they get no out."""
WITH_ROLES = ALLOCATING | {"reduce", "exscan", "gatherv", "scatterv"}
"""Those, and the collectives in which ranks have different roles."""
_REDUCING = frozenset(("allreduce", "reduce", "reduce_scatter", "scan", "exscan"))
_IN_PLACE_AS_OUT = ELEMENTWISE | {"allgather"}
"""The collectives that work in place if out is x, or an equal view."""
_NUMPY_TYPES = ndarray, np.generic
_buffer_at = MPI.buffer.fromaddress


def bind(
    channel: Channel, collective: str, x: Array, op: Any, algorithm: Any, out: Array, root: int, counts: Any = None
) -> Bound:
    """Bind a call to its arrays and its plan. Raise ValueError or TypeError if this rank's arguments are invalid.

    Contiguous NumPy arrays and CPU tensors are handled here, without a wrapper. All others go to `bind_any`.
    """
    root = root if type(root) is int else checked_root(root)
    source = x
    target = out
    has_result = True
    if collective in WITH_ROLES:  # the arrays to use depend on the rank, or out may have to be allocated
        source, target, has_result = _arrays_for_role(channel, collective, x, out, root)
    try:
        if type(source) is ndarray and source.flags.carray:
            dtype = NUMPY_NAMES[source.dtype]
            x_buffer = source
        elif isinstance(source, _NUMPY_TYPES):
            dtype, x_buffer = _input_buffer(source, is_written=target is None and has_result)
        else:
            dtype, x_buffer = _tensor_buffer(source)
        if target is None:
            out_buffer = x_buffer
            out_shape = None
            result = source if has_result else None
        else:
            if type(target) is ndarray and target.flags.carray:
                out_dtype = NUMPY_NAMES[target.dtype]
                out_buffer = target
            else:
                out_dtype, out_buffer = _tensor_buffer(target)
            if out_dtype != dtype or overlap(x_buffer, out_buffer):
                raise ValueError
            out_shape = target.shape
            result = target
        if op is not None and type(op) is not str:
            op = op_name(op)
        signature = collective, dtype, source.shape, out_shape, op, algorithm, root, counts, "private"
        compiled = channel.cache.get(signature)
    except KeyError, TypeError, ValueError:  # another kind of array, or an argument that bind_any will refuse
        signature = None
    if signature is None:
        return bind_any(channel, collective, x, op, algorithm, out, root, counts)
    if compiled is None:
        _check_options(collective, op, algorithm)
        compiled = compiled_for(channel, signature)
    # An in-place reduce-scatter returns a view of this rank's shard of x.
    if compiled.returns_shard:
        result = shard_of(source, compiled.share)
    # If x lies in memory from hpcdl.empty, the ranks can add each other's arrays without copies.
    if compiled.may_be_shared and lent_ranges:
        return _bind_in_place(channel, compiled, x_buffer, result, None)
    return compiled, (x_buffer, out_buffer), PRIVATE, result, None


def shard_of(x: Array, share: slice) -> Array:
    """Return a slice of the flat x, as a view if x is in C order."""
    array = np.asarray(x) if isinstance(x, ndarray) else family(x)[1]  # a matrix would stay two-dimensional
    return array.reshape(-1)[share]


def _input_buffer(x: Array, *, is_written: bool) -> tuple[str, Any]:
    """Return the type name and a buffer of any contiguous NumPy array or scalar that is only read; else TypeError."""
    if is_written or not x.flags.c_contiguous or hasattr(x, "mask"):
        raise TypeError
    return NUMPY_NAMES[x.dtype], np.asarray(x)


def _tensor_buffer(x: Array) -> tuple[str, Any]:
    """Return the type name and a buffer of a contiguous CPU tensor. Raise TypeError for anything else.

    The buffer does not keep the tensor alive. A lazily negated view is refused, as its memory has the wrong signs.
    """
    try:
        if type(x) in PLAIN_TENSORS and x.is_cpu and x.is_contiguous() and not x.is_neg():
            return TORCH_NAMES[x.dtype], _buffer_at(x.data_ptr(), x.nbytes)
    except KeyError, RuntimeError:  # an unusual type or layout
        pass
    raise TypeError


def mark_modified(result: Any) -> Any:
    """Return `result`, after marking it as modified for autograd if it is a tensor.

    A collective writes through a raw pointer, which torch cannot see. Without the mark, a backward pass that had saved
    the tensor would silently use the new values.
    """
    if type(result) in PLAIN_TENSORS:
        PLAIN_TENSORS[type(result)].mark((result,))
    return result


def storage_of(x: Array) -> Any:
    """Return what keeps the memory of x alive, even if a tensor is given other data while its call is in flight."""
    return x.data if type(x) in PLAIN_TENSORS else x


def bind_any(
    channel: Channel, collective: str, x: Array, op: Any, algorithm: Any, out: Array, root: int, counts: Any = None
) -> Bound:
    """Validate a call on arrays of any library, layout and device, and bind it to its plan."""
    return bind_later(channel, collective, x, op, algorithm, out, root, counts)()


def bind_later(
    channel: Channel, collective: str, x: Array, op: Any, algorithm: Any, out: Array, root: int, counts: Any = None
) -> Callable[[], Bound]:
    """Validate a call and wrap its arrays now, on the caller's thread and stream. Return a function that binds it.

    That may run later and on another thread, since compiling needs the communicator's set-up to have ended.
    """
    op = _check_options(collective, op, algorithm)
    if type(root) is not int:
        root = checked_root(root)
    arrays = Arrays(channel, collective, x, out, root)
    return partial(_bind_arrays, channel, collective, arrays, op, algorithm, root, counts)


def _bind_arrays(
    channel: Channel, collective: str, arrays: Arrays, op: str | None, algorithm: Any, root: int, counts: Any
) -> Bound:
    """Bind a call on wrapped arrays to its plan. For GPU arrays, also choose the route that this rank offers."""
    source = arrays.x
    kind = "device" if source.device else "private"
    compiled = arrays.compile(channel, collective, op, algorithm, root, counts, kind)
    if source.order:
        return compiled, (source.host, arrays.target.host), source.order, None, arrays
    # A packed copy cannot be in node-shared memory.
    if compiled.may_be_shared and not source.packed:
        return _bind_in_place(channel, compiled, source.host, result=None, arrays=arrays)
    if arrays.turn is None:  # host arrays
        return compiled, (source.host, arrays.target.host), PRIVATE, None, arrays
    arrays.offer_route(channel, algorithm, compiled.about.nbytes)
    return compiled, (None, None), arrays.offer.code, None, arrays


def checked_root(root: Any) -> int:
    """Return the root as an int, or raise ValueError."""
    try:
        return index(root)
    except TypeError:
        raise ValueError(f"root must be the number of a rank, got {root!r}") from None


def checked_counts(values: Any, size: int, name: str = "counts") -> tuple[int, ...]:
    """Return `given` as a tuple of `size` non-negative integers, or raise ValueError."""
    try:
        counts = tuple(map(index, values.tolist() if hasattr(values, "tolist") else values))
    except TypeError:
        counts = ()
    if len(counts) != size or min(counts) < 0 or max(counts) >> 62:
        raise ValueError(f"{name} must be {size} non-negative integers, one for each rank, got {values!r}")
    return counts


def with_counts(binder: Callable[..., Any], channel: Channel, *arguments: Any) -> Any:
    """Call `bind` or one of its relatives, after validating the last argument: a reduce-scatter's counts, or None."""
    *other_arguments, counts = arguments
    return binder(channel, *other_arguments, None if counts is None else checked_counts(counts, channel.size))


def _check_options(collective: str, op: Any, algorithm: Any) -> str | None:
    """Return the name of the reduction, or None without one. Raise ValueError for an invalid op or algorithm type."""
    if not isinstance(algorithm, (str, Relayed)) and not callable(algorithm):
        raise ValueError(f"no algorithm is called {algorithm!r}: pass a name from hpcdl.algorithms(), or a function")
    return op_name(op) if collective in _REDUCING else None


def _arrays_for_role(channel: Channel, collective: str, x: Array, out: Array, root: int) -> tuple[Array, Array, bool]:
    """Return this rank's x and out in a collective, and whether it gets a result. Allocate out where one is needed.

    A rank that uses only one array, such as a non-root in a gather or scatter, gets it back as x, with None for out.
    """
    if out is None and collective in ALLOCATING:
        out = new_out(channel, collective, x, root)
    if collective in ("reduce", "gather", "gatherv") and channel.rank != root:
        return x, None, False
    if collective in ("scatter", "scatterv") and channel.rank != root:
        return out, None, True
    if collective == "exscan" and channel.rank == 0:
        return x, None, False
    return x, out, True


def new_out(channel: Channel, collective: str, x: Array, root: int) -> Array:
    """Return a new array for this rank's result of an ALLOCATING collective, or None if it gets none."""
    is_root = channel.rank == root
    if collective == "gather" and not is_root:
        return None
    if type(x) is ndarray:  # a short call would notice the helpers for any library
        return np.empty(_out_shape(collective, x.shape, channel.size, is_root), x.dtype)
    if x is None and collective == "scatter":
        raise ValueError("scatter needs out, or an x of the root's shape and type, on every rank")
    return new_like(x, _out_shape(collective, shape_of(x), channel.size, is_root))


@lru_cache(maxsize=256)
def _out_shape(collective: str, shape: tuple[int, ...], size: int, is_root: bool) -> tuple[int, ...]:
    """Return the shape of the result for an x of this shape."""
    if collective == "gather":
        rows, *row_shape = shape or (1,)
        return rows * size, *row_shape
    if collective == "scatter":
        if is_root and shape and shape[0] % size and not prod(shape) % size:
            shape = (prod(shape),)  # MPI's in-place scatter: the other ranks' out takes elements, not rows
        return rows_per_rank(shape, size), *shape[1:]
    return shape


def _bind_in_place(channel: Channel, compiled: Compiled, x: Any, result: Any, arrays: Arrays | None) -> Bound:
    """Bind an in-place all-reduce: to all ranks' arrays if x lies in node-shared memory, and else to x alone."""
    nbytes = compiled.about.nbytes
    allocation = channel.find(address(x), nbytes)
    if allocation is None:
        return compiled, (x, x), PRIVATE, result, arrays
    memory, offset = allocation
    node_arrays = [memoryview(memory.file(rank))[memory.places[rank] + offset :] for rank in memory.ranks]
    location = IN_NODE + (memory.token + offset) % (NO_ROOM - IN_NODE)
    return compiled_for_kind(channel, compiled, "shared"), (x, x, None, *node_arrays), location, result, arrays


def _must_not_be_written(x: UserArray) -> bool:
    """Return whether an array is read-only, may be so without saying it, or has elements that share memory."""
    return x.layout.read_only or x.layout.overlaps_itself() or is_presumed_writable(x.array)


class Arrays:
    """A call's input `x` and output `target` as flat vectors: the user's memory, or contiguous ("packed") copies."""

    turn: Turn | None = None
    """The call's turn on the communication stream; None for host arrays."""
    offer: Offer
    """The route of GPU arrays."""
    _out_on_other_gpu: tuple[UserArray, Turn] | None = None
    """The caller's out and a turn on its GPU, if that is not the GPU of x. It gets a copy of the result."""

    def __init__(self, channel: Channel, collective: str, x: Array, out: Array, root: int) -> None:
        """Wrap the arrays that this rank uses in the collective. Raise ValueError or TypeError if they are unusable."""
        x, out, has_result = _arrays_for_role(channel, collective, x, out, root)
        self.returned = None
        """The array, or list of arrays, that holds this rank's result; None without one."""
        if has_result:
            self.returned = x if out is None else out
            if type(out) is Parts:  # several output arrays, packed into one: return them as the user gave them
                self.returned = out.user_arrays
        is_reduction = collective in _REDUCING
        is_broadcast_root = collective == "broadcast" and channel.rank == root
        # x must be writable only if the result goes into it.
        x_gets_result = out is None and has_result and not is_broadcast_root
        wrap = partial(as_user_array, reduced=is_reduction, keeps_order=collective in ELEMENTWISE)
        self.x = self.target = wrap(x, is_read=True, writable=x_gets_result)
        # Most broadcast algorithms also write to the root's array. If it may be read-only, give them a temporary one.
        if is_broadcast_root and out is None and _must_not_be_written(self.x):
            out = new_like(x, self.x.layout.shape)
        self._share: slice | None = None  # this rank's shard of an in-place reduce-scatter, set by `compile`
        if out is not None:
            self.target = wrap(out, is_read=False)
            # As in MPI's in-place forms, the root's piece may be part of the whole array.
            if collective in ("gather", "gatherv") and shares_memory(self.x, self.target):
                self.x = as_user_array(via_temporary(x), is_read=True)
            elif collective in ("scatter", "scatterv") and shares_memory(self.x, self.target):
                self.target = as_user_array(via_temporary(out), is_read=False)
            self._check_out(collective)
        if self.x.device is not None:
            device = device_of(self.x.flat)
            if self.target.packed and has_result and type(self.target) is UserArray:
                self.target.load_unpacking()  # before the check, and before the turn orders the call after it
            if self.target is not self.x and device_of(self.target.flat) is not device:
                # Compute into a temporary array on the GPU of x, and copy it to out afterwards.
                self._out_on_other_gpu = self.target, Turn(device_of(self.target.flat))
                self.target = UserArray(new_like(self.x.flat, self.target.layout.shape), reduced=is_reduction)
            self.turn = Turn(device)  # records a CUDA event, so that the collective follows the caller's kernels

    def compile(
        self, channel: Channel, collective: str, op: str | None, algorithm: Any, root: int, counts: Any, kind: str
    ) -> Compiled:
        """Return the plan of a collective on these arrays, and note this rank's share of an in-place reduce-scatter.

        Arrays with permuted axes are packed now, unless the plan can take them as they lie.
        """
        out_shape = None if self.target is self.x else self.target.layout.shape
        signature = collective, self.x.element, self.x.layout.shape, out_shape, op, algorithm, root, counts, kind
        compiled = compiled_for(channel, signature)
        if compiled.returns_shard:
            self._share = compiled.share
        if not compiled.keeps_order or self.x.order != self.target.order:
            self.to_c_order()
        return compiled

    def offer_route(self, channel: Channel, algorithm: Any, vector_bytes: int) -> None:
        """Choose the route of GPU arrays. `vector_bytes` is the length of the call's vector, as far as it is known."""
        assert self.turn is not None
        is_short = max(vector_bytes, self.x.nbytes, self.target.nbytes) <= short.SHORT_BYTES
        self.offer = Offer(channel, self.turn.device, Request(algorithm, is_short, self.turn.is_stream_ordered))

    def to_c_order(self) -> tuple[Any, Any]:
        """Pack host arrays whose vectors are in another order, and return the buffers of x and the target."""
        self.x.to_c_order()
        self.target.to_c_order()
        return self.x.host, self.target.host

    def _check_out(self, collective: str) -> None:
        """Raise if out differs from x in type or kind of memory, or overlaps it in a way that is not in place."""
        x = self.x
        out = self.target
        if out.element != x.element or (x.device and x.family) is not (out.device and out.family):
            raise UnsupportedArrayError(
                f"out is of type {out.element} and x of type {x.element}: the types must be equal, and the arrays "
                "both in host memory or both one library's device arrays"
            )
        if out.layout == x.layout and collective in _IN_PLACE_AS_OUT:
            self.x = out  # element for element the same memory
        elif shares_memory(x, out) and (out.layout != x.layout or collective in ("alltoall", "alltoallv")) and x.size:
            in_place = "the whole array as both" if collective == "allgather" else "no out"
            raise ValueError(f"out overlaps x: pass an array that does not, or {in_place}")

    def result(self) -> Any:
        """Return the collective's result, after unpacking it into the caller's array if that is not contiguous."""
        result = self.returned
        if self.turn is not None:  # the arrays are on a GPU
            return self._device_result
        if result is not None:
            self.target.unpack()
        if self._share is not None:
            result = shard_of(self.x.array, self._share)
        return result

    def result_getter(self) -> Callable[[], Any]:
        """Return the method `result`, or a faster equivalent for host arrays that need no copy or view."""
        result = self.returned
        if self.target.packed or self._share is not None:
            return self.result
        if type(result) in PLAIN_TENSORS:
            mark = PLAIN_TENSORS[type(result)].mark
            results = (result,)

            def marked() -> Any:
                mark(results)  # as `mark_modified`, whose call would slow a short plan
                return result

            return marked
        return (lambda: result) if result is None or type(result) is ndarray else self.result

    def store_device_result(self, turn: Turn) -> None:
        """Copy a GPU call's output to the user's array, unless it was computed there, and set what `result` returns."""
        self._device_result = self.returned
        if self.returned is not None:
            self.target.unpack()
        if self._share is not None:
            if self.x.layout.contiguous or self.x.layout.has_flat_view():
                self._device_result = self.x.array.reshape(-1)[self._share]
            else:  # reshape would allocate, and could fail on this rank alone
                self._device_result = self.x.flat[self._share]
                turn.device.protect(self._device_result, turn.caller_stream)  # as torch's record_stream
        if self._out_on_other_gpu is not None:
            out, out_turn = self._out_on_other_gpu
            turn.device.synchronize()
            with out_turn.device.using_stream(out_turn.caller_stream):
                out.family.copy_between_devices(out.flat, self.target.flat)
                out.unpack()
                out_turn.device.synchronize()
