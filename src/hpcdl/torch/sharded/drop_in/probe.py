"""Tests whether the optimiser's next step on this rank's tensors depends on the others, by stepping copies of it.

The copies start from its current state and options, on samples: tensors cropped to a given size. So they find what the
first trial on tiny tensors cannot: a dependence that begins late, occurs in some steps only, or needs large tensors.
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
    copy_optimizer,
    cropped,
    describe_difference,
    describe_randomness,
    isolated,
    master_stand_in,
    shared_state,
)

USUAL_ELEMENTS, MAX_ELEMENTS = 1 << 14, 1 << 22
"""The least and the greatest size limit of a sample. A limit of n or more has the probability USUAL_ELEMENTS / n."""
GRADIENT_FACTOR = 100.0
"""How much larger the other tensors' gradients are in the second copy. That triggers clipping."""


class Sample(NamedTuple):
    """A parameter's values and state, cropped."""

    values: Tensor
    state: Any


class Probe(NamedTuple):
    """The test of one step, for the parameters that this rank owns."""

    optimizer: Optimizer
    owned: Mapping[Tensor, Tensor]
    """For each owned parameter, the tensor that the optimiser updates: itself, or its master weights."""
    remote_parameters: Sequence[Tensor]
    options: Mapping[str, Any]
    seed: int

    def describe_dependence(
        self, max_elements: int, factor: float = GRADIENT_FACTOR, *, crops: bool = True, borrows_state: bool = True
    ) -> str | None:
        """Return a message if the step on owned tensors depends on the others; else None. The step may raise.

        It compares two steps, between which the others' gradients change by `factor`. Tensors above `max_elements` are
        cropped, or without `crops` left out. With `borrows_state` the others get a state like that of an owned tensor.
        """
        owned = [parameter for parameter in self.owned if crops or parameter.numel() <= max_elements]
        candidates = [parameter for parameter in self.remote_parameters if crops or parameter.numel() <= max_elements]
        if not (owned and candidates):
            return None
        largest = max(owned, key=Tensor.numel)
        rest = [parameter for parameter in owned if parameter is not largest]
        subjects = [largest, *Random(self.seed).sample(rest, 1 if len(owned) > 1 else 0)]
        samples = {subject: self._sample(subject, max_elements) for subject in subjects}
        pairs = [(subject, self._partner(subject, candidates)) for subject in subjects]
        pairs.append((largest, max(candidates, key=Tensor.numel)))
        for subject, partner in pairs:
            if partner not in samples:
                donor = samples[subject] if borrows_state else samples[subject]._replace(state=None)
                samples[partner] = self._with_borrowed_state(donor, self._sample(partner, max_elements).values)
        problem = self._compare_runs(subjects, partial(self._step, samples), partial(self._step, samples, factor))
        if problem or len(subjects) == 1:
            return problem
        # Test whether the tensors' number or position matters. Use owned ones: only they have their true state.
        joint_samples = {
            subject: self._sample(subject, USUAL_ELEMENTS if crops else max_elements) for subject in subjects
        }
        single_sample = {subjects[1]: joint_samples[subjects[1]]}
        is_batched = (
            joint_samples[subjects[0]].values.shape == joint_samples[subjects[1]].values.shape
        )  # which may round differently
        if is_batched:
            return None
        return self._compare_runs(
            [*single_sample], partial(self._step, joint_samples), partial(self._step, single_sample)
        )

    def _compare_runs(
        self, subjects: Sequence[Tensor], run: Callable[[], Outcome], other_run: Callable[[], Outcome]
    ) -> str | None:
        """Return a message if `run` draws random numbers, or reproducibly differs from `other_run` in the subjects."""
        first = run()
        if problem := describe_randomness(first, run):
            return problem
        problem = describe_difference(first, other_run(), subjects)
        if problem and describe_difference(first, run(), subjects):  # a kernel of torch may be nondeterministic
            return None
        return problem

    def _partner(self, subject: Tensor, candidates: Sequence[Tensor]) -> Tensor:
        """Return the other tensor that the optimiser is most likely to treat together with this one."""
        groups = ({*group["params"]} for group in self.optimizer.param_groups)
        group = next(members for members in groups if subject in members)
        return min(
            candidates,
            key=lambda other: (other not in group, other.ndim != subject.ndim, abs(other.numel() - subject.numel())),
        )

    def _sample(self, parameter: Tensor, max_elements: int) -> Sample:
        """Return a parameter's values and state, cropped to at most `max_elements`."""
        tensor = self.owned.get(parameter, parameter)
        length = max(parameter.shape, default=1)
        while math.prod(min(size, length) for size in parameter.shape) > max_elements:
            length = length * 3 // 4

        def crop(value: Any) -> Any:
            needs_crop = isinstance(value, Tensor) and not value.is_sparse and parameter.numel() > max_elements
            return cropped(value, length) if needs_crop else value

        return Sample(cropped(tensor, length), mapped(self.optimizer.state.get(tensor), crop))

    def _with_borrowed_state(self, donor: Sample, values: Tensor) -> Sample:
        """Return a sample of `values` with the donor's state resized, if it can be: another rank has the true state."""
        values = values.to(donor.values)
        unfitting = list[Tensor]()

        def resized(value: Any) -> Any:
            if not isinstance(value, Tensor) or value.numel() == 1 or donor.values.shape == values.shape:
                return value
            if value.shape != donor.values.shape or value.is_sparse:
                unfitting.append(value)
                return value
            return value[(slice(1),) * value.ndim].reshape(()).expand(values.shape).clone()

        state = mapped(donor.state, resized)
        return Sample(values, None if unfitting or donor.values.ndim != values.ndim else deepcopy(state))

    def _step(self, samples: Mapping[Tensor, Sample], factor: float = 1.0) -> Outcome:
        """Step a copy of the optimiser on the samples, with random gradients.

        Unless `factor` is 1, the gradients of other ranks' tensors are scaled by `-factor`, and their values by -2.
        """
        state = defaultdict[Any, Any](
            dict, {parameter: sample.state for parameter, sample in samples.items() if sample.state}
        )
        state.update({key: value for key, value in self.optimizer.state.items() if not isinstance(key, Tensor)})
        clone = copy_optimizer(self.optimizer, state)
        generator = torch.Generator()
        values = {parameter: sample.values.clone() for parameter, sample in samples.items()}
        without_master = {
            parameter: data
            for parameter, data in values.items()
            if data.dtype == parameter.dtype and data.device == parameter.device
        }
        with isolated(without_master) as changed_generators:
            tensors = {
                parameter: parameter if parameter in without_master else master_stand_in(parameter, clone, data)
                for parameter, data in values.items()
            }
            for parameter, tensor in tensors.items():
                gradient = torch.randn(tensor.shape, generator=generator.manual_seed(self.seed), device="cpu")
                gradient = gradient.to(tensor)
                if parameter not in self.owned and factor != 1:
                    gradient.mul_(-factor)
                    tensor.data.mul_(-2)
                tensor.grad = gradient.to_sparse(1) if needs_sparse(clone, tensor) else gradient
            with wrapped.restricted_to(clone, tensors):
                wrapped.step(clone, **self.options)
            values = {parameter: tensor.data for parameter, tensor in tensors.items()}
            random_states = changed_generators()
        states = {parameter: clone.state.get(tensor) for parameter, tensor in tensors.items()}
        return Outcome(values, states, shared_state(clone), random_states)


def max_elements_for(step: int) -> int:
    """Return the size limit of this step's samples: pseudo-random, and the same on all ranks."""
    return min(MAX_ELEMENTS, int(USUAL_ELEMENTS / (1 - Random(step).random())))
