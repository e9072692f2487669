"""What torch passes to a group's methods: options, a tensor, a list; or what a user passes in the short forms."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

type TensorList = Sequence[Tensor]
type Tensors = Tensor | Sequence[Tensor]
type Lists = Sequence[Tensor] | Sequence[Sequence[Tensor]]


def options_of(kind: type[Any], argument: Any, timeout: Any = None, **field: Any) -> Any:
    """torch's options as they are given, or new ones from the arguments of a short form, such as allreduce(x, op)."""
    if isinstance(argument, kind) or all(hasattr(argument, name) for name in ("asyncOp", *field)):
        return argument
    if not field and argument is not None:
        timeout = argument  # as in barrier(timeout); torch refuses anything else
    options = kind()
    for name, value in field.items():
        value = argument if value is None else value
        if value is not None:
            setattr(options, name, value)
    if timeout is not None:
        options.timeout = timeout
    return options


def single_tensor(tensors: Tensors) -> Tensor:
    """The tensor, or the only one of the list."""
    if isinstance(tensors, Tensor):
        return materialized(tensors)
    if len(tensors) != 1:
        raise ValueError(f"expected one tensor, got {len(tensors)}; the coalesced forms take several")
    return materialized(tensors[0])


def list_of(tensors: Any) -> list[Tensor]:
    """The tensors, or the only list of them."""
    if len(tensors) and not isinstance(tensors[0], Tensor):
        if len(tensors) != 1:
            raise ValueError(f"expected one list of tensors, got {len(tensors)}")
        tensors = tensors[0]
    return [materialized(each) for each in tensors]


def materialized(tensor: Tensor) -> Tensor:
    """The tensor; of a functional collective's that nobody has waited for yet what it stands for.

    torch's dispatcher would wait, but it calls no group in Python.
    """
    wait = getattr(tensor, "trigger_wait", None)
    return wait() if wait else tensor
