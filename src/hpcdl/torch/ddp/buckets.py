"""Gradients side by side in a few long vectors: one all-reduce for many parameters (tensor fusion)."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor
from torch.utils.dlpack import from_dlpack

from hpcdl.arrays.device import Device, device_of
from hpcdl.torch.memory import empty

if TYPE_CHECKING:
    from mpi4py import MPI

# Every gradient begins where vector instructions and cache lines do.
ALIGNED_BYTES = 64

MIB = 1 << 20
FIXED_MB = 25.0
FIXED_BYTES = int(FIXED_MB * MIB)
"""The size of buckets that do not overlap a wire, and whose hook may keep state by bucket."""

LEAST_BYTES = 1 * MIB
PARTS = 8
"""Between nodes, a bucket takes at most this part of the gradients, unless it would be smaller than that. Each costs
the core that computes about 0.5 ms."""

SMALL_BYTES = 1 << 16
"""Up to this size the calls that copy a gradient take longer than the copy."""


class Caps(NamedTuple):
    """The most bytes of a bucket."""

    each: int
    first: int | None = None
    """Another cap for the first."""
    last: int | None = None
    """If set, the caps fall towards this one for the last bucket: each is at most half of what remains."""


def default_caps(nbytes: int, nodes: int, parts: int = PARTS) -> Caps:
    """Return the caps for so many bytes of gradients.

    Between nodes the wire should start early, and whatever is sent last cannot overlap backward. Each of a ring's
    messages has 1 / nodes of a bucket, so the least size grows with the nodes.
    """
    if nodes == 1:
        return Caps(FIXED_BYTES)
    least = min(FIXED_BYTES, max(LEAST_BYTES, nodes * LEAST_BYTES // 8))
    return Caps(min(FIXED_BYTES, max(least, nbytes // parts)), last=least // 4)


class Slot(NamedTuple):
    """One parameter's place in a bucket."""

    name: str
    parameter: Tensor
    view: Tensor
    """That piece of the bucket, in the parameter's shape."""

    def store_gradient(self) -> None:
        """Have the parameter's gradient lie here; if it has none there are zeros."""
        gradient = self.parameter.grad
        view = self.view
        if gradient is None:
            view.zero_()
        elif gradient.requires_grad:
            raise RuntimeError(
                f"backward(create_graph=True) gave {self.name} a gradient that cannot be kept in a bucket: take second "
                "derivatives by torch.autograd.grad, whose result is not reduced"
            )
        elif gradient.dtype is not view.dtype and not self.parameter.requires_grad:
            view.zero_()  # frozen and then converted: its old gradient stays as it is
        elif gradient.dtype is not view.dtype:
            raise RuntimeError(
                f"{self.name} was converted from {view.dtype} to {gradient.dtype} during a backward pass: convert the "
                "module between steps"
            )
        elif gradient.is_sparse or gradient.data_ptr() != view.data_ptr():
            view.copy_(gradient.to_dense() if gradient.is_sparse else gradient)
            self.set_as_gradient()

    def holds_gradient(self) -> bool:
        """Return whether the parameter's gradient lies here."""
        gradient = self.parameter.grad
        return gradient is not None and not gradient.is_sparse and gradient.data_ptr() == self.view.data_ptr()

    def set_as_gradient(self) -> None:
        """Have what lies here be the parameter's gradient."""
        # Another tensor of the same memory, as module.to() exchanges that of gradients.
        self.parameter.grad = self.view.detach()


class _CachedSlot(NamedTuple):
    """What `Bucket.copy_gradients` needs of a slot in every step, computed once."""

    slot: Slot
    parameter: Tensor
    view: Tensor
    address: int
    """`view.data_ptr()`."""
    alias: Tensor
    """`view.detach()`, which becomes `.grad`. Creating it in every step would take longer than the copy."""


@dataclass(frozen=True, eq=False)
class Bucket:
    """Gradients of one type, on one device, that are reduced together."""

    index: int
    """Its place in the order in which buckets are reduced, the same on all ranks."""
    is_last: bool
    flat: Tensor
    """All of it, with gaps of zeros between the gradients."""
    slots: list[Slot]
    plan_memory: Tensor | None = None
    """On the host: the memory that its plans use, under a storage that no gradient has."""

    @cached_property
    def device(self) -> Device:
        """Where it lies."""
        return device_of(self.flat)

    @cached_property
    def _cached_slots(self) -> list[_CachedSlot]:
        return [
            _CachedSlot(slot, slot.parameter, slot.view, slot.view.data_ptr(), slot.view.detach())
            for slot in self.slots
        ]

    def restore_storage(self, *, copy: bool) -> None:
        """Undo a move of its storage: torch moves all of it when one gradient is sent to another process."""
        if self.plan_memory is None or self.flat.data_ptr() == self.plan_memory.data_ptr():
            return
        if copy:
            self.plan_memory.copy_(self.flat)
        held = [slot for slot in self.slots if slot.holds_gradient()]
        self.flat.data = from_dlpack(self.plan_memory)
        for _, _, view in self.slots:
            view.data = self.flat.as_strided(view.shape, view.stride(), view.storage_offset())
        vars(self).pop("_cached_slots", None)
        for slot in held:
            slot.set_as_gradient()

    def copy_gradients(self, store_gradient: Callable[[Slot, bool], object], *, will_reduce: bool) -> None:
        """Move the ordinary gradients here in one copy, and pass the slots of all others to `store_gradient`.

        Unless a reduction `will_reduce`, parameters without a gradient are left out.
        """
        self.restore_storage(copy=True)
        dtype = self.flat.dtype
        targets: list[_CachedSlot] = []
        gradients: list[Tensor] = []
        for cached in self._cached_slots:
            gradient = cached.parameter.grad
            if gradient is None and not will_reduce:
                continue
            if gradient is None or gradient.is_sparse or gradient.requires_grad or gradient.dtype is not dtype:
                store_gradient(cached.slot, will_reduce)
            elif gradient.data_ptr() != cached.address:
                targets.append(cached)
                gradients.append(gradient)
        if targets:
            torch._foreach_copy_([target.view for target in targets], gradients)
        for _, parameter, view, _, alias in targets:
            # The program may have modified the alias while it was the gradient of an earlier step.
            parameter.grad = alias if alias.is_set_to(view) and not alias.requires_grad else view.detach()


