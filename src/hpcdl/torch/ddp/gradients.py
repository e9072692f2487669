"""The parameters' side of a reduction: their hooks, and the copies from `.grad` into the buckets and back."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import compress, repeat
from operator import attrgetter, is_not, ne
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.utils.hooks import unserializable_hook
from torch.utils.weak import TensorWeakRef

from hpcdl.torch.ddp.buckets import Bucket, Slot, is_in_bucket
from hpcdl.torch.ddp.sparse import SparseGradients
from hpcdl.torch.private import LeafHook, layout_guard, storage_address

SMALL_BYTES = 1 << 16
"""Up to this size the calls that copy a gradient take longer than the copy."""

_gradient_of = attrgetter("grad")


class _Members(NamedTuple):
    """Slots by columns, so that a pass over them is a call into C."""

    indices: range
    parameters: list[Tensor]
    views: list[Tensor]
    are_like_views: Callable[..., bool]
    """Returns True only for plain, dense tensors with the types, strides and devices of the views."""


class Gradients:
    """Copies the gradients into their buckets, and the sums back. A parameter is known by the index of its slot.

    Each `.grad` stays the tensor that it is. With `as_views` it becomes a view of its bucket instead, which needs no
    memory of its own and no copy back, unless the program has supplied the tensor.
    """

    def __init__(
        self, buckets: Sequence[Bucket], tables: Sequence[Slot], sparse: SparseGradients, *, as_views: bool
    ) -> None:
        self.as_views = as_views
        self.previous: dict[int, Tensor | None] = {}
        """Each `.grad` before autograd has added to it in this pass."""
        self._buckets = buckets
        self._sparse = sparse
        self._slots = [slot for bucket in buckets for slot in bucket.slots]
        self._all = self._members(range(len(self._slots)))
        """The parameters in buckets."""
        self._slots += tables
        self._parameters = [slot.parameter for slot in self._slots]
        self._by_bucket = []
        first = 0
        for bucket in buckets:
            self._by_bucket.append(self._members(range(first, first + len(bucket.slots))))
            first += len(bucket.slots)
        self._aliases = [view.detach() for view in self._all.views]
        """These become `.grad`. Making them in every step would take longer than the copy."""
        # For a view, a large gradient should free its memory at once.
        self._unclassified = {
            index for index, view in enumerate(self._all.views) if not as_views or view.nbytes <= SMALL_BYTES
        }
        self._deferrable: set[int] = set()
        self._accumulating: set[int] = set()
        """The deferrable ones whose `.grad` was there before this pass, so that autograd gives them no new memory."""
        self._first_owners: WeakKeyDictionary[torch.UntypedStorage, int] = WeakKeyDictionary()
        self._owners: dict[int, int] = {}
        """The gradients that wait to be copied, by the address of their storage."""
        self._remembered: dict[int, Any] = {}
        for index, parameter in enumerate(self._parameters):
            if can_take_result(parameter.grad, parameter):
                self.remember(index)

    def _members(self, indices: range) -> _Members:
        slots = [self._slots[index] for index in indices]
        views = [slot.view for slot in slots]
        return _Members(indices, [slot.parameter for slot in slots], views, layout_guard(views))

    # ---- as gradients arrive -------------------------------------------------------------------------------------

    def begin_pass(self) -> None:
        """Note the gradients that are there before a backward pass: those outside the buckets are the program's."""
        self.previous = dict(enumerate(map(_gradient_of, self._parameters)))
        self._accumulating = self._deferrable.intersection(compress(self.previous, _exist(self.previous.values())))
        self._owners = {}

    def end_pass(self) -> None:
        """Forget what `begin_pass` has noted."""
        self.previous = {}
        self._accumulating = set()

    def can_wait(self, index: int, parameter: Tensor) -> bool:
        """Return whether a new gradient can wait for `copy_in`, which copies a whole bucket in one call.

        Autograd may give two gradients the same memory. These cannot wait, or a write to one would alter both.
        """
        if index in self._accumulating:
            return True
        gradient = parameter.grad
        if index not in self._deferrable or gradient is None or gradient.is_sparse:
            return False
        return self._owners.setdefault(storage_address(gradient), index) == index

    def store(self, index: int, *, will_reduce: bool) -> None:
        """Give a gradient memory that no other has: its slot, or without views a tensor of its own.

        A sparse one becomes dense if this pass `will_reduce` it in a bucket, and otherwise stays as it is.
        """
        slot = self._slots[index]
        gradient = slot.parameter.grad
        in_bucket = index in self._all.indices
        if gradient is None:
            return
        is_sparse = gradient.is_sparse
        if is_sparse:
            self._sparse.add(slot.parameter, gradient.sparse_dim())
            if not (will_reduce and in_bucket):
                return
            self._sparse.make_dense(slot.parameter)
        elif index in self._unclassified:
            self._classify(index, gradient)
        is_new = gradient is not self.previous.get(index)
        if self.as_views and in_bucket:
            if is_new or not (slot.holds_gradient() or self.is_supplied(index)):
                slot.store_gradient()
        elif is_new and not is_sparse:
            slot.parameter.grad = gradient.clone()

    def _classify(self, index: int, first_gradient: Tensor) -> None:
        """Let a parameter's later gradients wait, unless its first one shares its memory with another parameter's."""
        self._unclassified.remove(index)
        is_view = self._slots[index].holds_gradient()  # it shares the bucket's storage, but overlaps no other
        owner = index if is_view else self._first_owners.setdefault(first_gradient.untyped_storage(), index)
        if owner == index:
            self._deferrable.add(index)
        else:
            self._deferrable.discard(owner)

    def are_complete(self) -> bool:
        """Return whether every parameter has a gradient."""
        return all(_exist(map(_gradient_of, self._parameters)))

    def are_plain(self) -> bool:
        """Return whether the way through the buckets would keep each `.grad` as it is, and refuse none."""
        gradients = [*map(_gradient_of, self._all.parameters)]
        if self.as_views or not (gradients and self._all.are_like_views(*gradients)):
            return False
        return len({*_addresses(gradients)}) == len(gradients)

    def is_supplied(self, index: int) -> bool:
        """Return whether this `.grad` was there before the pass, outside all buckets, and can take the result."""
        parameter = self._slots[index].parameter
        gradient = parameter.grad
        return gradient is self.previous.get(index) and can_take_result(gradient, parameter)

    def forget_if_new(self, index: int) -> None:
        """Undo `begin_pass` for a gradient that autograd had already made, unless it seems to be the program's."""
        self._accumulating.discard(index)
        stays_anyway = not self.as_views and index in self._deferrable
        if stays_anyway or index not in self.previous or self.is_remembered(index):
            return
        if not any(self.is_supplied(other) for other in self.previous if other != index):
            del self.previous[index]

    # ---- into the buckets, and back ------------------------------------------------------------------------------

    def copy_in(self, bucket: Bucket, *, will_reduce: bool) -> None:
        """Copy the bucket's gradients into it. If it `will_reduce`, parameters without a gradient get zeros."""
        bucket.restore_storage(copy=True)  # in case torch has moved the bucket to shared memory
        members = self._by_bucket[bucket.index]
        gradients = [*map(_gradient_of, members.parameters)]
        if not members.are_like_views(*gradients):
            outside = self._outside_each(members, gradients, will_reduce=will_reduce)
        elif self.as_views:
            are_outside = map(ne, _addresses(gradients), _addresses(members.views))
            outside = dict(compress(zip(members.indices, gradients, strict=True), are_outside))
        else:
            torch._foreach_copy_(members.views, gradients)
            return
        if outside:
            torch._foreach_copy_([self._all.views[index] for index in outside], [*outside.values()])
            if self.as_views:
                self._make_views(bucket, outside)

    def _outside_each(
        self, members: _Members, gradients: Sequence[Tensor | None], *, will_reduce: bool
    ) -> dict[int, Tensor]:
        """Return the gradients that are to be copied into their slots, and deal with missing and unusual ones."""
        outside = {}
        for index, gradient, view in zip(members.indices, gradients, members.views, strict=True):
            if gradient is None or gradient.is_sparse:
                if not will_reduce:
                    continue
                if gradient is not None:
                    gradient = self._sparse.make_dense(self._slots[index].parameter)
            if gradient is None or gradient.requires_grad or gradient.dtype is not view.dtype:
                self._slots[index].store_gradient()  # writes zeros, or raises
            elif gradient.data_ptr() != view.data_ptr():
                outside[index] = gradient
        return outside

    def _make_views(self, bucket: Bucket, gradients: dict[int, Tensor]) -> None:
        """Replace these gradients, which have been copied, by views of their slots, unless they are the program's."""
        indices, _, views, are_like_views = self._by_bucket[bucket.index]
        aliases = self._aliases[indices.start : indices.stop]
        if not (are_like_views(*aliases) and _addresses(aliases) == _addresses(views)):  # the program has altered one
            self._aliases[indices.start : indices.stop] = [view.detach() for view in views]
        if not bucket.device.is_host:  # autograd may have allocated them on another stream than that of the copy
            stream = bucket.device.current_stream()
            for gradient in gradients.values():
                gradient.record_stream(stream)
        for index, gradient in gradients.items():
            if gradient is not self.previous.get(index) or not self.is_supplied(index):
                self._parameters[index].grad = self._aliases[index]

    def snapshot(self, bucket: Bucket) -> None:
        """Copy those gradients into the bucket that fit it as they are, and change no `.grad`."""
        members = self._by_bucket[bucket.index]
        views = []
        gradients = []
        for gradient, view in zip(map(_gradient_of, members.parameters), members.views, strict=True):
            if _can_hold(gradient, view) and gradient.data_ptr() != view.data_ptr():
                views.append(view)
                gradients.append(gradient)
        if views:
            torch._foreach_copy_(views, gradients)

    def copy_back(self, usage: Sequence[int]) -> None:
        """Give each `.grad` the content of its slot.

        A parameter that no rank has used keeps None: an optimiser would decay a weight whose gradient is zeros.
        """
        _, parameters, views, are_like_views = self._all
        gradients = [*map(_gradient_of, parameters)]
        if gradients and are_like_views(*gradients):
            addresses = _addresses(gradients)
            if self.as_views and addresses == _addresses(views):
                return
            if not self.as_views and len(set(addresses)) == len(addresses):
                torch._foreach_copy_(gradients, views)
                return
        self._copy_back_each(gradients, usage)

    def _copy_back_each(self, gradients: Sequence[Tensor | None], usage: Sequence[int]) -> None:
        """Do the work of `copy_back` where some gradients are missing, unusual, or share their memory."""
        targets = []
        views = []
        addresses = set()
        for index, gradient in enumerate(gradients):
            slot = self._slots[index]
            if gradient is None and not usage[index]:
                continue
            if gradient is not None and gradient.dtype is not slot.view.dtype:
                continue  # frozen and then converted: its old gradient stays as it is
            if self.as_views and slot.holds_gradient():
                continue
            if gradient is None or not _can_hold(gradient, slot.view) or gradient.data_ptr() in addresses:
                if self.as_views:
                    slot.set_as_gradient()
                    continue
                gradient = slot.parameter.grad = torch.empty_like(slot.view)
            elif self.as_views:
                self.remember(index)
            addresses.add(gradient.data_ptr())
            targets.append(gradient)
            views.append(slot.view)
        if targets:
            torch._foreach_copy_(targets, views)

    def clear(self, arrived: Iterable[int]) -> None:
        """Zero the views after a failed pass: the program may have zeroed them while sums were still arriving."""
        if not self.as_views:
            return
        for bucket in self._buckets:
            bucket.flat.zero_()
        for index in arrived:  # short gradients may not have been copied yet
            if self._slots[index].parameter.grad is not None and not self.is_supplied(index):
                self._slots[index].set_as_gradient()

    # ---- between passes ------------------------------------------------------------------------------------------

    def remember(self, index: int) -> None:
        """Note which tensor is this parameter's `.grad`, without keeping it alive."""
        self._remembered[index] = TensorWeakRef(self._slots[index].parameter.grad)  # type: ignore[arg-type]

    def remember_all(self) -> None:
        """Note all gradients that are not views of their slots."""
        for index, slot in enumerate(self._slots):
            if not (self.is_remembered(index) or slot.parameter.grad is None or slot.holds_gradient()):
                self.remember(index)

    def is_remembered(self, index: int) -> bool:
        """Return whether this parameter's `.grad` is still what `remember` has seen, perhaps in another layout."""
        parameter = self._parameters[index]
        gradient = parameter.grad
        if gradient is None:
            return False
        is_same = index in self._remembered and self._remembered[index]() is gradient
        return is_same or self._sparse.is_converted(parameter)

    def is_result(self, index: int) -> bool:
        """Return whether this `.grad` is still the tensor that got the last result, if `remember_all` came after it."""
        return self._slots[index].holds_gradient() or self.is_remembered(index)

    @contextmanager
    def set_aside(self) -> Iterator[None]:
        """Inside, the gradients may be set to None. Afterwards the program's tensors are `.grad` again, unchanged."""
        kept = [(each, each.grad) for each in self._parameters if can_take_result(each.grad, each)]
        try:
            yield
        finally:
            for parameter, gradient in kept:
                parameter.grad = gradient


