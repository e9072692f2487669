"""Abandons a step of many micro-batches after a signal, so that the checkpoint need not wait for its end.

A pass is the forward and backward pass of one micro-batch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from copy import deepcopy
from itertools import accumulate, chain

import torch
from torch import Tensor, nn

from hpcdl.arrays.torch import is_dtensor
from hpcdl.torch.local_shards import local
from hpcdl.torch.nested import mapped
from hpcdl.torch.random_states import random_states, restore_random
from hpcdl.train.progress import Interrupted
from hpcdl.train.strategies.base import Strategy

MANY_PASSES = 16
"""For a step with at least this many passes on a rank, one more read of the model or collective call is cheap."""
COPIED_BYTES = 2**24
"""The smallest parameters are copied before a long step, up to this total. A copy of all might not fit."""
_EXTRA_STATE = "get_extra_state", "set_extra_state"
_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


class LongSteps:
    """Lets `Interrupted` end a long step, with the data, the model and the random states as they were before it.

    A forward pass may change a parameter, as some codebooks do. To undo that takes a copy, which is made of small
    parameters and of those that the first long step has changed. If another one has changed, the step is completed.
    """

    def __init__(self, strategy: Strategy, poll: Callable[[], None]) -> None:
        self._strategy, self._poll = strategy, poll
        self._mutated = set[Tensor]()
        self._is_first_step = True

    def next_step(self) -> AbstractContextManager[None]:
        """Return the context of the next step. If the step can be abandoned, it sets `strategy.poll`."""
        strategy = self._strategy
        if not strategy.can_abandon_step or strategy.passes_ahead < MANY_PASSES:
            return nullcontext()
        is_lazy = any(map(nn.parameter.is_lazy, chain(strategy.module.parameters(), strategy.module.buffers())))
        return nullcontext() if is_lazy else self._abandonable_step()

    @contextmanager
    def _abandonable_step(self) -> Iterator[None]:
        """Poll for signals inside, and roll the step back if one interrupts it."""
        strategy, model = self._strategy, self._strategy.module
        parameters = [] if strategy.restores_parameters else list[Tensor](filter(_is_plain_dense, model.parameters()))
        copied = {*_smallest_within_budget(parameters), *self._mutated}
        checksums = {parameter: _checksum(parameter) for parameter in parameters if parameter not in copied}

        def changed_parameters() -> list[Tensor]:
            return [
                parameter for parameter, before in checksums.items() if not torch.equal(before, _checksum(parameter))
            ]

        def poll() -> None:
            if self._is_first_step:
                self._mutated.update(changed_parameters())
            try:
                self._poll()
            except Interrupted:
                if not any(strategy.group.gather(bool(changed_parameters()))):
                    raise

        undo = _snapshot_for_undo(model, copied)
        undo.callback(strategy.batches.load_state_dict, strategy.batches.state_dict())
        undo.callback(restore_random, random_states(model), model)
        strategy.poll = poll
        try:
            yield
        except Interrupted:
            undo.close()
            raise
        finally:
            strategy.poll, self._is_first_step = None, False


def _snapshot_for_undo(model: nn.Module, parameters: set[Tensor]) -> ExitStack:
    """Copy these parameters and the model's buffers and extra state. Closing the result puts them back."""
    undo = ExitStack()
    for module in model.modules():
        for name, tensor in module.named_buffers(recurse=False):
            undo.callback(setattr, module, name, tensor)
            undo.callback(setattr, tensor, "data", tensor.detach().clone())
        for name, tensor in module.named_parameters(recurse=False):
            if not is_dtensor(tensor):
                undo.callback(setattr, module, name, tensor)
        if all(getattr(type(module), name) is not getattr(nn.Module, name) for name in _EXTRA_STATE):
            state = mapped(
                module.get_extra_state(), lambda value: value.detach() if isinstance(value, Tensor) else value
            )
            undo.callback(module.set_extra_state, deepcopy(state))
    for parameter in parameters:
        memory = local(parameter.detach())
        undo.callback(_restore_parameter, parameter, memory, memory.clone())
    return undo


def _restore_parameter(parameter: Tensor, memory: Tensor, values: Tensor) -> None:
    """Restore a parameter in its own memory, which a sharded optimiser may share."""
    if not torch.equal(memory, values):
        memory.copy_(values)
    if not is_dtensor(parameter) and not parameter.is_set_to(memory):
        parameter.data = memory


def _is_plain_dense(parameter: Tensor) -> bool:
    """Return False for a sparse parameter, and for a wrapper of other tensors such as a quantised weight."""
    is_wrapper = type(local(parameter)).__torch_dispatch__ is not Tensor.__torch_dispatch__
    return parameter.layout == torch.strided and not is_wrapper


def _smallest_within_budget(parameters: list[Tensor]) -> list[Tensor]:
    """Return the smallest parameters that together have at most COPIED_BYTES."""
    ordered = sorted(parameters, key=lambda parameter: parameter.nbytes)
    totals = accumulate(parameter.nbytes for parameter in ordered)
    return [parameter for parameter, total in zip(ordered, totals, strict=True) if total <= COPIED_BYTES]


def _checksum(parameter: Tensor) -> Tensor:
    """Return the sum of a parameter's bits: a write through `.data` leaves no other trace."""
    bits = local(parameter.detach()).reshape(-1).view(_INTEGERS.get(parameter.itemsize, torch.uint8))
    return bits.sum(dtype=bits.dtype)
