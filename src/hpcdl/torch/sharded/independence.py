"""Finds out whether an optimiser treats each tensor on its own, by stepping copies of it on small tensors.

One copy gets all parameters, and two others get half of them each, as two ranks would. A global norm, a rate by
position or a buffer outside of `state` makes their results differ.
"""

from __future__ import annotations

import copy
import warnings
from collections import OrderedDict, defaultdict
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor, nn, optim
from torch.optim import Optimizer
from torch.overrides import TorchFunctionMode

from hpcdl.arrays.torch import is_dtensor
from hpcdl.errors import in_step
from hpcdl.logs import warn
from hpcdl.ranks.verdict import any_problem
from hpcdl.torch.ddp.sparse import needs_sparse
from hpcdl.torch.exact.replay import keeping_random_states
from hpcdl.torch.objects import tensor_problem
from hpcdl.torch.optim.lars import LARS
from hpcdl.torch.optimizer_state import parameters_of
from hpcdl.torch.private import as_plain_tensors, hooks_of
from hpcdl.torch.sharded import wrapped
from hpcdl.torch.sharded.update import HALVES

if TYPE_CHECKING:
    from mpi4py import MPI

KNOWN = (*wrapped.ELEMENTWISE, LARS, optim.Adafactor, optim.SparseAdam, optim.Muon)
LENGTH = 8
"""Of each dimension of a trial tensor, at most."""
SCALES = (1.0, 30.0, 0.01, 1.0, 100.0, 1.0)
"""Of the gradients in each trial step. The large ones set off clipping."""
MIN_LR = 0.01
"""A warm-up starts at 0, where every optimiser gives the same result."""
REMEDY = "Give ShardedOptimizer independent=False to run it whole, or True if it treats each tensor on its own"


class Outcome(NamedTuple):
    """What a copy of the optimiser has after the trial steps."""

    values: dict[Tensor, Tensor]
    states: dict[Tensor, Any]
    shared: dict[str, Any]
    """What belongs to no parameter, by a description. Every rank must come to the same."""


class Trial:
    """Tries an optimiser of an unknown class: when it is wrapped, and again once it has more than one tensor."""

    def __init__(self, optimizer: Optimizer, wire: MPI.Intracomm, *, master_weights: bool) -> None:
        self._optimizer, self._wire, self._master_weights = optimizer, wire, master_weights
        self._is_decided = wrapped.class_of(optimizer) in KNOWN

    def is_independent(self) -> bool:
        """Return whether the ranks can each step some of its tensors (a collective call). If not, rank 0 warns."""
        if (problem := self._problem(keeps_state=True)) and not self._wire.rank:
            warn(
                f"{type(self._optimizer).__name__} is not sharded, and every rank keeps all its state, since "
                f"{problem}. {REMEDY}"
            )
        return not problem

    def repeat(self) -> None:
        """Raise RuntimeError on all ranks if new tensors show that it needs all at once (a collective call)."""
        if problem := self._problem(keeps_state=False):
            name = type(self._optimizer).__name__
            raise in_step(RuntimeError(f"{name} cannot be sharded with its new parameters, since {problem}. {REMEDY}"))

    def _problem(self, *, keeps_state: bool) -> str | None:
        if self._is_decided:
            return None
        optimizer, problem = self._optimizer, None
        parameters, state = [*dict.fromkeys(parameters_of(optimizer))], optimizer.state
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
    whole = _trial(optimizer, parameters, parameters, masters=False, loss=1.0)
    if whole.shared["closure"] not in (0, len(SCALES)):
        return "its step calls the closure more than once"
    for number, half in enumerate((trained[::2], trained[1::2]) if len(trained) > 1 else (trained,)):
        part = _trial(optimizer, parameters, half, masters=master_weights, loss=2.0 + number)
        frozen = {*parameters} - {*trained}
        is_same = all(_same(whole.values[each], part.values[each]) for each in (*half, *frozen))
        if not (is_same and all(_same(whole.states[each], part.states[each]) for each in half)):
            return "the update of one tensor depends on the others, on its position, on the loss or on random numbers"
        for name in whole.shared | part.shared:
            if not _same(whole.shared.get(name), part.shared.get(name)):
                return f"its {name} depends on all tensors"
    return None


