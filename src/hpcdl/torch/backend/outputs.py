"""How operations write to tensors without surprising autograd or selective activation checkpointing."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor

from hpcdl.runtime import arguments
from hpcdl.torch.private import without_dispatch_modes

PLAIN = (Tensor, torch.nn.Parameter)


def destination(tensors: Any, opts: Any = None, *, written: bool = True) -> Any:
    """Return what an operation is to write to in place of a tensor, or of nested lists of them.

    The version of an asynchronous operation's output must rise at the call. Selective activation checkpointing notes
    it when the call returns, and takes a later rise for a mutation. So the steps get an alias with its own counter.
    `written` is false on a rank that only reads the tensor, such as the root of a broadcast.
    """
    if opts is not None and not opts.asyncOp:
        return tensors
    if isinstance(tensors, list):
        return [destination(each) for each in tensors]
    if type(tensors) not in PLAIN or tensors.layout != torch.strided or tensors.is_inference():
        return tensors
    if written:
        arguments.mark_modified(tensors)
    with without_dispatch_modes():
        return tensors.data
