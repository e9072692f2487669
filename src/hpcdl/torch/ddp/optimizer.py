"""An optimiser whose step first reduces the gradients of all ranks, as in Horovod."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor
from torch.optim import LBFGS, Optimizer

import hpcdl
from hpcdl.comm.errors import raise_on_all_ranks, require_equal
from hpcdl.torch.ddp.changes import Changes
from hpcdl.torch.ddp.passes import StepReducer
from hpcdl.torch.ddp.sparse import needs_sparse
from hpcdl.torch.ddp.steps import with_gradients
from hpcdl.torch.norm import warn_of_unsynchronised
from hpcdl.torch.objects import Named, compare_kinds, kinds_of
from hpcdl.torch.optim.culprit import places

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.torch.optim.scaler import GradScaler


def DistributedOptimizer(  # named like Horovod's
    optimizer: Optimizer,
    named_parameters: Iterable[tuple[str, Tensor]] | None = (),
    *,
    comm: MPI.Comm | None = None,
    bucket_cap_mb: float | None = None,
    algorithm: str | Callable[..., Any] = "auto",
    compare_parameters: bool = True,
    sparse_as_dense: bool = False,
    op: str = "mean",
    backward_passes_per_step: int | None = None,
    overlap: bool = True,
) -> Any:
    """Make every `step()` of the optimiser first average its gradients over the ranks, and return the same object.

    It keeps its class, so schedulers, checkpoints and groups work as before. It gets two methods: `synchronize()`
    reduces now, so that you can inspect or clip the averaged gradients; after it, step under `with
    optimizer.skip_synchronize():`, or the step reduces once more, which changes nothing but takes time. Both and
    `step()` are collective calls, also on a rank that had no samples, which counts with zeros. A parameter that no rank
    has used keeps None as its gradient. Each call of a closure is followed by a reduction, of its loss too, so that
    LBFGS decides identically on all ranks.

    All parameters start as each rank has them: call `broadcast_parameters` first, or a step soon raises a
    `MismatchError`. Parameters may be unfrozen, converted or added by `add_param_group`, identically on all ranks. With
    float16 use `hpcdl.torch.GradScaler`, whose `step` does all; torch's own sees the gradients of its rank alone,
    unless `synchronize()` comes first.

    - `named_parameters`: the names for messages, as `model.named_parameters()` gives them.
    - `op`: "mean" or "sum". Reducing a sum again, without `optimizer.zero_grad()` in between, is a RuntimeError.
    - `backward_passes_per_step`: more backward passes than this before a step are a RuntimeError. By default any number
      may accumulate. Gradients are not divided by their number.
    - `bucket_cap_mb`, `algorithm`, `compare_parameters`: as in DistributedDataParallel.
    - `overlap`: between nodes, send copies of the gradients in host memory during backward. The step takes their sum
      if no rank has changed its gradients since, so the result is the same. False saves the copies' memory.
    - `sparse_as_dense`: sparse gradients always travel as dense ones, and the optimiser gets a layout that it accepts.
      If it accepts both, True makes them sparse again for its step, and False leaves them dense.

    Raises ValueError on all ranks for an invalid argument, and `MismatchError` if the ranks' parameters differ. After
    Sergeev and Del Balso 2018, Horovod, arXiv 1802.05799.
    """
    from hpcdl.comm.channel import channel

    wire = channel(comm).wire
    passes = backward_passes_per_step
    with raise_on_all_ranks(wire):
        if op not in ("mean", "sum"):
            raise ValueError(f"op must be 'mean' or 'sum', got {op!r}")
        if passes is not None and (type(passes) is not int or passes < 1):
            raise ValueError(f"backward_passes_per_step must be a positive integer, got {passes!r}")
        if bucket_cap_mb is not None and not bucket_cap_mb >= 0:
            raise ValueError(f"bucket_cap_mb must be 0 or more, got {bucket_cap_mb}")
    require_equal(wire, "op", op)
    require_equal(wire, "overlap", bool(overlap))
    options: dict[str, Any] = {"bucket_cap_mb": bucket_cap_mb, "algorithm": algorithm}
    options |= {
        "compare_parameters": compare_parameters,
        "average": op == "mean",
        "passes": passes,
        "sends_ahead": bool(overlap),
        "sums_once": op == "sum",
    }
    return reducing(optimizer, named_parameters, comm, keep_sparse=sparse_as_dense, reduces_loss=True, **options)


def reducing(optimizer: Any, named_parameters: Iterable[tuple[str, Tensor]] | None, comm: Any, **options: Any) -> Any:
    """Make the optimiser reduce in its step, with any options of `Synchronizer` and `StepReducer`. Return it."""
    synchronizer = optimizer._synchronizer = Synchronizer(optimizer, named_parameters or (), comm, **options)
    if hpcdl.size(comm) > 1:
        warn_of_unsynchronised({each for group in optimizer.param_groups for each in group["params"]})
    optimizer.register_step_pre_hook(synchronizer.before_step)
    optimizer.synchronize = synchronizer.synchronize
    optimizer.skip_synchronize = synchronizer.skip_synchronize
    if synchronizer.reducer.passes or synchronizer.reducer.sums_once or synchronizer.reducer.skips:
        optimizer.zero_grad = synchronizer.zero_grad
    return optimizer


class Groups:
    """The parameters of an optimiser, which is not kept alive."""

    def __init__(self, optimizer: Optimizer, named: Iterable[tuple[str, Tensor]]) -> None:
        self.optimizer: Callable[[], Any] = weakref.ref(optimizer)
        self._names = {parameter: name for name, parameter in named}

    def parameters(self) -> list[Tensor]:
        return [each for group in self.optimizer().param_groups for each in group["params"]]

    def named_parameters(self) -> Named:
        return [(self._names.get(each, place), each) for place, each in places(self.optimizer())]


class Synchronizer:
    """Decides when an optimiser's gradients are reduced."""

    def __init__(
        self,
        optimizer: Optimizer,
        named_parameters: Iterable[tuple[str, Tensor]],
        comm: MPI.Comm | None,
        *,
        keep_sparse: bool = False,
        reduces_loss: bool = False,
        **options: Any,
    ) -> None:
        from hpcdl.comm.channel import channel

        groups = Groups(optimizer, named_parameters)
        self._optimizer = groups.optimizer
        named = groups.named_parameters()
        compare_kinds(channel(comm), kinds_of(named), root=0)
        self.reducer = StepReducer(named, comm, lambda each: needs_sparse(groups.optimizer(), each), **options)
        self.reducer.changes = Changes(groups, [each for each in named if each[1].requires_grad])
        self._keeps_sparse = keep_sparse
        self._reduces_loss = reduces_loss or isinstance(optimizer, LBFGS)
        self._skips = self._is_reduced = False

    def synchronize(self) -> None:
        """Reduce all gradients now (a collective call), so that they can be clipped or inspected before the step."""
        self.reducer.reduce()
        self.reducer.sparse.convert(self._optimizer())
        self._is_reduced = True

    @contextmanager
    def skip_synchronize(self) -> Iterator[None]:
        """Inside this context, `step()` uses the gradients without reducing them."""
        before = self._skips
        self._skips = True
        try:
            yield
        finally:
            self._skips = before
            self._is_reduced = False

    def zero_grad(self, *args: Any, **kwargs: Any) -> None:
        """Call the optimiser's `zero_grad`, and reset the count of backward passes."""
        optimizer = self._optimizer()
        type(optimizer).zero_grad(optimizer, *args, **kwargs)
        self.reducer.forget()

    def ensure(self, scaler: GradScaler) -> None:
        """Reduce before a scaler unscales, unless `synchronize()` has and no rank has new gradients since."""
        self.reducer.scaler = scaler if scaler.is_enabled() else None
        if not self._skips and (not self._is_reduced or self.reducer.any_rank_has_new_gradients()):
            self._optimizer().synchronize()

    def before_step(self, optimizer: Any, args: Any, kwargs: Any) -> Any:
        """Reduce now, or after each call of the closure."""

        def then(loss: Any) -> Any:
            if not self._skips:
                optimizer.synchronize()  # which the Horovod API replaces
                self._is_reduced = False
            self.reducer.sparse.convert(optimizer, if_accepted=self._keeps_sparse)
            return self._reduced(loss) if has_closure and self._reduces_loss and not self._skips else loss

        has_closure = any(map(callable, args[1:2])) or callable(kwargs.get("closure"))
        return with_gradients(args, kwargs, then)

    def _reduced(self, loss: Any) -> Any:
        """Return a closure's loss, reduced like the gradients. A rank whose closure returns None counts with 0."""
        op = self.reducer.allreduce.op
        comm = self.reducer.control_comm
        if isinstance(loss, Tensor) and loss.numel() != 1:
            return hpcdl.allreduce(loss.detach().clone(), comm, op=op)
        local = loss.item() if isinstance(loss, Tensor) else loss if isinstance(loss, int | float) else 0
        total = hpcdl.allreduce(np.array([local], np.float64), comm, op=op).item()
        if isinstance(loss, Tensor):
            return torch.full_like(loss, total)
        return total if isinstance(loss, int | float) else loss
