"""Does the optimiser's next step on some tensors depend on the others? Copies of it take that step to find out.

They start from its present state and options, on tensors of up to a given size. So they see what the trial of a new
optimiser on tiny tensors cannot: a dependence that begins late, comes in some steps only, or concerns large tensors.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from copy import deepcopy
from functools import partial
from random import Random
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.optim import Optimizer

from hpcdl.torch.checkpoint.lazy import mapped
from hpcdl.torch.ddp.sparse import needs_sparse
from hpcdl.torch.sharded import wrapped
from hpcdl.torch.sharded.drop_in.copies import (
    Outcome,
    copied,
    cropped,
    difference,
    isolated,
    randomness,
    shared_data,
    stand_in,
)

USUAL, LARGEST = 1 << 14, 1 << 22
"""The elements of a tensor in every step's probe, and in any. In between, n elements have the chance USUAL / n."""
LOUD = 100.0
"""How much larger the other tensors' gradients are in the second copy. That sets off clipping."""


class Sample(NamedTuple):
    """A parameter's values and state, cropped."""

    values: Tensor
    state: Any


class Probe(NamedTuple):
    """One step of an optimiser, for some of its parameters."""

    optimizer: Optimizer
    own: Mapping[Tensor, Tensor]
    """By parameter, what the optimiser takes for it: itself, or its master weights."""
    others: Sequence[Tensor]
    options: Mapping[str, Any]
    seed: int

    def dependence(self, most: int, factor: float = LOUD, *, crops: bool = True, lends: bool = True) -> str | None:
        """Say how the step depends on the others, on tensors of at most `most` elements. Raise what the step raises.

        The others' gradients change by `factor`. Without `crops` larger tensors are left out. With `lends` they get
        a state like that of the own tensors.
        """
        own = [parameter for parameter in self.own if crops or parameter.numel() <= most]
        others = [parameter for parameter in self.others if crops or parameter.numel() <= most]
        if not (own and others):
            return None
        largest = max(own, key=Tensor.numel)
        rest = [parameter for parameter in own if parameter is not largest]
        subjects = [largest, *Random(self.seed).sample(rest, 1 if len(own) > 1 else 0)]
        samples = {each: self._sample(each, most) for each in subjects}
        pairs = [(subject, self._partner(subject, others)) for subject in subjects]
        pairs.append((largest, max(others, key=Tensor.numel)))
        for subject, partner in pairs:
            if partner not in samples:
                donor = samples[subject] if lends else samples[subject]._replace(state=None)
                samples[partner] = self._like(donor, self._sample(partner, most).values)
        problem = self._compared(subjects, partial(self._step, samples), partial(self._step, samples, factor))
        if problem or len(subjects) == 1:
            return problem
        # For their number or position. Only own tensors have their true state, which a step may take from any one.
        both = {each: self._sample(each, USUAL if crops else most) for each in subjects}
        alone = {subjects[1]: both[subjects[1]]}
        is_batched = both[subjects[0]].values.shape == both[subjects[1]].values.shape  # which may round differently
        if is_batched:
            return None
        return self._compared([*alone], partial(self._step, both), partial(self._step, alone))

    def _compared(
        self, subjects: Sequence[Tensor], one: Callable[[], Outcome], other: Callable[[], Outcome]
    ) -> str | None:
        first = one()
        if problem := randomness(first, one):
            return problem
        problem = difference(first, other(), subjects)
        if problem and difference(first, one(), subjects):  # a kernel of torch may be nondeterministic
            return None
        return problem

    def _partner(self, subject: Tensor, others: Sequence[Tensor]) -> Tensor:
        """Return the other tensor that the optimiser is most likely to treat together with this one."""
        groups = ({*group["params"]} for group in self.optimizer.param_groups)
        group = next(members for members in groups if subject in members)
        return min(
            others,
            key=lambda each: (each not in group, each.ndim != subject.ndim, abs(each.numel() - subject.numel())),
        )

    def _sample(self, parameter: Tensor, most: int) -> Sample:
        tensor = self.own.get(parameter, parameter)
        length = max(parameter.shape, default=1)
        while math.prod(min(each, length) for each in parameter.shape) > most:
            length = length * 3 // 4

        def crop(value: Any) -> Any:
            is_cut = isinstance(value, Tensor) and not value.is_sparse and parameter.numel() > most
            return cropped(value, length) if is_cut else value

        return Sample(cropped(tensor, length), mapped(self.optimizer.state.get(tensor), crop))

    def _like(self, donor: Sample, values: Tensor) -> Sample:
        """Return a sample with a state like the donor's, if one can be made: another rank has the true one."""
        values = values.to(donor.values)
        foreign = list[Tensor]()

        def resized(value: Any) -> Any:
            if not isinstance(value, Tensor) or value.numel() == 1 or donor.values.shape == values.shape:
                return value
            if value.shape != donor.values.shape or value.is_sparse:
                foreign.append(value)
                return value
            return value[(slice(1),) * value.ndim].reshape(()).expand(values.shape).clone()

        state = mapped(donor.state, resized)
        return Sample(values, None if foreign or donor.values.ndim != values.ndim else deepcopy(state))

    def _step(self, samples: Mapping[Tensor, Sample], factor: float = 1.0) -> Outcome:
        state = defaultdict[Any, Any](dict, {each: one.state for each, one in samples.items() if one.state})
        state.update({key: each for key, each in self.optimizer.state.items() if not isinstance(key, Tensor)})
        trial = copied(self.optimizer, state)
        generator = torch.Generator()
        values = {each: one.values.clone() for each, one in samples.items()}
        plain = {each: data for each, data in values.items() if data.dtype == each.dtype and data.device == each.device}
        with isolated(plain) as drawn:
            tensors = {each: each if each in plain else stand_in(each, trial, data) for each, data in values.items()}
            for each, tensor in tensors.items():
                gradient = torch.randn(tensor.shape, generator=generator.manual_seed(self.seed), device="cpu")
                gradient = gradient.to(tensor)
                if each not in self.own and factor != 1:
                    gradient.mul_(-factor)
                    tensor.data.mul_(-2)
                tensor.grad = gradient.to_sparse(1) if needs_sparse(trial, tensor) else gradient
            with wrapped.only(trial, tensors):
                wrapped.step(trial, **self.options)
            values = {each: tensor.data for each, tensor in tensors.items()}
            draws = drawn()
        states = {each: trial.state.get(tensor) for each, tensor in tensors.items()}
        return Outcome(values, states, shared_data(trial), draws)


def size_for(step: int) -> int:
    """Return the elements that a tensor may have in this step's probe: the same on all ranks, and with no period."""
    return min(LARGEST, int(USUAL / (1 - Random(step).random())))