def _trial(
    optimizer: Optimizer, parameters: Sequence[Tensor], own: Sequence[Tensor], *, masters: bool, loss: float
) -> Outcome:
    """Step a copy of the optimiser on its `own` parameters. With `masters` 16-bit ones are other objects to it."""
    trial, generator, calls = _copy(optimizer, parameters), torch.Generator(), list[None]()

    def noise(like: Tensor) -> Tensor:
        return torch.randn(like.shape, generator=generator, device=generator.device).to(like)

    def closure() -> Tensor:
        calls.append(None)
        return torch.tensor(loss)

    with _cropped_parameters(parameters), keeping_random_states(), warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for each in parameters:
            each.data = noise(each) / 8 if each.requires_grad else each.data
        tensors = {each: _stand_in(each, trial) if masters and each.dtype in HALVES else each for each in own}
        with wrapped.only(trial, tensors):
            for scale in SCALES:
                for each in (each for each in parameters if each.requires_grad):
                    gradient = noise(each) * scale
                    if each in tensors:
                        tensors[each].grad = gradient.to_sparse(1) if needs_sparse(trial, each) else gradient
                wrapped.step(trial, *[closure] * wrapped.takes_closure(trial))
        values = {each: tensors.get(each, each).data for each in parameters}
    shared = {f"attribute {key}": each for key, each in vars(trial).items() if key not in ("state", "param_groups")}
    shared |= {f"state[{key!r}]": each for key, each in trial.state.items() if not isinstance(key, Tensor)}
    for number, group in enumerate(trial.param_groups):
        shared |= {f"{key} of group {number}": each for key, each in group.items()}
    states = {each: trial.state.get(tensor) for each, tensor in tensors.items()}
    return Outcome(values, states, shared | {"closure": len(calls)})


def _stand_in(parameter: Tensor, trial: Optimizer) -> Tensor:
    """Return another object for the parameter, as its master weights are."""
    tensor = parameter.detach().requires_grad_(parameter.requires_grad)
    vars(tensor).update(vars(parameter))
    if parameter in trial.state:
        trial.state[tensor] = trial.state.pop(parameter)
    return tensor


def _cropped(tensor: Tensor) -> Tensor:
    return tensor.detach()[(slice(LENGTH),) * tensor.ndim].clone()


@contextmanager
def _cropped_parameters(parameters: Sequence[Tensor]) -> Iterator[None]:
    """Inside, the parameters are small copies without gradients. They stay the objects that the optimiser knows."""

    def show(parameter: Tensor, data: Tensor, gradient: Tensor | None) -> None:
        with as_plain_tensors():
            parameter.grad = None
            parameter.data = data
            parameter.grad = gradient

    with ExitStack() as undo:
        for each in parameters:
            undo.callback(show, each, each.data, each.grad)
            show(each, _cropped(each), None)
        yield


class _Cropping(TorchFunctionMode):
    """Inside, a deep copy of a tensor is cropped if all its long dimensions are those of parameters."""

    def __init__(self, parameters: Sequence[Tensor]) -> None:
        self._lengths = {length for each in parameters for length in each.shape}

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is Tensor.__deepcopy__ and all(each <= LENGTH or each in self._lengths for each in args[0].shape):
            return _cropped(args[0])
        return func(*args, **(kwargs or {}))


def _copy(optimizer: Optimizer, parameters: Sequence[Tensor]) -> Optimizer:
    """Return a deep copy for the cropped parameters, without hooks."""
    trial, hooks = object.__new__(type(optimizer)), hooks_of(optimizer)
    attributes = {key: each for key, each in vars(optimizer).items() if key not in (*hooks, *wrapped.FORWARDED)}
    kept = [*parameters, *(each for each in attributes.values() if isinstance(each, nn.Module))]
    memo: dict[int, Any] = {id(each): each for each in kept} | {id(optimizer): trial}
    with _Cropping(parameters):
        vars(trial).update(copy.deepcopy(attributes, memo), **{name: OrderedDict() for name in hooks})
    for group in trial.param_groups:
        if isinstance(group.get("lr"), float | int | Tensor) and group["lr"] < MIN_LR:
            group["lr"] = group["lr"] * 0 + MIN_LR
    return trial


def _same(one: Any, other: Any, inside: tuple[int, ...] = ()) -> bool:
    """Compare tensors up to rounding, and containers and other objects by their contents."""
    if one is other or id(one) in inside:
        return True
    inside += (id(one),)
    if type(one) is not type(other):
        return False
    if isinstance(one, Tensor):
        is_alike = (one.shape, one.dtype) == (other.shape, other.dtype)
        return is_alike and torch.allclose(one.to_dense(), other.to_dense(), rtol=1e-6, atol=1e-12, equal_nan=True)
    if isinstance(one, dict):
        return len(one) == len(other) and all(key in other and _same(one[key], other[key], inside) for key in one)
    if isinstance(one, list | tuple):
        return len(one) == len(other) and all(_same(a, b, inside) for a, b in zip(one, other, strict=True))
    if isinstance(one, int | float | str | set):
        return one == other or repr(one) == repr(other)  # a NaN too
    return _same(getattr(one, "__dict__", None), getattr(other, "__dict__", None), inside)
