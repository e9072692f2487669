"""Abandons a step of many micro-batches after a signal, so that the checkpoint need not wait for its end."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain

import torch
from torch import nn

from hpcdl.torch.local_shards import local
from hpcdl.torch.random_states import random_states, restore_random
from hpcdl.train.progress import Interrupted
from hpcdl.train.strategies.base import Strategy

MANY_PASSES = 16
"""Beside this many forward and backward passes of a rank, one more read of the model or wait for the ranks is cheap."""
_INTEGERS = {2: torch.int16, 4: torch.int32, 8: torch.int64}


def passes_in(strategy: Strategy, samples: int) -> int:
    """Return about how many micro-batches each rank runs for a global batch of this size; the same on all ranks."""
    return max(1, samples // (strategy.micro_batch or max(1, samples)) // strategy.data_size)


@contextmanager
def abandonable(strategy: Strategy, poll: Callable[[], None]) -> Iterator[None]:
    """Let `Interrupted` end the step inside, with the data, buffers and random states as they were before it.

    The step is completed instead if its passes change anything else that a checkpoint holds.
    """
    model = strategy.model
    has_extra_state = any(type(each).get_extra_state is not nn.Module.get_extra_state for each in model.modules())
    if has_extra_state or any(map(nn.parameter.is_lazy, chain(model.parameters(), model.buffers()))):
        yield
        return
    before = _checksums(model)

    def poll_if_unchanged() -> None:
        try:
            poll()
        except Interrupted:
            if all(strategy.group.gather(all(map(torch.equal, before, _checksums(model))))):
                raise

    position, random = strategy.batches.state_dict(), random_states(model)
    buffers = [
        (module, name, each.detach().clone())
        for module in model.modules()
        for name, each in module.named_buffers(recurse=False)
    ]
    strategy.poll = poll_if_unchanged
    try:
        yield
    except Interrupted:
        strategy.batches.load_state_dict(position)
        restore_random(random, model)
        for module, name, values in buffers:
            getattr(module, name).data = values
        raise
    finally:
        strategy.poll = None


def _checksums(model: nn.Module) -> list[torch.Tensor]:
    """Return the sum of each parameter's bits. A forward pass may update one through `.data`, as some codebooks do."""
    parameters = (local(each.detach()) for each in model.parameters())
    bits = (each.reshape(-1).view(_INTEGERS.get(each.itemsize, torch.uint8)) for each in parameters)
    return [each.sum(dtype=each.dtype) for each in bits]
