"""Optimisers as people write them, for comparing a ShardedOptimizer with the plain one."""

from collections import defaultdict

import torch
from torch import optim


def with_gradients(optimizer):
    return [(group, each) for group in optimizer.param_groups for each in group["params"] if each.grad is not None]


class Plain(optim.Optimizer):
    def __init__(self, parameters, lr=0.05):
        super().__init__(parameters, {"lr": lr})


class ByName(Plain):
    """Each tensor's rate goes by its entry in "param_names"."""

    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for name, each in zip(group["param_names"], group["params"], strict=True):
                if each.grad is not None:
                    self.state[each]["sum"] = self.state[each].get("sum", 0) / 2 + each.grad
                    each.sub_(self.state[each]["sum"], alpha=0 if "bias" in name else group["lr"] / len(name))


class Averaged(Plain):
    """It keeps a running mean of the weights, has methods of its own, and an argument of `step`."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self.calls, self.decay = 0, 0.5

    @torch.no_grad()
    def step(self, closure=None, *, boost=1):
        loss = closure and torch.enable_grad()(closure)()
        self.calls += 1
        self.state["steps"] = self.state.get("steps", 0) + 1
        for group, each in with_gradients(self):
            state = self.state[each]
            if not state:
                state.update(mean=each.clone(), count=0, norms=[])
            state["count"] += 1
            state["norms"] = [*state["norms"][-1:], each.grad.norm()]
            each.sub_(each.grad / (1 + sum(state["norms"])), alpha=boost * group["lr"] / state["count"] ** 0.5)
            state["mean"].lerp_(each, self.decay)
        return loss

    @torch.no_grad()
    def swap(self):
        for each, state in self.state.items():
            if torch.is_tensor(each) and state:
                each.data, state["mean"] = state["mean"].clone(), each.detach().clone()

    def restart(self):
        self.state = defaultdict(dict)


class GloballyClipped(optim.SGD):
    """As a LAMB with `max_grad_norm`."""

    def step(self):
        norm = sum(float(each.grad.square().sum()) for _, each in with_gradients(self)) ** 0.5
        with torch.no_grad():
            for group, each in with_gradients(self):
                self.state[each]["last"] = each.grad / max(1, 5 * norm)
                each.sub_(self.state[each]["last"], alpha=group["lr"])


class ByPosition(Plain):
    @torch.no_grad()
    def step(self):
        for group in self.param_groups:
            for depth, each in enumerate(group["params"]):
                if each.grad is not None:
                    each.sub_(each.grad, alpha=group["lr"] * 0.8**depth)


class OwnBuffers(Plain):
    """Its momentum is not in `state`."""

    def __init__(self, parameters):
        super().__init__(parameters)
        self.momenta = {each: torch.zeros_like(each) for each in self.param_groups[0]["params"]}

    @torch.no_grad()
    def step(self):
        for group, each in with_gradients(self):
            each.sub_(self.momenta[each].mul_(0.5).add_(each.grad), alpha=group["lr"])


class Lookahead(optim.Optimizer):
    def __init__(self, parameters):
        self.base = optim.Adam(parameters, lr=0.01)
        super().__init__(self.base.param_groups, self.base.defaults)

    def step(self):
        self.base.step()
        for _, each in with_gradients(self):
            slow = self.state[each].setdefault("slow", each.detach().clone())
            each.data.copy_(slow.lerp_(each.detach(), 0.5))


class Sharpness(Plain):
    """SAM with Polyak's rate: it calls the closure twice, and uses the loss."""

    @torch.no_grad()
    def step(self, closure):
        loss = torch.enable_grad()(closure)()
        moves = [(each, 0.1 * each.grad) for _, each in with_gradients(self)]
        for each, move in moves:
            each.add_(move)
        second = torch.enable_grad()(closure)()
        for each, move in moves:
            each.sub_(move).sub_(each.grad, alpha=0.02 * float(second))
        return loss
