"""A model's batch norm in synchronous training: it sees the global batch, or the run is refused."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from hpcdl.comm.communicators import own_communicator
from hpcdl.comm.waits import watched
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.global_statistics import is_collective_node
from hpcdl.torch.norm import SyncBatchNorm, synchronised
from hpcdl.torch.private import nodes_since, tensors_in
from hpcdl.train.task.forward import has_replaced_forward

if TYPE_CHECKING:
    from mpi4py import MPI

SAME_LAYERS = (
    "Turn off LayerDrop (layerdrop=0) and whatever else lets a rank skip a layer, and for a batch without targets run "
    "the model and return (sum, 0). Or pass --allow batch-norm, which accepts each rank's own statistics. Batch norm "
    "takes them from all ranks, so each must run the same layers, forward and backward"
)


def local_norms(model: nn.Module) -> dict[str, nn.Module]:
    """Return the batch norm layers that are not synchronised, by name."""
    layers = {name: layer for name, layer in model.named_modules() if is_norm(layer)}
    return {name: layer for name, layer in layers.items() if not isinstance(layer, SyncBatchNorm)}


def is_norm(layer: nn.Module) -> bool:
    """Return whether it is a batch norm, also in TorchScript."""
    scripted_class: str = getattr(layer, "original_name", "")
    return isinstance(layer, _BatchNorm) or scripted_class in ("BatchNorm1d", "BatchNorm2d", "BatchNorm3d")


def separate_calls(
    model: nn.Module, batches: list[tuple[int, Any]], run: Callable[[int, Any], object]
) -> tuple[str, ...]:
    """Return the layers that are called on parts of a batch, as on each bag, episode or ghost batch.

    `batches` are a batch and its parts, as (samples, data). The ranks join their n-th calls, which is one process's
    n-th call only if each takes the rank's whole share, as both calls of a Siamese loss do.
    """
    layers = {name: layer for name, layer in local_norms(model).items() if isinstance(layer, _BatchNorm)}
    rows: dict[nn.Module, list[list[int]]] = {layer: [] for layer in layers.values()}

    def note(layer: nn.Module, args: tuple[Any, ...], kwargs: dict[str, Any]) -> None:
        rows[layer][-1].append(len(tensors_in((args, kwargs))[0]))

    for layer in rows:
        layer.register_forward_pre_hook(note, with_kwargs=True)
    for batch in batches:
        for passes in rows.values():
            passes.append([])
        run(*batch)
    return tuple(name for name, layer in layers.items() if _takes_parts(rows[layer], batches[0][0]))


def _takes_parts(rows: list[list[int]], samples: int) -> bool:
    """Tell from the rows of a layer's inputs in a batch of so many samples, and then in each of its parts."""
    whole, *parts = rows
    for part in filter(None, parts):  # a rank that skips the layer is noticed in the step
        if len(part) != len(whole):
            return True
        # An input that does not grow with the batch, such as a table of prototypes, is the same on all ranks.
        if len(whole) > 1 and any(own < total < samples for own, total in zip(part, whole, strict=True)):
            return True
    return False


def norm_problem(layers: Mapping[str, nn.Module], cut_by: str | None, separate: Collection[str]) -> str | None:
    """Return why one of these layers, in its present mode, cannot see the global batch; None if all can.

    `cut_by` is the option that cuts each batch into micro-batches, if one does. `separate` names the layers that
    are called on parts of a batch.
    """
    for name, layer in layers.items():
        has_statistics = getattr(layer, "running_mean", None) is not None
        if has_statistics and not layer.training:
            continue
        if cut_by:
            reason = f"{cut_by} cuts each batch into micro-batches: use GroupNorm, freeze it by eval(), or choose "
            reason += "its batches by --micro-batch"
        elif name in separate:
            return (
                f"pass --allow batch-norm, or call the batch norm {name!r} on whole batches only. The model calls it "
                "on parts of a batch, such as bags, episodes or ghost batches, and the ranks would join parts that one "
                "process keeps apart. With that option each call has its own statistics"
            )
        elif not isinstance(layer, _BatchNorm):
            reason = "it is TorchScript: script the model after training"
        elif any(map(nn.parameter.is_lazy, layer.buffers())):
            reason = "it is lazy: run one batch through the model first"
        elif has_replaced_forward(layer):
            reason = "its forward was replaced on the instance: override it in a subclass"
        elif not has_statistics:
            reason = "without running statistics it uses each rank's batch in evaluation: set track_running_stats=True"
        else:
            continue
        return (
            f"the batch norm {name!r} would not see the global batch, as {reason}. "
            "--allow batch-norm accepts the statistics of each part of a batch"
        )
    return None


def require_same_backward(loss: Tensor, comm: MPI.Intracomm) -> None:
    """Raise MismatchError unless the losses of all ranks depend on the same synchronised layers (a collective call)."""
    paths = Counter(node.participant.path for node in nodes_since(0, loss) if is_collective_node(node))
    first, *others = watched(comm).allgather(paths)
    for other in others:
        if differing := [*(first - other), *(other - first)]:
            raise in_step(MismatchError(f"only some ranks' losses depend on the batch norm {differing[0]!r}"))


@contextmanager
def global_statistics(layers: Mapping[str, nn.Module], comm: MPI.Intracomm) -> Iterator[None]:
    """Inside, these layers use the batches of all ranks, so each rank must run one forward and backward pass."""
    own_communicator(comm)  # its first use is collective, and a rank may skip a layer
    try:
        with synchronised({name: layer for name, layer in layers.items() if isinstance(layer, _BatchNorm)}, comm):
            yield
    except MismatchError as error:
        error.args = (f"{SAME_LAYERS}:\n{error}",)
        raise
