"""Running a block again in the backward pass, and the checks of whether that gives the same result."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakSet

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint, set_checkpoint_early_stop

from hpcdl.arrays.torch import is_dtensor
from hpcdl.torch.random_states import keeping_random_states
from hpcdl.train.task.checks import without_compile
from hpcdl.train.task.snapshot import Snapshot
from hpcdl.train.task.variables import Names, Usage, Variable

TOLERANCE, COARSE_TOLERANCE = 1e-4, 2e-2
"""Relative to an output's largest element, in 32 and 16 bits: kernels may add in another order each time."""
SAMPLED_ELEMENTS = 4096
"""About this many elements of an output are kept, with its norm, to verify its recomputation."""
UNVERSIONED_ACCESSORS = ("data", "data_ptr", "numpy")
"""The attributes through which code can write to a tensor without changing its version."""


class RecomputationError(ValueError):
    """A block cannot be run again to the same result."""

    def __init__(self, name: str, problem: str, remedy: str) -> None:
        super().__init__(f"--activation-checkpointing: block {name} {problem}: {remedy}, or drop the option")


@dataclass
class Trial:
    """A pass of the whole model before training. Blocks note their errors here, so that all ranks reach its end."""

    errors: list[RecomputationError] = field(default_factory=list)
    passes: list[tuple[Recomputation, Snapshot]] = field(default_factory=list)


class Recomputation:
    """Runs a block's passes so that backward recomputes them. The first pass tests that this is possible."""

    def __init__(self, block: nn.Module, name: str, model_names: Names) -> None:
        """`model_names` has the names in the code of the whole model and its loss."""
        self.block, self.name, self._model_names = block, name, model_names
        self._class_name = type(block).__name__  # sharding changes the class
        self.trial: Trial | None = None
        self._is_tested = False
        self._variables: list[Variable] = []
        self._compares_outputs = self._compares_tensors = False
        self._keeps_inputs: bool | None = None
        """Whether the model changes the block's inputs after its pass; None until that has been seen."""
        self._pending = WeakSet[Snapshot]()
        """The passes whose backward is still to come."""

    def __getstate__(self) -> tuple[nn.Module, str, Names]:
        return self.block, self.name, self._model_names

    def __setstate__(self, state: tuple[nn.Module, str, Names]) -> None:
        """Restore a copy, which has to be tested again."""
        Recomputation.__init__(self, *state)

    def __call__(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        return self.run(function, function, args, kwargs)

    def run(self, function: Callable[..., Any], uncompiled: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Run the block: with checkpointing in training, and by `uncompiled` in a trial or without gradients."""
        if not (self.trial or torch.is_grad_enabled()):
            return uncompiled(*args, **kwargs)
        if not self._is_tested:
            with without_compile(), torch.no_grad():
                self._test_repeatable(uncompiled, args, kwargs)
        if not self.trial:
            return self._run_checkpointed(function, args, kwargs)
        snapshot = self._snapshot(args, kwargs)
        with torch.no_grad():
            result = uncompiled(*args, **kwargs)
        snapshot.trim([], compares=False, keeps_inputs=False)
        self.trial.passes.append((self, snapshot))
        return result

    def note_inputs(self, snapshot: Snapshot) -> None:
        """Learn from a finished pass of the model whether it changes the block's inputs."""
        self._keeps_inputs = self._keeps_inputs or snapshot.has_changed_input()

    def _snapshot(self, args: Any, kwargs: Any) -> Snapshot:
        return Snapshot(self.block, (args, tuple(kwargs.items())), self._variables)

    def _test_repeatable(self, function: Callable[..., Any], args: Any, kwargs: Any) -> None:
        """Run the function twice from the present state, and compare the results."""
        usage = Usage(self.block, function, args, kwargs)
        variables = usage.variables(self._model_names)
        # A counter of calls is to count recomputations too. If it does affect the result, the outputs will differ.
        self._variables = [variable for variable in variables if not usage.is_counter(variable, self._model_names)]
        self._compares_outputs = usage.is_opaque or len(self._variables) < len(variables)
        self._compares_tensors = any(usage.names.reads[attribute] for attribute in UNVERSIONED_ACCESSORS)
        snapshot = self._snapshot(args, kwargs)
        results = []
        for _ in range(2):
            with keeping_random_states(), snapshot.rewound() as (inputs, keywords), _without_autocast_cache():
                results.append([tensor.clone() for tensor in _float_tensors(function(*inputs, **dict(keywords)))])
                self._compares_tensors |= snapshot.has_unversioned_change()
        if not _are_close(*results):
            if not self.trial:
                raise self._mismatch_error()
            self.trial.errors.append(self._mismatch_error())
        self._is_tested = True

    def _run_checkpointed(self, function: Callable[..., Any], args: Any, kwargs: Any) -> Any:
        """Call the function under torch's checkpoint. In backward it runs again, from the state in which it started."""
        snapshot = self._snapshot(args, kwargs)
        first_call = [(args, kwargs)]
        expected: list[Tensor] = []

        def run(*_: Tensor) -> Any:
            if first_call:
                args, kwargs = first_call.pop()
                return function(*args, **kwargs)
            if snapshot.has_lost_input():
                raise RecomputationError(self.name, "has an input that is changed in place later", "pass it a clone")
            self.note_inputs(snapshot)
            with snapshot.rewound() as (args, keywords):
                result = function(*args, **dict(keywords))
                if expected and not _are_close(expected, _output_sample(result)):
                    raise self._mismatch_error()
            return result

        # From its arguments torch learns which devices' generators to restore.
        devices = {tensor.device for tensor in _tensors((args, kwargs, next(self.block.parameters(), None)))}
        with set_checkpoint_early_stop(False) if self._compares_outputs else nullcontext():
            result = checkpoint(run, *(torch.empty(0, device=device) for device in devices), use_reentrant=False)
        if self._compares_outputs:
            expected += _output_sample(result)
        snapshot.trim([*self._pending], compares=self._compares_tensors, keeps_inputs=self._keeps_inputs is not False)
        self._pending.add(snapshot)
        return result

    def _mismatch_error(self) -> RecomputationError:
        return RecomputationError(
            f"{self.name} ({self._class_name})",
            "gives another result when it runs again, so it depends on something that cannot be restored, such as an "
            "iterator or a clock",
            "keep that in a buffer or an attribute of the block",
        )


@contextmanager
def _without_autocast_cache() -> Iterator[None]:
    """Inside, autocast keeps no weights: the real pass would get some that were cast without gradients."""
    was_enabled = torch.is_autocast_cache_enabled()
    torch.set_autocast_cache_enabled(False)
    try:
        yield
    finally:
        torch.set_autocast_cache_enabled(was_enabled)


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
