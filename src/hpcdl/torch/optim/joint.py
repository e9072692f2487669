"""Several optimisers as one, such as Muon for the matrices beside AdamW for the rest."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from copy import deepcopy
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer

from hpcdl.torch.optimizer_state import load_state, numbers_in, parameters_of

MEMBER = "optimizer"
"""The entry of a parameter group that holds the number of its optimiser."""
EXTRAS = "members"
"""The entry of a state dict with what members save beyond torch's layout, by their numbers."""
STATE_HOOKS = [f"_optimizer_{call}state_dict_{when}_hooks" for call in ("", "load_") for when in ("pre", "post")]


class JointOptimizer(Optimizer):
    """Takes over the groups and the state of optimisers, and lends each its own for a call.

    So a scheduler, a scaler, sharding and checkpoints see one ordinary optimiser. Raises ValueError if two of them
    have the same parameter, or one needs a closure.
    """

    def __init__(self, members: Sequence[Optimizer]) -> None:
        self.members = [*members]
        self.member_of: dict[Tensor, Optimizer] = {}
        for member in members:
            if isinstance(member, LBFGS):
                raise ValueError("LBFGS evaluates the loss itself, so it cannot step beside other optimisers")
            for each in parameters_of(member):
                if (other := self.member_of.setdefault(each, member)) is not member:
                    raise ValueError(
                        f"{type(other).__name__} and {type(member).__name__} both have a parameter of shape "
                        f"{tuple(each.shape)}: give each parameter to one optimiser"
                    )
        super().__init__([{"params": []}], {})
        first = members[0].defaults
        self.defaults = {name: first[name] for name in first if all(name in each.defaults for each in members)}
        self.param_groups = []
        for number, member in enumerate(members):
            self._take_back(number, member, self.state)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step each optimiser, in their order."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for number in range(len(self.members)):
            with self._lent(number) as member:
                member.step()
        return loss

    def zero_grad(self, set_to_none: bool = True) -> None:
        """Have each optimiser reset its gradients."""
        for number in range(len(self.members)):
            with self._lent(number) as member:
                member.zero_grad(*([] if set_to_none else [False]))

    def state_dict(self) -> dict[str, Any]:
        """Return the state in torch's layout, with `EXTRAS` if a member has its own way to save."""
        whole = super().state_dict()
        for number in range(len(self.members)):
            if not _saves_itself(self.members[number]):
                continue
            with self._lent(number) as member:
                saved = member.state_dict()
            groups = _groups_of(number, whole["param_groups"])
            extras = {"whole": saved}
            if _has_layout(saved, groups):  # by parameter, so that it can be sharded
                ours = dict(zip(numbers_in(saved["param_groups"]), numbers_in(groups), strict=True))
                for key in ours.values():
                    whole["state"].pop(key, None)
                whole["state"] |= {ours[key]: each for key, each in saved["state"].items() if key in ours}
                for group, its in zip(groups, saved["param_groups"], strict=True):
                    group.update(its | {"params": group["params"]})
                rest = {key: each for key, each in saved["state"].items() if key not in ours}
                extras = {"rest": {key: each for key, each in saved.items() if key != "param_groups"} | {"state": rest}}
            whole.setdefault(EXTRAS, {})[number] = extras
        return whole

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state, through the method of each member that has its own."""
        groups = self.param_groups
        super().load_state_dict(state_dict)
        for group, loaded in zip(groups, self.param_groups, strict=True):  # a wrapped optimiser holds these objects
            group.clear()
            group.update(loaded)
        self.param_groups = groups
        state: dict[Any, Any] = self.state
        for key in [key for key in state if not isinstance(key, Tensor | tuple)]:  # release 0.3.0 shared these
            value = state.pop(key)
            state.update({(number, key): deepcopy(value) for number in range(len(self.members))})
        for number, extras in state_dict.get(EXTRAS, {}).items():
            if "rest" in extras:
                its = _groups_of(number, state_dict["param_groups"])
                local = {key: at for at, key in enumerate(numbers_in(its))}
                states = {local[key]: each for key, each in state_dict["state"].items() if key in local}
                saved = extras["rest"] | {"state": extras["rest"]["state"] | states}
                saved["param_groups"] = [each | {"params": [local[key] for key in each["params"]]} for each in its]
            with self._lent(number) as member:
                if "rest" in extras:
                    load_state(member, saved, own_kernels=False)
                else:
                    member.load_state_dict(extras["whole"])

    def __getattr__(self, name: str) -> Any:
        """Offer `train` and `eval` if a member does, as schedule-free optimisers do."""
        if name in ("train", "eval") and any(hasattr(each, name) for each in self.members):
            return partial(self._set_mode, name)
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    def _set_mode(self, name: str) -> None:
        for number in range(len(self.members)):
            with self._lent(number) as member:
                getattr(member, name, lambda: None)()

    @contextmanager
    def _lent(self, number: int) -> Iterator[Optimizer]:
        """Inside, a member has its groups and state, in the list and the dict that it may share with another."""
        member = self.members[number]
        state: dict[Any, Any] = self.state if isinstance(self.state, dict) else {}  # else it is sharded
        member.param_groups[:] = _groups_of(number, self.param_groups)
        own = getattr(member, "state", {})
        own.update({each: state.pop(each) for each in parameters_of(member) if each in state})
        own.update({key[1]: state.pop(key) for key in [*state] if isinstance(key, tuple) and key[0] == number})
        try:
            yield member
        finally:
            self._take_back(number, member, state)

    def _take_back(self, number: int, member: Optimizer, state: dict[Any, Any]) -> None:
        """Move a member's groups and state here. It may have replaced them, or added groups."""
        groups = iter(member.param_groups)
        for group in member.param_groups:
            group[MEMBER] = number
        kept = [next(groups, None) if each.get(MEMBER, 0) == number else each for each in self.param_groups]
        self.param_groups[:] = [*filter(None, kept), *groups]
        member.param_groups.clear()
        own = getattr(member, "state", {})
        state.update({key if isinstance(key, Tensor) else (number, key): each for key, each in own.items()})
        own.clear()

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"members": self.members, "member_of": self.member_of}


def _saves_itself(member: Optimizer) -> bool:
    methods = ("state_dict", "load_state_dict")
    overrides = any(getattr(type(member), each) is not getattr(Optimizer, each) for each in methods)
    return overrides or any(vars(member).get(each) for each in (*methods, *STATE_HOOKS))


def _groups_of(number: int, groups: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [group for group in groups if group.get(MEMBER, 0) == number]


def _has_layout(saved: Any, groups: list[dict[str, Any]]) -> bool:
    """Return whether a member's state dict has torch's layout for these groups."""
    if not (isinstance(saved, dict) and isinstance(saved.get("state"), dict) and "param_groups" in saved):
        return False
    return [len(each["params"]) for each in saved["param_groups"]] == [len(each["params"]) for each in groups]


def members_of(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimisers that do an optimiser's steps: a joint one's members, or itself."""
    return optimizer.members if isinstance(optimizer, JointOptimizer) else [optimizer]
