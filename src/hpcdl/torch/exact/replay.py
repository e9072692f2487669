"""Repeat a micro-batch: its random numbers, and under DistributedDataParallel its forward passes."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from typing import Any

import torch
from torch import nn

from hpcdl.torch.private import call_override, set_call_override
from hpcdl.torch.random_states import keeping_random_states

MAX_CALLS = 16
"""The most forward passes that are recorded: an evaluation may run many that no backward pass follows."""


class Replay:
    """Records the arguments of a model's forward passes until the micro-batch ends, to run them again."""

    def __init__(self, model: nn.Module) -> None:
        self._model = model
        self._calls: list[tuple[Any, Any, dict[str, torch.dtype]]] = []
        self._previous_override: Any = None

    def record(self) -> None:
        """Record the next forward pass."""
        # Not a hook: ScriptModules take none, and Module.compile() would trace it. Copies leave this attribute out.
        if (override := call_override(self._model)) != self._recording_call:
            self._previous_override = override
            set_call_override(self._model, self._recording_call)

    def run(self) -> None:
        """Run the recorded passes, with the same random numbers each time."""
        self._unhook()
        # A pass that fails leaves its buffers unexplained, and they are then refused on all ranks.
        with keeping_random_states(), torch.enable_grad(), suppress(Exception):
            for args, kwargs, autocasts in self._calls:
                with ExitStack() as contexts:
                    for device, dtype in autocasts.items():
                        contexts.enter_context(torch.autocast(device, dtype))
                    self._model(*args, **kwargs)

    def clear(self) -> None:
        """Forget the recorded passes."""
        self._unhook()
        self._calls = []

    def _recording_call(self, *args: Any, **kwargs: Any) -> Any:
        """Call the model, and record its arguments and the autocast dtypes in effect."""
        self._unhook()
        autocasts = {
            device: torch.get_autocast_dtype(device) for device in ("cpu", "cuda") if torch.is_autocast_enabled(device)
        }
        self._calls = [*self._calls[1 - MAX_CALLS :], (args, kwargs, autocasts)]
        return self._model(*args, **kwargs)

    def _unhook(self) -> None:
        if call_override(self._model) == self._recording_call:
            set_call_override(self._model, self._previous_override)
