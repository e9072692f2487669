"""An optimiser whose step first reduces the gradients of all ranks: Horovod's way to train."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from torch import Tensor
from torch.optim import Optimizer

from hpcdl.torch.objects import compare_kinds, kinds_of
from hpcdl.torch.reducer import Reducer

if TYPE_CHECKING:
    from mpi4py import MPI


def DistributedOptimizer(  # the name that people know
    optimizer: Optimizer,
    named_parameters: Iterable[tuple[str, Tensor]] = (),
    *,
    comm: MPI.Comm | None = None,
    bucket_cap_mb: float = 25,
    algorithm: str | Callable[..., Any] = "auto",
    compare_parameters: bool = True,
    sparse_as_dense: bool = False,
) -> Any:
    """Have every `step()` of the optimiser begin with the mean of its gradients over the ranks; gives the same object.

    So it stays an optimiser of its class: schedulers, checkpoints and groups are what they were. It gets two methods:
    `synchronize()` reduces now, to look at or clip what all ranks have alike; behind it step under
    `with optimizer.skip_synchronize():`, or the step reduces once more, which changes nothing but takes time. Both and
    `step()` are collective calls, also on a rank that had no samples, which counts with zeros. A parameter that no rank
    has used keeps None as its gradient.

    All parameters start as each rank has them: call `broadcast_parameters` first, or a step soon raises a
    `MismatchError`. Any number of backward passes may add up ahead of a step. What is unfrozen later, or added to the
    optimiser, is not reduced. With float16 take `hpcdl.torch.GradScaler`, whose `step` does all; torch's own sees the
    gradients of its rank alone, unless `synchronize()` comes first.

    - `named_parameters`: the names for messages, as `model.named_parameters()` gives them.
    - `bucket_cap_mb`, `algorithm`, `compare_parameters`: as in DistributedDataParallel, which reduces beside backward.
    - `sparse_as_dense`: sparse gradients, which always travel as dense ones, come back sparse, as SparseAdam needs.

    MismatchError: the ranks' parameters differ. After Sergeev and Del Balso 2018, Horovod, arXiv 1802.05799.
    """
    options = {"bucket_cap_mb": bucket_cap_mb, "algorithm": algorithm, "compare_parameters": compare_parameters}
    return reducing(optimizer, named_parameters, comm, keep_sparse=sparse_as_dense, **options)


def reducing(optimizer: Any, named_parameters: Iterable[tuple[str, Tensor]], comm: Any, **options: Any) -> Any:
    """The same with any options of a `Reducer`."""
    from hpcdl.ranks.channel import channel

    names = {parameter: name for name, parameter in named_parameters}
    parameters = [each for group in optimizer.param_groups for each in group["params"]]
    named = [(names.get(each, f"parameter {number}"), each) for number, each in enumerate(parameters)]
    compare_kinds(channel(comm), kinds_of(named), 0)
    reducer = Reducer(named, comm, **options)
    reducer.synchronises = False  # an optimiser's gradients are awaited at its steps alone
    skips = False

    @contextmanager
    def skip_synchronize() -> Iterator[None]:
        """Inside, `step()` takes the gradients as they are."""
        nonlocal skips
        before, skips = skips, True
        try:
            yield
        finally:
            skips = before

    def before_step(own: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        if args[1:] or kwargs.get("closure"):
            raise RuntimeError(
                "step() cannot reduce the gradients that a closure makes: take DistributedDataParallel, whose backward "
                "does, and a plain optimiser"
            )
        if not skips:
            own.synchronize()

    optimizer.register_step_pre_hook(before_step)
    optimizer.synchronize, optimizer.skip_synchronize = reducer.reduce, skip_synchronize
    return optimizer
