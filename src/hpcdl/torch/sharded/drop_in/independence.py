"""Finds out whether an optimiser updates each tensor independently, by stepping copies of it on small tensors.

One copy gets all parameters, and two others get half of them each, as two ranks would. A global norm, a learning rate
by position or a buffer outside of `state` makes their results differ. `probe.py` tests again before each step.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor, optim
from torch.optim import Optimizer
from torch.overrides import TorchFunctionMode

from hpcdl.arrays.torch import is_dtensor
from hpcdl.comm.errors import any_problem
from hpcdl.errors import in_step
from hpcdl.logs import warn
from hpcdl.torch.ddp.sparse import needs_sparse
from hpcdl.torch.objects import tensor_problem
from hpcdl.torch.optim.joint import members_of
from hpcdl.torch.optim.lars import LARS
from hpcdl.torch.optimizer_state import parameters_of
from hpcdl.torch.private import as_plain_tensors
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
from hpcdl.torch.sharded.drop_in.probe import GRADIENT_FACTOR, MAX_ELEMENTS, USUAL_ELEMENTS, Probe, max_elements_for
from hpcdl.torch.sharded.update import HALF_DTYPES

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.torch.sharded.block import Entry
    from hpcdl.torch.sharded.update import Shards

KNOWN_INDEPENDENT = (*wrapped.ELEMENTWISE, LARS, optim.Adafactor, optim.SparseAdam, optim.Muon)
MAX_LENGTH = 8
"""The maximum length of each dimension of a trial tensor."""
GRADIENT_SCALES = (1.0, 30.0, 0.01, 1.0, 100.0, 1.0)
"""The scale of the gradients in each trial step. The large ones trigger clipping."""
REMEDY = (
    "Give ShardedOptimizer independent=False to run it whole, or True if it treats each tensor on its own "
    "(hpcdl train: --independent off or on)"
)


class IndependenceTest:
    """Tests an optimiser of an unknown class: when it is wrapped, once it has several tensors, and before each step."""

    def __init__(self, optimizer: Optimizer, wire: MPI.Intracomm, *, master_weights: bool) -> None:
        self._optimizer = optimizer
        self._wire = wire
        self._master_weights = master_weights
        self._is_known = self._is_decided = all(
            wrapped.class_of(member) in KNOWN_INDEPENDENT for member in members_of(optimizer)
        )
        self._has_warned = False

    def is_independent(self) -> bool:
        """Return whether the optimiser can be sharded (a collective call). If not, rank 0 warns."""
        if (problem := self._find_dependence(keeps_state=True)) and not self._wire.rank:
            warn(
                f"{type(self._optimizer).__name__} is not sharded, and every rank keeps all its state, since "
                f"{problem}. {REMEDY}"
            )
        return not problem

    def before_step(self, shards: Shards, used_entries: Sequence[Entry], options: Mapping[str, Any], step: int) -> None:
        """Raise RuntimeError on all ranks if this step needs other ranks' tensors (a collective call)."""
        if self._is_known or self._wire.size == 1:
            return
        owned = {entry.parameter: piece.tensor for entry in used_entries for piece in shards.pieces[entry]}
        remote = [entry.parameter for entry in used_entries if entry.parameter not in owned]
        probe = Probe(self._optimizer, owned, remote, options, step)
        name = type(self._optimizer).__name__
        problem = None
        try:
            problem = _run_probe(probe, max_elements_for(step))
        except Exception as error:
            if not self._has_warned:
                self._has_warned = True
                warn(
                    f"whether step {step} of {name} treats each tensor on its own could not be checked: a copy raised "
                    f"{type(error).__name__}: {error}. {REMEDY}"
                )
        if problem := any_problem(self._wire, problem):
            raise in_step(RuntimeError(f"{name} cannot be sharded: in step {step} {problem}. {REMEDY}"))

    def check_new_parameters(self) -> None:
        """Raise RuntimeError on all ranks if new parameters reveal a dependence between tensors (a collective call)."""
        if problem := self._find_dependence(keeps_state=False):
            name = type(self._optimizer).__name__
            raise in_step(RuntimeError(f"{name} cannot be sharded with its new parameters, since {problem}. {REMEDY}"))

    def _find_dependence(self, *, keeps_state: bool) -> str | None:
        """Run the trial unless it is decided already, and return any rank's message, or None (a collective call).

        Without `keeps_state` the trial starts from an empty state.
        """
        if self._is_decided:
            return None
        optimizer = self._optimizer
        problem = None
        parameters = [*dict.fromkeys(parameters_of(optimizer))]
        state = optimizer.state
        try:
            optimizer.state = state if keeps_state else defaultdict(dict)
            # Unsupported parameters are refused later.
            if not any(is_dtensor(parameter) or tensor_problem(parameter) for parameter in parameters):
                problem = _describe_dependence(optimizer, parameters, master_weights=self._master_weights)
        except Exception as error:
            problem = f"a trial step on small tensors raised {type(error).__name__}: {error}"
        finally:
            optimizer.state = state
        problem = any_problem(self._wire, problem)
        has_several = any(self._wire.allgather(sum(parameter.requires_grad for parameter in parameters) > 1))
        self._is_decided = has_several and not problem
        return problem


