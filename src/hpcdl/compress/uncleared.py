"""Finds the gradients that still hold a method's earlier result, which must not go through the method again.

Autograd adds to `.grad`, so without `zero_grad()` a reduction gets the last one's result too. That is harmless if the
result estimates the sum, but not if it is a step or a vote. Such a gradient therefore bypasses the method, whose state
stays as it was. It may still be cleared, as a GAN's discriminator is after the generator's pass, so only a step on it
is refused. Where no optimiser is known, no step can be checked, and the backward pass is refused instead.
A method that has no state and does not clip needs no bypass, and compresses the gradient as usual.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle, unserializable_hook

from hpcdl.arrays.device import HOST
from hpcdl.errors import in_step
from hpcdl.torch.checksums import read
from hpcdl.torch.gradients import stored_values
from hpcdl.torch.optimizer_state import parameters_of
from hpcdl.utils.logs import warn
from hpcdl.utils.uncompiled import never_compiled

if TYPE_CHECKING:
    from hpcdl.compress.method import Method
    from hpcdl.compress.wire import Wire
    from hpcdl.torch.ddp.buckets import Slot

CLEARED, UNCLEARED, WITHOUT_OPTIMIZER = range(3)
"""What a rank says of a gradient. The largest of the ranks' answers holds."""

_repeated_ids: dict[int, bool] = {}
"""The ids of the parameters on which a step may be refused. torch.compile can guard on a plain dict."""


def may_refuse_step(optimizer: Optimizer) -> bool:
    """Return whether one of the optimiser's gradients was reduced again uncleared. torch.compile can trace this."""
    if not _repeated_ids:
        return False
    return any(id(parameter) in _repeated_ids for group in optimizer.param_groups for parameter in group["params"])


