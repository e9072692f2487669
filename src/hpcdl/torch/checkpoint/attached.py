"""Per-rank state that belongs to a model's training and is saved without being passed: the residuals of compression.

It is stored as a further optimizer of each rank, under the name of the first parameter that it belongs to.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from torch import Tensor, nn

from hpcdl.torch.checkpoint.kinds import core
from hpcdl.torch.checkpoint.lazy import leaves
from hpcdl.torch.checkpoint.states import Stateful, plain

PREFIX = "optimizer['compression of "

_attached: WeakKeyDictionary[Stateful, set[Tensor]] = WeakKeyDictionary()
"""Each object's parameters, the newest object last."""
_unclaimed: WeakKeyDictionary[nn.Module, dict[str, Any]] = WeakKeyDictionary()
"""For each model, the states that were loaded before their objects existed."""
_per_rank: WeakSet[nn.Module] = WeakSet()


def declare_per_rank(model: nn.Module) -> None:
    """Have this model, and any part of it, saved as with `models_differ=True`."""
    _per_rank.update(model.modules())


def is_per_rank(model: object) -> bool:
    """Return whether the model has a part that is declared to differ between the ranks."""
    return isinstance(model, nn.Module) and any(layer in _per_rank for layer in model.modules())


def attach(part: Stateful, parameters: Iterable[Tensor]) -> None:
    """Save and load `part` with any model that has these parameters. If one was loaded already, load `part` now."""
    _attached[part] = {*parameters}
    for model, states in [*_unclaimed.items()]:
        load_attached(model, states)


def attached_states(model: nn.Module, user_state: Any) -> dict[str, Any]:
    """Return the states to save, by name. Leave out those whose tensors the program saves itself in `user_state`."""
    states = {name: plain(part.state_dict(), name) for name, part in _parts_of(model).items()}
    saved = {*leaves(user_state, Tensor)} if states else set()
    return {name: state for name, state in states.items() if not saved.issuperset(leaves(state, Tensor))}


def load_attached(model: nn.Module, saved: Mapping[str, Any]) -> None:
    """Load the attached states among the saved ones. Raise ValueError if one does not fit its object."""
    states = {name: state for name, state in saved.items() if name.startswith(PREFIX)}
    _unclaimed.pop(model, None)
    for name, part in _parts_of(model).items():
        if name in states:
            try:
                part.load_state_dict(states.pop(name))
            except ValueError as error:
                raise ValueError(f"{error}. load_checkpoint(..., per_rank=False) leaves this state out") from error
    if states:
        _unclaimed[model] = states


def _parts_of(model: nn.Module) -> dict[str, Stateful]:
    """Return the objects that are attached to the model's parameters, by the names under which they are stored."""
    parts = {}
    for part, parameters in [*_attached.items()]:
        first = next((name for name, parameter in model.named_parameters() if parameter in parameters), None)
        if first is not None:
            parts[f"{PREFIX}{core(first)}']"] = part
    return parts
