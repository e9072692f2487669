"""Finds out whether an optimiser treats each tensor on its own, by stepping copies of it on small tensors.

One copy gets all parameters, and two others get half of them each, as two ranks would. A global norm, a rate by
position or a buffer outside of `state` makes their results differ. `probe.py` asks again before each step.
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
    copied,
    cropped,
    difference,
    isolated,
    randomness,
    shared_data,
    stand_in,
)
from hpcdl.torch.sharded.drop_in.probe import LARGEST, LOUD, USUAL, Probe, size_for
from hpcdl.torch.sharded.update import HALVES

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.torch.sharded.block import Entry
    from hpcdl.torch.sharded.update import Shards

KNOWN = (*wrapped.ELEMENTWISE, LARS, optim.Adafactor, optim.SparseAdam, optim.Muon)
LENGTH = 8
"""Of each dimension of a trial tensor, at most."""
SCALES = (1.0, 30.0, 0.01, 1.0, 100.0, 1.0)
"""Of the gradients in each trial step. The large ones set off clipping."""
REMEDY = (
    "Give ShardedOptimizer independent=False to run it whole, or True if it treats each tensor on its own "
    "(hpcdl train: --independent off or on)"
)


class Trial:
    """Tries an optimiser of an unknown class: when it is wrapped, once it has several tensors, and before each step."""

    def __init__(self, optimizer: Optimizer, wire: MPI.Intracomm, *, master_weights: bool) -> None:
        self._optimizer = optimizer
        self._wire = wire
        self._master_weights = master_weights
        self._is_known = self._is_decided = all(wrapped.class_of(each) in KNOWN for each in members_of(optimizer))
        self._has_warned = False

    def is_independent(self) -> bool:
        """Return whether the ranks can each step some of its tensors (a collective call). If not, rank 0 warns."""
        if (problem := self._problem(keeps_state=True)) and not self._wire.rank:
            warn(
                f"{type(self._optimizer).__name__} is not sharded, and every rank keeps all its state, since "
                f"{problem}. {REMEDY}"
            )
        return not problem

    def before_step(self, shards: Shards, used: Sequence[Entry], options: Mapping[str, Any], step: int) -> None:
        """Raise RuntimeError on all ranks if this step needs other ranks' tensors (a collective call)."""
        if self._is_known or self._wire.size == 1:
            return
        own = {entry.parameter: piece.tensor for entry in used for piece in shards.pieces[entry]}
        others = [entry.parameter for entry in used if entry.parameter not in own]
        probe = Probe(self._optimizer, own, others, options, step)
        name = type(self._optimizer).__name__
        problem = None
        try:
            problem = _probed(probe, size_for(step))
        except Exception as error:
            if not self._has_warned:
                self._has_warned = True
                warn(
                    f"whether step {step} of {name} treats each tensor on its own could not be checked: a copy raised "
                    f"{type(error).__name__}: {error}. {REMEDY}"
                )
        if problem := any_problem(self._wire, problem):
            raise in_step(RuntimeError(f"{name} cannot be sharded: in step {step} {problem}. {REMEDY}"))

    def repeat(self) -> None:
        """Raise RuntimeError on all ranks if new tensors show that it needs all at once (a collective call)."""
        if problem := self._problem(keeps_state=False):
            name = type(self._optimizer).__name__
            raise in_step(RuntimeError(f"{name} cannot be sharded with its new parameters, since {problem}. {REMEDY}"))

    def _problem(self, *, keeps_state: bool) -> str | None:
        if self._is_decided:
            return None
        optimizer = self._optimizer
        problem = None
        parameters = [*dict.fromkeys(parameters_of(optimizer))]
        state = optimizer.state
        try:
            optimizer.state = state if keeps_state else defaultdict(dict)
            if not any(is_dtensor(each) or tensor_problem(each) for each in parameters):  # those are refused later
                problem = _dependence(optimizer, parameters, master_weights=self._master_weights)
        except Exception as error:
            problem = f"a trial step on small tensors raised {type(error).__name__}: {error}"
        finally:
            optimizer.state = state
        problem = any_problem(self._wire, problem)
        has_several = any(self._wire.allgather(sum(each.requires_grad for each in parameters) > 1))
        self._is_decided = has_several and not problem
        return problem


