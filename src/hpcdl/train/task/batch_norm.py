"""A model's batch norm in synchronous training: it sees the global batch, or the run is refused."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import TYPE_CHECKING

from torch import Tensor, nn
from torch.nn.modules.batchnorm import _BatchNorm

from hpcdl.comm.communicators import own_communicator
from hpcdl.comm.waits import watched
from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.global_statistics import is_collective_node
from hpcdl.torch.norm import SyncBatchNorm, synchronised
from hpcdl.torch.private import nodes_since
from hpcdl.train.task.forward import has_replaced_forward

if TYPE_CHECKING:
    from mpi4py import MPI

SAME_LAYERS = (
    "Batch norm takes its statistics from all ranks, so each must run the same layers, forward and backward: for a "
    "batch without targets, run the model and return (sum, 0). --allow batch-norm accepts each rank's own statistics"
)


def local_norms(model: nn.Module) -> dict[str, nn.Module]:
    """Return the batch norm layers that are not synchronised, by name."""
    return {name: layer for name, layer in model.named_modules() if _is_local_norm(layer)}


def _is_local_norm(layer: nn.Module) -> bool:
    scripted_class: str = getattr(layer, "original_name", "")
    is_norm = isinstance(layer, _BatchNorm) or scripted_class in ("BatchNorm1d", "BatchNorm2d", "BatchNorm3d")
    return is_norm and not isinstance(layer, SyncBatchNorm)


def norm_problem(layers: Mapping[str, nn.Module], cut_by: str | None) -> str | None:
    """Return why one of these layers, in its present mode, cannot see the global batch; None if all can.

    `cut_by` is the option that cuts each batch into micro-batches, if one does.
    """
    for name, layer in layers.items():
        has_statistics = getattr(layer, "running_mean", None) is not None
        if has_statistics and not layer.training:
            continue
        if cut_by:
            reason = f"{cut_by} cuts each batch into micro-batches: use GroupNorm, freeze it by eval(), or choose "
            reason += "its batches by --micro-batch"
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
        error.args = (f"{error}\n{SAME_LAYERS}",)
        raise
