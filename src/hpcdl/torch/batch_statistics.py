"""Notices when a synchronised layer's own code uses a statistic of its batch, which would be of one rank's samples."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

from torch import Tensor
from torch.utils.weak import WeakTensorKeyDictionary

from hpcdl.torch.private import tensors_in

DIM_POSITIONS = {
    **dict.fromkeys(("mean", "nanmean", "sum", "nansum", "var", "std", "var_mean", "std_mean"), 1),
    **dict.fromkeys(("amax", "amin", "aminmax", "max", "min", "median", "prod", "logsumexp"), 1),
    **dict.fromkeys(("softmax", "log_softmax", "cumsum"), 1),
    **dict.fromkeys(("norm", "linalg_norm", "linalg_vector_norm", "quantile", "normalize"), 2),
}
"""torch's functions that combine the elements along a dimension, each with the position of its argument `dim`."""
PRODUCTS = {"einsum", "matmul", "__matmul__", "__rmatmul__", "mm", "bmm", "mv", "addmm", "dot", "tensordot", "cov"}
OPAQUE = {"native_batch_norm", "_native_batch_norm_legit", "cdist", "sort", "flip", "roll"}
"""Functions whose result has the samples first, though it may have mixed them."""
EXITS = {"item", "tolist", "numpy", "__array__", "__float__", "__int__", "__bool__"}
"""Functions whose result is no tensor, and so cannot be followed."""
CONSTRUCTORS = {"new_full", "new_zeros", "new_ones", "new_empty", "new_tensor"}
"""Methods that do not read their tensor."""


class Origin(NamedTuple):
    """The names of two functions on the way from the inputs to a tensor, where there are such."""

    statistic: str | None = None
    """One that has combined samples."""
    doubt: str | None = None
    """One after which the first dimension may not be that of the samples."""


class LocalStatistics:
    """Follows the tensors of one forward pass that derive from its inputs."""

    def __init__(self, inputs: Sequence[Tensor], channels: int) -> None:
        self._batch_sizes = {len(tensor) for tensor in inputs if tensor.dim()}
        self._channels = channels
        self._origins = WeakTensorKeyDictionary()
        for tensor in inputs:
            self._origins[tensor] = Origin()
        self._numbers: list[tuple[float, Origin]] = []
        """The Python numbers that were read from statistics."""
        self.left_torch_by: str | None = None
        """The name of a function that has taken values of the batch out of torch."""

    def record(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], result: Any) -> None:
        """Record a call of one of torch's functions."""
        name = getattr(func, "__name__", "")
        if name == "__get__":  # an attribute, such as `T`
            name = getattr(func.__self__, "__name__", name)  # type: ignore[attr-defined]
        operands = [tensor for tensor in tensors_in((args, kwargs)) if tensor in self._origins]
        origins = [self._origins[operand] for operand in operands]
        origins += [origin for number, origin in self._numbers if any(number is argument for argument in args)]
        if not origins or name in CONSTRUCTORS:
            return
        inherited = _joined(origins)
        if name in EXITS:
            self.left_torch_by = name
            if isinstance(result, float):
                self._numbers.append((result, inherited))
        if operands and name in DIM_POSITIONS and self._mixes_samples(operands[0], args[DIM_POSITIONS[name] :], kwargs):
            inherited = inherited._replace(statistic=name)
        for tensor in tensors_in(args[0] if name == "__setitem__" else result):
            own = self._origin_by_shape(name, tensor, operands)
            self._origins[tensor] = _joined([inherited, own])

    def origin_of(self, tensors: Iterable[Tensor]) -> Origin:
        """Return the origin of all these tensors together."""
        return _joined([self._origins[tensor] for tensor in tensors if tensor in self._origins])

    def _mixes_samples(self, operand: Tensor, args_from_dim: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
        """Return whether a reduction combines samples: along the batch, or along all but the channels."""
        dims = args_from_dim[0] if args_from_dim else kwargs.get("dim", kwargs.get("axis"))
        if isinstance(dims, Tensor) or "other" in kwargs:  # the element-wise form of `max` and `min`
            return False
        if dims is None or isinstance(dims, bool) or not operand.dim():  # a bool is `unbiased`
            return True
        dims = [dims] if isinstance(dims, int) else dims
        reduces_first = not dims or any(dim % operand.dim() == 0 for dim in dims)
        has_channels_first = bool(self._origins[operand].doubt) and len(operand) == self._channels
        return reduces_first or has_channels_first

    def _origin_by_shape(self, name: str, result: Tensor, operands: Sequence[Tensor]) -> Origin:
        """Return what a result's shape and strides say about the function that has made it."""
        has_batch_size = result.dim() > 0 and len(result) in self._batch_sizes
        if name in PRODUCTS:
            is_per_channel = not has_batch_size and {*result.shape} <= {1, self._channels}
            return Origin(name if is_per_channel else None, name)
        is_moved = has_batch_size and any(_is_transposed(result, operand) for operand in operands)
        return Origin(doubt=name if name in OPAQUE or is_moved or not has_batch_size else None)


def _is_transposed(result: Tensor, operand: Tensor) -> bool:
    """Return whether the result is a view of the operand with another dimension first."""
    is_view = result._base is not None and (result._base is operand or result._base is operand._base)
    return is_view and operand.dim() > 0 and len(result) > 1 and result.stride(0) != operand.stride(0)


def _joined(origins: Sequence[Origin]) -> Origin:
    statistic = next((origin.statistic for origin in origins if origin.statistic), None)
    doubt = next((origin.doubt for origin in origins if origin.doubt), None)
    return Origin(statistic, doubt)