@never_compiled
class UnclearedResults:
    """Follows a method's results from their reduction until they are cleared."""

    def __init__(self, method: Method, *, has_optimizer: bool = False) -> None:
        self._method_name = type(method).__name__
        self.needs_bypass = any(method.memories()) or method.clip_norm is not None
        """Whether an uncleared gradient would get into the method's state, or change how the others are clipped."""
        self._has_warned = False
        self._answers: dict[Tensor, Tensor | None] = {}
        """The parameters that may still hold a result, with the latest answer on its device, if there is one yet."""
        self._repeated: dict[Tensor, str] = {}
        """The names of those whose last reduction included an earlier result."""
        self._has_new_gradients = False
        """False on a rank that has joined, whose `.grad` takes no part."""
        self._has_optimizer = has_optimizer
        """Whether an optimiser is known to train some of the model. The rest need never be updated or cleared."""
        self._handles: dict[int, RemovableHandle] = {}
        weakref.finalize(self, _release, self._handles).atexit = False

    def note_result(self, slots: Sequence[Slot]) -> None:
        """Record that these parameters get a result that must be cleared."""
        for _, parameter, gradient in slots:
            if not gradient.numel():
                continue
            self._answers[parameter] = None
            if id(parameter) not in self._handles and parameter.requires_grad:
                # A parameter owns its hooks in C++, where the garbage collector cannot see a cycle.
                hook = partial(self._before_accumulation, weakref.ref(self), weakref.ref(parameter))
                self._handles[id(parameter)] = parameter.register_hook(unserializable_hook(hook))  # type: ignore[no-untyped-call]

    @staticmethod
    def _before_accumulation(reference: weakref.ref[UnclearedResults], leaf: weakref.ref[Tensor], _: Tensor) -> None:
        """Look whether a result was cleared, before autograd adds to it. That does not wait for a GPU."""
        self = reference()
        parameter = leaf()
        if self is None or parameter is None:
            return
        self._has_new_gradients = True
        if parameter not in self._answers:
            return
        gradient = parameter.grad
        # On the host the answer is there at once, and a cleared gradient needs no second look.
        if gradient is None or (gradient.is_cpu and not any(_extremes(gradient))):
            del self._answers[parameter]
        else:
            self._answers[parameter] = self._is_held(parameter, gradient)

    def _is_held(self, parameter: Tensor, gradient: Tensor) -> Tensor:
        """Return on the device whether this gradient has been nonzero at every look since its result."""
        is_nonzero = _is_nonzero(gradient)
        earlier = self._answers[parameter]
        return is_nonzero if earlier is None else is_nonzero & earlier.to(is_nonzero.device)

    def find(self, slots: Iterable[Slot], *, is_last: bool) -> dict[Tensor, Tensor]:
        """Before a reduction, return on the device whether each doubtful parameter's slot includes an earlier result.

        Call it once for each bucket; `is_last` ends the pass.
        """
        answers = {}
        if self._has_new_gradients:
            answers = {each: self._is_held(each, gradient) for _, each, gradient in slots if each in self._answers}
        if is_last:
            self._has_new_gradients = False
        return answers

    def agree(self, slots: Sequence[Slot], uncleared: set[Tensor], wire: Wire) -> set[Tensor]:
        """Return the parameters that some rank has not cleared (a collective call).

        Raise RuntimeError on all ranks if there is one, and no optimiser is known.
        """
        code = UNCLEARED if self._has_optimizer else WITHOUT_OPTIMIZER
        codes = [code if parameter in uncleared else CLEARED for _, parameter, _ in slots]
        codes = wire.max(torch.tensor(codes, dtype=torch.int32, device=HOST.name)).tolist()
        if WITHOUT_OPTIMIZER in codes:
            name = slots[codes.index(WITHOUT_OPTIMIZER)].name
            raise self._refusal(name, ". If no step uses this gradient, pass optimizer= to Compression")
        return {slot.parameter for slot, code in zip(slots, codes, strict=True) if code != CLEARED}

    def _trains_model(self, optimizer: Optimizer) -> bool:
        return any(id(parameter) in self._handles for parameter in parameters_of(optimizer))

    def note_reduction(self, slots: Iterable[Slot], uncleared: set[Tensor]) -> None:
        """Record which of the gradients that are being reduced include an earlier result."""
        if not (uncleared or self._repeated):
            return
        for name, parameter, _ in slots:
            if parameter in uncleared:
                self._repeated[parameter] = name
                _repeated_ids[id(parameter)] = True
            else:
                self._repeated.pop(parameter, None)
                _repeated_ids.pop(id(parameter), None)

    def check(self, optimizer: Optimizer) -> None:
        """Raise RuntimeError if the optimiser would apply a gradient that was reduced again without being cleared."""
        self._has_optimizer = self._has_optimizer or self._trains_model(optimizer)
        if not self._repeated:
            return
        gradients = [
            (self._repeated[parameter], parameter.grad)
            for parameter in parameters_of(optimizer)
            if parameter in self._repeated and parameter.grad is not None
        ]
        are_nonzero = read([_is_nonzero(gradient) for _, gradient in gradients])
        for (name, _), is_nonzero in zip(gradients, are_nonzero, strict=True):
            if is_nonzero:
                raise self._refusal(name)
        if self.needs_bypass and not self._has_warned and self._trains_model(optimizer):
            self._has_warned = True
            warn(
                f"the gradient of {next(iter(self._repeated.values()))} is sent without compression, because it was "
                "not cleared before the backward pass: clear it too, or freeze the parameter if it is not trained"
            )

    def _refusal(self, name: str, advice: str = "") -> RuntimeError:
        return in_step(
            RuntimeError(
                f"the gradient of {name} was reduced again without being cleared, but under {self._method_name} the "
                "result of a reduction is not a gradient that more can be added to: run all backward passes of a step "
                f"but the last under no_sync(), forward included, and call zero_grad() before the first{advice}"
            )
        )


def _is_nonzero(gradient: Tensor) -> Tensor:
    """Return on the device whether any element is not zero."""
    lowest, highest = _extremes(gradient.detach())
    return (lowest != 0) | (highest != 0)


def _extremes(gradient: Tensor) -> tuple[Tensor, Tensor]:
    """Return the lowest and the highest element. On the host that is several times as fast as `Tensor.any`."""
    values = stored_values(gradient)
    return torch.aminmax(values if values.numel() else values.new_zeros(1))


def _release(handles: dict[int, RemovableHandle]) -> None:
    for parameter_id, handle in handles.items():
        _repeated_ids.pop(parameter_id, None)
        handle.remove()