class SmallGradients:
    """Learns from each parameter's first gradient whether its later ones may be left to `Bucket.copy_gradients`.

    A long one should free its memory at once, one on a GPU must be copied on the stream that computed it, sparse ones
    would add up in another order, and those to which autograd gives the same memory must be separated before a write.
    """

    def __init__(self) -> None:
        self.deferrable: set[int] = set()
        self.deferred: dict[int, int] = {}
        """The parameters whose gradients wait in this pass, by the address of their storage."""
        self._seen: set[int] = set()
        self._owners: WeakKeyDictionary[torch.UntypedStorage, int] = WeakKeyDictionary()

    def defer_copy(self, index: int, gradient: Tensor | None) -> bool:
        """Return whether this gradient may. Which gradients share memory can change from pass to pass."""
        if index not in self.deferrable or gradient is None or gradient.is_sparse:
            return False
        owner = self.deferred.setdefault(gradient.untyped_storage().data_ptr(), index)
        return owner == index

    def classify(self, index: int, slot: Slot) -> None:
        """Look at a gradient that is about to be copied."""
        gradient = slot.parameter.grad
        if index in self._seen or gradient is None:
            return
        self._seen.add(index)
        if gradient.is_cpu and not gradient.is_sparse and gradient.nbytes <= SMALL_BYTES:
            owner = index if slot.holds_gradient() else self._owners.setdefault(gradient.untyped_storage(), index)
            if owner == index:
                self.deferrable.add(index)
            else:  # two parameters share this gradient's memory
                self.deferrable.discard(owner)


def fill(
    named: Sequence[tuple[str, Tensor]],
    caps: Caps,
    comm: MPI.Comm,
    kept: Sequence[Bucket] = (),
) -> list[Bucket]:
    """Return the `kept` buckets, followed by new ones for the gradients of these parameters (a collective call)."""
    groups = group([parameter for _, parameter in named], caps.each, None if kept else caps.first, caps.last)
    parts = [(each.flat, each.slots, each.plan_memory) for each in kept]
    parts += [_allocate([named[index] for index in numbers], comm) for numbers in groups]
    return [Bucket(index, index == len(parts) - 1, *part) for index, part in enumerate(parts)]


def group(
    parameters: Sequence[Tensor], cap_bytes: int, first_bytes: int | None = None, last_bytes: int | None = None
) -> list[list[int]]:
    """Which parameters share a bucket, by their numbers; the buckets in the order in which they are reduced.

    Gradients arrive roughly in the reverse order of registration, so buckets are filled in that order, one type and
    device each. A parameter longer than the cap has a bucket of its own. The sizes are those of `Caps`.
    """
    filled: list[list[int]] = []
    unfilled: dict[object, tuple[list[int], int]] = {}
    remaining = sum(_padded(each) * each.element_size() for each in parameters)
    for index in reversed(range(len(parameters))):
        parameter = parameters[index]
        nbytes = _padded(parameter) * parameter.element_size()
        kind = (parameter.dtype, parameter.device)
        members, length = unfilled.get(kind, ([], 0))
        cap = cap_bytes if last_bytes is None else min(cap_bytes, max(last_bytes, (length + remaining) // 2))
        remaining -= nbytes
        if members and length + nbytes > (cap if filled or first_bytes is None else first_bytes):
            filled.append(members)
            members = []
            length = 0
        unfilled[kind] = [*members, index], length + nbytes
    filled += [members for members, _ in unfilled.values()]
    # By the last one to come, which is what a bucket waits for.
    return sorted(filled, key=lambda members: -members[-1])


def _allocate(members: Sequence[tuple[str, Tensor]], comm: MPI.Comm) -> tuple[Tensor, list[Slot], Tensor | None]:
    first = members[0][1]
    plan_memory = None
    length = sum(_padded(parameter) for _, parameter in members)
    if first.is_cpu:
        flat = empty(length, first.dtype, comm)  # in the memory of the node: nothing is copied to reduce it
        if length:
            plan_memory = flat
            flat = from_dlpack(flat)
    else:
        flat = torch.zeros(length, dtype=first.dtype, device=first.device)
        device_of(flat).synchronize()  # any stream may be the first to write a gradient there
    slots = list[Slot]()
    start = 0
    for name, parameter in members:
        slots.append(Slot(name, parameter, _view_like(parameter, flat, start)))
        start += _padded(parameter)
    return flat, slots, plan_memory


def _padded(parameter: Tensor) -> int:
    """The elements that a parameter takes, with the gap behind it."""
    line = max(1, ALIGNED_BYTES // parameter.element_size())
    return -(-parameter.numel() // line) * line


def _view_like(parameter: Tensor, flat: Tensor, start: int) -> Tensor:
    """A piece of a bucket in the parameter's shape and, where that is dense, with its strides.

    torch's fused optimisers take for granted that a gradient lies as its parameter does, as in channels_last.
    """
    strides = torch.empty_like(parameter, device="meta").stride()  # as autograd would lay it out
    return flat.detach().as_strided(parameter.shape, strides, flat.storage_offset() + start)
