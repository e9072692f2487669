"""Loading an optimiser's state exactly as it was saved."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

import torch
from torch import Tensor

KERNEL_OPTIONS = ("foreach", "fused", "capturable")
"""Options of torch's optimisers that choose an implementation, which must suit the parameters' present device."""
MASTER_WEIGHTS = "master_weights"
"""Under this key a sharded optimiser's state has the float32 copies of 16-bit parameters, by their numbers."""


def parameters_of(part: Any) -> list[Tensor]:
    """Return an optimiser's parameters in the order in which its state numbers them; nothing for other objects."""
    return [each for group in getattr(part, "param_groups", ()) for each in group["params"]]


def numbers_in(groups: list[dict[str, Any]]) -> list[Any]:
    """Return the numbers by which the groups of a state dict list their parameters."""
    return [number for group in groups for number in group["params"]]


def load_state(part: Any, saved: dict[str, Any], *, own_kernels: bool = True) -> None:
    """Call `part.load_state_dict(saved)`. An optimiser's state keeps the dtypes and values that it was saved with.

    torch casts each state tensor to its parameter's dtype, which rounds float32 state beside 16-bit parameters.
    With `own_kernels` the optimiser keeps its `KERNEL_OPTIONS`.
    """
    parameters = parameters_of(part)
    if own_kernels and parameters and len(saved.get("param_groups", ())) == len(part.param_groups):
        saved = {**saved, "param_groups": [*map(_for_this_device, saved["param_groups"], part.param_groups)]}
    # From torch 2.16 on, a cast that was not asked for is warned of.
    with getattr(torch.optim, "preserve_state_dtype_on_load", nullcontext)(False):
        part.load_state_dict(saved)
    parameters = parameters_of(part)
    if not (
        parameters and isinstance(getattr(part, "state", None), dict) and {"state", "param_groups"} <= saved.keys()
    ):
        return  # also for a sharded state, which keeps its dtypes itself
    for number, parameter in zip(numbers_in(saved["param_groups"]), parameters, strict=False):
        if parameter in part.state and number not in saved.get(MASTER_WEIGHTS, ()):  # else float32 suited the master
            part.state[parameter] = _uncast(part.state[parameter], saved["state"].get(number))


def _for_this_device(saved: dict[str, Any], current: dict[str, Any]) -> dict[str, Any]:
    """Return a saved group with the optimiser's own kernels, and its tensors (a learning rate) on their devices."""
    tensors = [key for key, each in current.items() if isinstance(each, Tensor) and isinstance(saved.get(key), Tensor)]
    moved = {key: saved[key].to(current[key].device) for key in tensors}
    return saved | moved | {key: current[key] for key in KERNEL_OPTIONS if key in current}


def _uncast(loaded: Any, saved: Any) -> Any:
    """Return `loaded`, with what torch has converted in it replaced by the saved value."""
    if isinstance(loaded, Tensor) and isinstance(saved, Tensor):
        cast = loaded.dtype != saved.dtype and loaded.shape == saved.shape
        return saved.to(loaded.device, copy=True) if cast else loaded
    if isinstance(loaded, dict) and isinstance(saved, dict):
        # The dtype of "step" is torch's to choose: fused optimisers need float32.
        return {key: each if key == "step" else _uncast(each, saved.get(key)) for key, each in loaded.items()}
    if type(loaded) in (list, tuple) and type(saved) is type(loaded) and len(saved) == len(loaded):
        return type(loaded)(map(_uncast, loaded, saved))
    # torch rebuilds a string like any iterable, from a generator, which gives the generator's repr.
    return saved if isinstance(loaded, str) and isinstance(saved, str) else loaded
