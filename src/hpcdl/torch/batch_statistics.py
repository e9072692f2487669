"""Notices when a synchronised layer's own code uses a statistic of its batch, which would be of one rank's samples."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from hpcdl.torch.private import tensors_in

DIM_POSITIONS = {
    **dict.fromkeys(("mean", "nanmean", "sum", "nansum", "var", "std", "var_mean", "std_mean"), 1),
    **dict.fromkeys(("amax", "amin", "max", "min", "median", "logsumexp"), 1),
    **dict.fromkeys(("norm", "linalg_norm", "linalg_vector_norm", "quantile"), 2),
}
"""torch's reductions by name, each with the position of its argument `dim`."""


class LocalStatistics:
    """Follows the tensors of one forward pass: those that derive from its inputs, and from their reductions."""

    def __init__(self, inputs: Sequence[Tensor]) -> None:
        self._batch_sizes = {len(tensor) for tensor in inputs if tensor.dim()}
        self._from_inputs = WeakTensorKeyDictionary()
        self._from_statistics = WeakTensorKeyDictionary()
        """For each tensor, the name of the reduction."""
        for tensor in inputs:
            self._from_inputs[tensor] = True

    def record(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], result: Any) -> None:
        """Record a call of one of torch's functions."""
        operands = tensors_in((args, kwargs))
        if not any(operand in self._from_inputs for operand in operands):
            return
        name = getattr(func, "__name__", "")
        reduction = self.reduction_behind(operands)
        if name in DIM_POSITIONS and self._mixes_samples(operands[0], args[DIM_POSITIONS[name] :], kwargs):
            reduction = name
        for tensor in tensors_in(args[0] if name == "__setitem__" else result):
            self._from_inputs[tensor] = True
            if reduction:
                self._from_statistics[tensor] = reduction

    def reduction_behind(self, tensors: Iterable[Tensor]) -> str | None:
        """Return the name of a reduction over the batch from which any of the tensors derives, or None."""
        return next((self._from_statistics[tensor] for tensor in tensors if tensor in self._from_statistics), None)

    def _mixes_samples(self, operand: Tensor, args_from_dim: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
        """Return whether a reduction combines samples: it keeps them apart if it leaves the batch dimension first."""
        dims = args_from_dim[0] if args_from_dim else kwargs.get("dim", kwargs.get("axis"))
        if isinstance(dims, Tensor) or "other" in kwargs:  # the element-wise form of `max` and `min`
            return False
        if dims is None or isinstance(dims, bool) or not operand.dim():  # a bool is `unbiased`
            return True
        dims = [dims] if isinstance(dims, int) else dims
        reduces_first = not dims or any(dim % operand.dim() == 0 for dim in dims)
        return reduces_first or len(operand) not in self._batch_sizes
