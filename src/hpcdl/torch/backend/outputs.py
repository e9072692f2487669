"""How operations write to tensors without surprising autograd or selective activation checkpointing."""

from __future__ import annotations

from typing import Any

import torch

from hpcdl.arrays.torch import PLAIN_TENSORS
from hpcdl.runtime import arguments
from hpcdl.torch.private import without_dispatch_modes


def destination(tensors: Any, opts: Any = None, *, is_read_only: bool = False) -> Any:
    """Return what an operation is to write to in place of a tensor, or of nested lists of them.

    The version of an asynchronous operation's output must rise at the call. Selective activation checkpointing notes
    it when the call returns, and takes a later rise for a mutation. So the steps get an alias with its own counter.
    The root of a broadcast, which `is_read_only`, gets one in blocking calls too: its version must not rise at all.
    """
    if opts is not None and not (opts.asyncOp or is_read_only):
        return tensors
    if isinstance(tensors, list):
        return [destination(each) for each in tensors]
    if type(tensors) not in PLAIN_TENSORS or tensors.layout != torch.strided or tensors.is_inference():
        return tensors
    if not is_read_only:
        arguments.mark_modified(tensors)
    with without_dispatch_modes():
        return tensors.data