def _describe_dependence(optimizer: Optimizer, parameters: Sequence[Tensor], *, master_weights: bool) -> str | None:
    """Return a message if the result depends on which tensors the optimiser gets; else None."""
    trained = [parameter for parameter in parameters if parameter.requires_grad and parameter.numel()]
    if not trained:
        return None
    run_with_all = partial(_run_trial, optimizer, parameters, parameters, master_weights=False, loss=1.0)
    outcome_of_all = run_with_all()
    if problem := describe_randomness(outcome_of_all, run_with_all):
        return problem
    if outcome_of_all.shared["closure"] not in (0, len(GRADIENT_SCALES)):
        return "its step calls the closure more than once"
    halves = (trained[::2], trained[1::2]) if len(trained) > 1 else (trained,)
    for number, half in enumerate(halves):
        outcome_of_half = _run_trial(optimizer, parameters, half, master_weights=master_weights, loss=2.0 + number)
        frozen = {*parameters} - {*trained}
        if problem := describe_difference(outcome_of_all, outcome_of_half, [*half, *frozen]):
            return problem
    by_size = sorted(trained, key=Tensor.numel, reverse=True)
    probe = Probe(optimizer, {parameter: parameter for parameter in by_size[::2]}, by_size[1::2], {}, 0)
    # Some optimisers skip the whole step after an infinite gradient, and others raise an error.
    for max_elements, factor in (MAX_ELEMENTS, GRADIENT_FACTOR), (USUAL_ELEMENTS, math.inf):
        with suppress(Exception), torch.no_grad(), as_plain_tensors():
            if problem := probe.describe_dependence(max_elements, factor):
                return problem
    return None


def _run_probe(probe: Probe, max_elements: int) -> str | None:
    """Return the probe's message. If it raises, retry without borrowed state, and then without cropping too."""
    for borrows_state in (True, False):
        with suppress(Exception):  # a cropped or borrowed state need not fit its tensor
            return probe.describe_dependence(max_elements, borrows_state=borrows_state)
    return probe.describe_dependence(max_elements, crops=False, borrows_state=False)


def _run_trial(
    optimizer: Optimizer, parameters: Sequence[Tensor], owned: Sequence[Tensor], *, master_weights: bool, loss: float
) -> Outcome:
    """Step a copy of the optimiser on the `owned` parameters, cropped and with random values and gradients.

    With `master_weights`, 16-bit parameters are replaced by other tensor objects.
    """
    generator = torch.Generator()
    closure_calls = list[None]()
    with _Cropping(parameters):
        clone = copy_optimizer(optimizer, optimizer.state)

    def noise(like: Tensor) -> Tensor:
        return torch.randn(like.shape, generator=generator, device=generator.device).to(like)

    def closure() -> Tensor:
        closure_calls.append(None)
        return torch.tensor(loss)

    with isolated({parameter: cropped(parameter, MAX_LENGTH) for parameter in parameters}) as get_random_states:
        for parameter in parameters:
            parameter.data = noise(parameter) / 8 if parameter.requires_grad else parameter.data
        stepped_tensors = {
            parameter: master_stand_in(parameter, clone, parameter)
            if master_weights and parameter.dtype in HALF_DTYPES
            else parameter
            for parameter in owned
        }
        with wrapped.restricted_to(clone, stepped_tensors):
            for scale in GRADIENT_SCALES:
                for parameter in (parameter for parameter in parameters if parameter.requires_grad):
                    gradient = noise(parameter) * scale
                    if parameter in stepped_tensors:
                        stepped_tensors[parameter].grad = (
                            gradient.to_sparse(1) if needs_sparse(clone, parameter) else gradient
                        )
                arguments = [closure] if wrapped.takes_closure(clone) else []
                wrapped.step(clone, *arguments)
        values = {parameter: stepped_tensors.get(parameter, parameter).data for parameter in parameters}
        random_states = get_random_states()
    states = {parameter: clone.state.get(tensor) for parameter, tensor in stepped_tensors.items()}
    return Outcome(values, states, shared_state(clone) | {"closure": len(closure_calls)}, random_states)


class _Cropping(TorchFunctionMode):
    """A mode that crops the deep copy of a tensor if each of its long dimensions is also one of a parameter."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._lengths = {length for parameter in parameters for length in parameter.shape}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.__deepcopy__ and all(
            length <= MAX_LENGTH or length in self._lengths for length in args[0].shape
        ):
            return cropped(args[0], MAX_LENGTH)
        return func(*args, **(kwargs or {}))
