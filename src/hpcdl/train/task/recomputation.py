"""Runs a block under torch's checkpoint, and refuses it if the backward pass recomputes another output."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property
from itertools import chain
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint, set_checkpoint_early_stop

from hpcdl.arrays.torch import is_dtensor
from hpcdl.torch.private import saved_tensor_hooks
from hpcdl.train.data.randomness import find_generators
from hpcdl.train.task.snapshot import Snapshot

TOLERANCE, COARSE_TOLERANCE = 1e-4, 2e-2
"""Relative to an output's largest element, in 32 and 16 bits: kernels may add in another order each time."""
SAMPLED_ELEMENTS = 4096
"""About this many elements of an output are kept, with its norm, to verify its recomputation."""


class Recomputation:
    """Runs a block's passes so that backward recomputes them."""

    def __init__(self, block: nn.Module, name: str) -> None:
        self._block = block
        self._label = f"{name} ({type(block).__name__})"  # now, as sharding changes the class

    def __getstate__(self) -> dict[str, Any]:
        return {"_block": self._block, "_label": self._label}  # a copy looks for its own generators

    @cached_property
    def _generators(self) -> list[Any]:
        modules = [*self._block.modules()]
        return find_generators(*modules, *(type(module).forward for module in modules))

    def __call__(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call the function. In backward it runs again, from the state in which the block is now."""
        if not torch.is_grad_enabled():
            return function(*args, **kwargs)
        tensors = [*chain(self._block.parameters(), self._block.buffers())]
        if any(map(nn.parameter.is_lazy, tensors)):  # the pass that initialises them cannot be repeated
            return function(*args, **kwargs)
        snapshot = Snapshot(self._block, (args, kwargs), self._generators)
        first_call = [(args, kwargs)]

        def run(*_: Tensor) -> Any:
            if not first_call:
                return self._repeat(function, snapshot, expected)
            args, kwargs = first_call.pop()
            return function(*args, **kwargs)

        # From its arguments torch learns which devices' generators to restore.
        devices = {tensor.device for tensor in _tensors((args, kwargs, tensors[:1]))}
        with set_checkpoint_early_stop(False):
            result = checkpoint(run, *(torch.empty(0, device=device) for device in devices), use_reentrant=False)
        expected = _output_sample(result)
        snapshot.trim()
        return result

    def _repeat(self, function: Callable[..., Any], snapshot: Snapshot, expected: list[Tensor]) -> Any:
        if snapshot.has_lost_input():
            raise self._error("has an input that is changed in place later: pass it a clone")
        with snapshot.rewound(self._refuse_leftover) as (args, kwargs), _expiring_graph(self._refuse_leftover):
            result = function(*args, **kwargs)
        if not _are_close(expected, _output_sample(result)):
            raise self._error(
                "gives another result when it runs again, so it depends on something that has changed, such as a "
                "global variable or an iterator: keep that in a buffer or an attribute of the block"
            )
        return result

    def _refuse_leftover(self, _: Tensor) -> None:
        raise self._error(
            "has left a tensor outside itself when it ran again, and a later loss has used it: keep such terms in an "
            "attribute of the block"
        )

    def _error(self, problem: str) -> ValueError:
        return ValueError(f"--activation-checkpointing: block {self._label} {problem}, or drop the option")


@contextmanager
def _expiring_graph(on_late_use: Callable[[Tensor], None]) -> Iterator[None]:
    """Call `on_late_use` before a later backward pass reads a tensor saved inside, which sharding may free."""
    pack, unpack = saved_tensor_hooks()
    is_over = False

    def checked_unpack(packed: Any) -> Any:
        if is_over:
            on_late_use(packed)
        return unpack(packed)

    with torch.autograd.graph.saved_tensors_hooks(pack, checked_unpack):
        yield
    is_over = True


def _tensors(value: Any) -> Iterator[Tensor]:
    if isinstance(value, Tensor):
        yield value
    elif isinstance(value, list | tuple | Mapping):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _tensors(item)


def _float_tensors(result: Any) -> list[Tensor]:
    """Return this rank's values of the dense floating-point tensors in a result."""
    dense = (tensor.detach() for tensor in _tensors(result) if tensor.layout == torch.strided and not tensor.is_nested)
    floats: list[Any] = [tensor for tensor in dense if tensor.is_floating_point()]
    return [tensor.to_local() if is_dtensor(tensor) else tensor for tensor in floats]


def _output_sample(result: Any) -> list[Tensor]:
    """Return each output's norm and a sample of its elements, to compare a recomputation with."""
    flat = [tensor.reshape(-1) for tensor in _float_tensors(result)]
    return [
        *map(torch.linalg.vector_norm, flat),
        *(tensor[:: len(tensor) // SAMPLED_ELEMENTS | 1].clone() for tensor in flat),
    ]


def _are_close(first: list[Tensor], second: list[Tensor]) -> bool:
    return len(first) == len(second) and all(map(_is_close, first, second))


def _is_close(first: Tensor, second: Tensor) -> bool:
    if first.shape != second.shape or not first.numel():
        return first.shape == second.shape
    is_coarse = first.element_size() < 4 or torch.is_autocast_enabled(first.device.type)
    first, second = (tensor.float().nan_to_num(0, 0, 0) for tensor in (first, second))
    return bool((first - second).abs().max() <= (COARSE_TOLERANCE if is_coarse else TOLERANCE) * first.abs().max())