def _dependence(optimizer: Optimizer, parameters: Sequence[Tensor], *, master_weights: bool) -> str | None:
    """Return how the result depends on which tensors the optimiser gets, if it does."""
    trained = [each for each in parameters if each.requires_grad and each.numel()]
    if not trained:
        return None
    with_all = partial(_trial, optimizer, parameters, parameters, masters=False, loss=1.0)
    whole = with_all()
    if problem := randomness(whole, with_all):
        return problem
    if whole.shared["closure"] not in (0, len(SCALES)):
        return "its step calls the closure more than once"
    halves = (trained[::2], trained[1::2]) if len(trained) > 1 else (trained,)
    for number, half in enumerate(halves):
        part = _trial(optimizer, parameters, half, masters=master_weights, loss=2.0 + number)
        frozen = {*parameters} - {*trained}
        if problem := difference(whole, part, [*half, *frozen]):
            return problem
    by_size = sorted(trained, key=Tensor.numel, reverse=True)
    probe = Probe(optimizer, {each: each for each in by_size[::2]}, by_size[1::2], {}, 0)
    for most, factor in (LARGEST, LOUD), (USUAL, math.inf):  # some skip the whole step after an overflow
        with suppress(Exception), torch.no_grad(), as_plain_tensors():  # others refuse that gradient
            if problem := probe.dependence(most, factor):
                return problem
    return None


def _probed(probe: Probe, most: int) -> str | None:
    for lends in (True, False):
        with suppress(Exception):  # a state that is cropped or lent need not fit its tensor
            return probe.dependence(most, lends=lends)
    return probe.dependence(most, crops=False, lends=False)


def _trial(
    optimizer: Optimizer, parameters: Sequence[Tensor], own: Sequence[Tensor], *, masters: bool, loss: float
) -> Outcome:
    """Step a copy of the optimiser on its `own` parameters. With `masters` 16-bit ones are other objects to it."""
    generator = torch.Generator()
    calls = list[None]()
    with _Cropping(parameters):
        trial = copied(optimizer, optimizer.state)

    def noise(like: Tensor) -> Tensor:
        return torch.randn(like.shape, generator=generator, device=generator.device).to(like)

    def closure() -> Tensor:
        calls.append(None)
        return torch.tensor(loss)

    with isolated({each: cropped(each, LENGTH) for each in parameters}) as drawn:
        for each in parameters:
            each.data = noise(each) / 8 if each.requires_grad else each.data
        tensors = {each: stand_in(each, trial, each) if masters and each.dtype in HALVES else each for each in own}
        with wrapped.only(trial, tensors):
            for scale in SCALES:
                for each in (each for each in parameters if each.requires_grad):
                    gradient = noise(each) * scale
                    if each in tensors:
                        tensors[each].grad = gradient.to_sparse(1) if needs_sparse(trial, each) else gradient
                arguments = [closure] if wrapped.takes_closure(trial) else []
                wrapped.step(trial, *arguments)
        values = {each: tensors.get(each, each).data for each in parameters}
        draws = drawn()
    states = {each: trial.state.get(tensor) for each, tensor in tensors.items()}
    return Outcome(values, states, shared_data(trial) | {"closure": len(calls)}, draws)


class _Cropping(TorchFunctionMode):
    """Inside, a deep copy of a tensor is cropped if all its long dimensions are those of parameters."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._lengths = {length for each in parameters for length in each.shape}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.__deepcopy__ and all(each <= LENGTH or each in self._lengths for each in args[0].shape):
            return cropped(args[0], LENGTH)
        return func(*args, **(kwargs or {}))
