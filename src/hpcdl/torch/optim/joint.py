"""Several optimisers as one, such as Muon for the matrices beside AdamW for the rest."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer

from hpcdl.torch.optimizer_state import parameters_of

MEMBER = "optimizer"
"""The entry of a parameter group that holds the number of its optimiser."""


class JointOptimizer(Optimizer):
    """Takes over the groups and the state of optimisers, and lends each its own for a step.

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
            self.param_groups += [group | {MEMBER: number} for group in member.param_groups]
            self.state.update(member.state)
            member.param_groups, member.state = [], defaultdict(dict)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step each optimiser, in their order."""
        with torch.enable_grad():
            loss = None if closure is None else closure()
        for number, member in enumerate(self.members):
            member.param_groups = [group for group in self.param_groups if group.get(MEMBER, 0) == number]
            member.state = self.state
            try:
                member.step()
            finally:
                member.param_groups, member.state = [], defaultdict(dict)
        return loss

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"members": self.members, "member_of": self.member_of}


def members_of(optimizer: Optimizer) -> list[Optimizer]:
    """Return the optimisers that do an optimiser's steps: a joint one's members, or itself."""
    return optimizer.members if isinstance(optimizer, JointOptimizer) else [optimizer]
