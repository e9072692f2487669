"""Which tensors are exchanged together, and after which steps."""

from __future__ import annotations

from collections.abc import Mapping

from torch import Tensor, nn


class Fragments:
    """A partition of a model's tensors into `count` fragments, each of which is due once in `every` steps."""

    def __init__(self, count: int, every: int) -> None:
        self.count, self.every = count, every
        self.numbers: dict[str, int] = {}
        """The fragment of each tensor, by its name."""

    def assign(self, tensors: Mapping[str, Tensor]) -> None:
        """Assign the tensors that have no fragment yet to consecutive runs of about equal size, in the model's order.

        A short vector stays with the tensor before it, such as a bias with its weight. Buffers join the last run, and
        their size is ignored, as the large ones are constant.
        """
        unassigned = {name: tensor for name, tensor in tensors.items() if name not in self.numbers}
        parameters = {name: tensor for name, tensor in unassigned.items() if isinstance(tensor, nn.Parameter)}
        total = sum(parameter.numel() for parameter in parameters.values())
        assigned = fragment = 0
        for name, tensor in unassigned.items():
            if name in parameters and tensor.numel():
                if tensor.ndim > 1 or 8 * self.count * tensor.numel() > total:
                    fragment = (2 * assigned + tensor.numel()) * self.count // (2 * total)
                assigned += tensor.numel()
            self.numbers[name] = fragment

    def fragment_after(self, step: int) -> int | None:
        """Return the fragment to send after a step, counted from 1. They are spread evenly over the interval."""
        step_in_interval = (step - 1) % self.every + 1
        fragment = -(-step_in_interval * self.count // self.every)
        return fragment - 1 if fragment * self.every // self.count == step_in_interval else None