def _exist(gradients: Iterable[Tensor | None]) -> Iterator[bool]:
    return map(is_not, gradients, repeat(None))


def _addresses(tensors: Iterable[Tensor]) -> list[int]:
    return [*map(Tensor.data_ptr, tensors)]


def _can_hold(gradient: Tensor | None, like: Tensor) -> bool:
    """Return whether this `.grad` is an ordinary tensor, to which one such as `like` can be copied."""
    if gradient is None or gradient.is_sparse or gradient.requires_grad or gradient.is_inference():
        return False
    is_expanded = not gradient.is_contiguous() and 0 in gradient.stride()
    return gradient.dtype is like.dtype and gradient.shape == like.shape and not is_expanded


def can_take_result(gradient: Tensor | None, parameter: Tensor) -> bool:
    """Return whether this `.grad` is an ordinary tensor outside all buckets, to which a result can be copied."""
    return (
        gradient is not None and _can_hold(gradient, parameter) and gradient.numel() > 0 and not is_in_bucket(gradient)
    )


# ---- hooks ---------------------------------------------------------------------------------------------------------

_all_hooks: weakref.WeakSet[ParameterHooks] = weakref.WeakSet()


class ParameterHooks:
    """Calls a function once a parameter's gradient has been accumulated.

    That keeps no parameter alive, and the hooks are removed when this object is gone.
    """

    def __init__(self, function: Callable[[Tensor], None]) -> None:
        self._function = function
        self.on_arrival: Callable[[int, Tensor], None] | None = None
        """If set before `add`, it is called with `id(parameter)` and each gradient, before that is accumulated."""
        self._hooked: dict[int, tuple[weakref.ref[Tensor], list[Any]]] = {}
        self._pre_accumulate_hooks: dict[int, LeafHook] = {}
        self._guarded: dict[LeafHook, Tensor] = {}
        self._trainable: set[int] = set()
        _all_hooks.add(self)
        weakref.finalize(self, _remove, self._hooked).atexit = False

    def add(self, parameters: Iterable[Tensor]) -> None:
        """Hook these trainable parameters, each once."""
        self._trainable = set()
        for parameter in parameters:
            self._hook(parameter)
            self._trainable.add(id(parameter))

    def add_before(self, parameters: Iterable[Tensor], function: Callable[[int, Tensor], None]) -> None:
        """Until `remove_before`, also call `function(id(parameter), gradient)` before a gradient is accumulated."""
        for parameter in parameters:
            if (hook := self._pre_accumulate_hooks.get(id(parameter))) is None:
                hook = self._pre_accumulate_hooks[id(parameter)] = LeafHook(partial(function, id(parameter)))
            hook.attach(parameter)
            self._guarded[hook] = parameter

    def remove_before(self) -> None:
        """Remove the hooks that `add_before` has attached, which run before a gradient is accumulated."""
        while self._guarded:
            hook, parameter = self._guarded.popitem()
            hook.detach(parameter)

    def add_frozen(self, parameters: Iterable[Tensor]) -> None:
        """Hook these frozen parameters. torch keeps such a hook, but accepts it only while a gradient is required."""
        for parameter in parameters:
            if (parameter.is_floating_point() or parameter.is_complex()) and not parameter.is_inference():
                self._hook(parameter.requires_grad_(True))
                parameter.requires_grad_(False)

    def remove(self) -> None:
        """Remove the hooks of `add` and `add_frozen`."""
        _remove(self._hooked)
        self._trainable.clear()

    def _hook(self, parameter: Tensor) -> None:
        """Register the function on a parameter, unless it already has it."""
        if (known := self._hooked.get(id(parameter))) is None or known[0]() is not parameter:
            handles = [parameter.register_post_accumulate_grad_hook(self._function)]  # type: ignore[no-untyped-call]
            if self.on_arrival:
                hook = unserializable_hook(partial(self.on_arrival, id(parameter)))  # type: ignore[no-untyped-call]
                handles.append(parameter.register_hook(hook))  # type: ignore[no-untyped-call]
            self._hooked[id(parameter)] = weakref.ref(parameter), handles

    def are_alone(self) -> bool:
        """Return whether no other hook runs after a gradient of these parameters has been accumulated."""
        return all(len(handle.hooks_dict_ref() or ()) <= 1 for _, (handle, *_) in self._hooked.values())

    def others_may_write(self, parameter: Tensor) -> bool:
        """Return whether a later hook of this parameter, or another reducer, may still modify its gradient.

        Call it from the parameter's hook. If it returns True, the parameter's bucket must not start yet.
        """
        _, (handle, *_) = self._hooked[id(parameter)]
        # Nested wrappers have several reducers of the same gradients.
        is_shared = any(
            other is not self and not self._trainable.isdisjoint(other._trainable) for other in list(_all_hooks)
        )
        last_hook_id = next(reversed(handle.hooks_dict_ref()))
        return is_shared or last_hook_id != handle.id


def _remove(hooked: dict[int, tuple[weakref.ref[Tensor], list[Any]]]) -> None:
    while hooked:
        _, (_, handles) = hooked.popitem()
        for handle in handles:
            handle.remove()
