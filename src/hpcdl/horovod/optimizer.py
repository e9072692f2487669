"""Horovod's distributed optimiser."""

from __future__ import annotations

from contextlib import nullcontext
from functools import partial
from typing import Any

import torch

from hpcdl.horovod import ops
from hpcdl.horovod.basics import Adasum, Average, Sum, communicator
from hpcdl.horovod.compression import Compression
from hpcdl.horovod.sets import WORLD, ProcessSet
from hpcdl.torch.ddp.optimizer import reducing


def DistributedOptimizer(
    optimizer: Any,
    named_parameters: Any = None,
    compression: Any = Compression.none,
    backward_passes_per_step: int = 1,
    op: str = Average,
    gradient_predivide_factor: float = 1.0,
    num_groups: int = 0,
    groups: Any = None,
    sparse_as_dense: bool = False,
    process_set: ProcessSet = WORLD,
) -> Any:
    """Make `step()` first average or sum all ranks' gradients, and return the same optimiser."""
    if op not in (Average, Sum) or compression not in (Compression.none, Compression.fp16):
        served = f"op must be Average or Sum, and compression one of hvd.Compression, got {op} and {compression}"
        raise NotImplementedError(ops.NO_ADASUM if op == Adasum else served)
    named, learnt = [*(named_parameters or ())], {p for group in optimizer.param_groups for p in group["params"]}
    if named and (unnamed := learnt - {*dict(named).values()}):
        raise ValueError(f"named_parameters has no unique name for {len(unnamed)} of the optimiser's parameters")
    _set_passes(optimizer, backward_passes_per_step)
    optimizer.set_backward_passes_per_step = partial(_set_passes, optimizer)
    if communicator() and not process_set.included():
        optimizer.synchronize, optimizer.skip_synchronize = lambda: None, nullcontext
        return optimizer
    how = {"average": op == Average, "compare_parameters": False, "keep_sparse": True, "compares_skips": True}
    wire = torch.float16 if compression is Compression.fp16 else None

    def wrap(_: Any) -> None:
        reducing(optimizer, named, process_set.comm, wire_dtype=wire, **how)

    process_set.submit("optimizer", None, wrap, op, tensors=ops.with_gradients(optimizer))()
    _in_order(optimizer, process_set)
    return optimizer


def _set_passes(optimizer: Any, passes: int) -> None:
    """Gradients are reduced in the step, so the number is only checked and kept."""
    if not passes >= 1:
        raise ValueError(f"backward_passes_per_step must be 1 or more, got {passes!r}")
    optimizer.backward_passes_per_step = passes


def _in_order(optimizer: Any, process_set: ProcessSet) -> None:
    """Have the set's thread reduce the gradients, in turn with its other collectives, and also after `join`."""
    kind, reduce = f"step-{len(process_set.optimizers)}", optimizer.synchronize
    process_set.optimizers.append(optimizer)

    def run(_: Any) -> Any:
        reduce()
        return ops.with_gradients(optimizer)

    def stand_in(_: Any) -> None:
        optimizer.zero_grad()
        reduce()
        optimizer.zero_grad()

    if not isinstance(optimizer, torch.optim.LBFGS):  # it also reduces the loss, which a rank that has joined lacks
        process_set.stand_ins[kind] = stand_in

    def synchronize() -> None:
        process_set.submit(kind, None, run, tensors=ops.with_gradients(optimizer))()

    optimizer.synchronize = synchronize
