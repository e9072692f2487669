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
CHECKS = {"isfinite", "isinf", "isnan"}
"""Functions that serve assertions. A layer may read a number that derives from them alone, but for a count of the
finite values, which differs between ranks although all values are finite."""
NEGATIONS = {"__invert__", "logical_not"}
COUNTS = {"sum", "count_nonzero"}
COMPARISONS = {"__eq__", "eq", "ne", "gt", "ge", "lt", "le"}
RESHAPES = {"view", "view_as", "reshape", "reshape_as", "flatten", "unflatten"}
"""Functions that keep the order of the elements."""
PERMUTATIONS = {"permute", "transpose", "t", "T", "mT", "movedim", "moveaxis", "swapaxes", "swapdims"}
ANY_LAYOUT = {"contiguous", "clone", "to", "type_as", "float", "double", "half", "bfloat16", "batch_norm"}
"""Functions that keep the shape, and are right wherever the samples' dimension is."""
ROW_WISE = {
    *DIM_POSITIONS,
    *COMPARISONS,
    *("add", "sub", "mul", "div", "neg", "abs", "pow", "sqrt", "rsqrt", "exp", "log", "clamp", "where", "dropout"),
    *("relu", "relu6", "leaky_relu", "prelu", "elu", "selu", "celu", "gelu", "silu", "mish", "softplus"),
    *("sigmoid", "tanh", "hardsigmoid", "hardswish", "hardtanh"),
}
"""The only other functions that are followed while a sample has several rows, also in their in-place forms."""


class Origin(NamedTuple):
    """The names of two functions on the way from the inputs to a tensor, if any, and where its samples are."""

    statistic: str | None = None
    """One that has combined samples."""
    doubt: str | None = None
    """One that may have combined samples, or after which their dimension is unknown."""
    sample_dim: int = 0
    """Without doubt, each index of this dimension belongs to one sample."""


class LocalStatistics:
    """Follows the tensors of one forward pass that derive from its inputs."""

    def __init__(self, inputs: Sequence[Tensor], channels: int) -> None:
        self._batch_sizes = {len(tensor) for tensor in inputs if tensor.dim()}
        self._channels = channels
        self._origins = WeakTensorKeyDictionary()
        for tensor in inputs:
            self._origins[tensor] = Origin()
        self._checks = WeakTensorKeyDictionary()
        """Whether each check marks the finite values, rather than the others."""
        self._counts = WeakTensorKeyDictionary()
        """For each count of finite values, how many values were checked."""
        self._numbers: list[tuple[float, Origin]] = []
        """The Python numbers that were read from statistics."""
        self.left_torch_by: str | None = None
        """The name of a function that has taken values of the batch out of torch."""

    def record(self, func: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], result: Any) -> None:
        """Record a call of one of torch's functions."""
        name = getattr(func, "__name__", "")
        if name == "__get__":  # an attribute, such as `T`
            name = getattr(func.__self__, "__name__", name)  # type: ignore[attr-defined]
        if name.removesuffix("_") in ROW_WISE:
            name = name.removesuffix("_")
        if name == "type_as":  # which reads no values of the other tensor
            args, kwargs = args[:1], {}
        operands = [tensor for tensor in tensors_in((args, kwargs)) if tensor in self._origins]
        origins = [self._origins[operand] for operand in operands]
        origins += [origin for number, origin in self._numbers if any(number is argument for argument in args)]
        is_assertion = name in EXITS and all(each in self._checks and each.numel() == 1 for each in operands)
        if not origins or name in CONSTRUCTORS or is_assertion:
            return
        inherited = _joined(origins)
        if name in EXITS:
            self.left_torch_by = name
            if isinstance(result, float):
                self._numbers.append((result, inherited))
        if operands and name in DIM_POSITIONS and self._mixes_samples(operands[0], args[DIM_POSITIONS[name] :], kwargs):
            inherited = inherited._replace(statistic=name)
        for tensor in tensors_in(args[0] if name == "__setitem__" else result):
            self._record_check(name, args, operands, tensor)
            own = self._origin_by_layout(name, tensor, args) or self._origin_by_shape(name, tensor, operands)
            self._origins[tensor] = _joined([inherited, own])._replace(sample_dim=own.sample_dim)

    def origin_of(self, tensors: Iterable[Tensor]) -> Origin:
        """Return the origin of all these tensors together."""
        return _joined([self._origins[tensor] for tensor in tensors if tensor in self._origins])

    def _record_check(self, name: str, args: Sequence[Any], operands: Sequence[Tensor], result: Tensor) -> None:
        """Note if the result is a check, or a count of finite values."""
        if name in CHECKS or (name == "ne" and len(args) == 2 and args[0] is args[1]):
            self._checks[result] = name == "isfinite"
        elif operands and all(each in self._checks for each in operands):
            marks_finite = any(self._checks[each] for each in operands) != (name in NEGATIONS)
            if marks_finite and name in COUNTS:
                self._counts[result] = operands[0].numel()
            else:
                self._checks[result] = marks_finite
        elif name in COMPARISONS and len(args) == 2 and self._is_none_or_all(*args):
            self._checks[result] = False

    def _is_none_or_all(self, count: Any, bound: Any) -> bool:
        """Return whether these are a count of finite values, and 0 or the number of values that were checked."""
        return count in self._counts and isinstance(bound, int) and bound in (0, self._counts[count])

    def _mixes_samples(self, operand: Tensor, args_from_dim: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
        """Return whether a reduction combines samples: along the batch, or along all but the channels."""
        dims = args_from_dim[0] if args_from_dim else kwargs.get("dim", kwargs.get("axis"))
        if isinstance(dims, Tensor) or "other" in kwargs:  # the element-wise form of `max` and `min`
            return False
        if dims is None or isinstance(dims, bool) or not operand.dim():  # a bool is `unbiased`
            return True
        dims = [dims] if isinstance(dims, int) else dims
        reduces_first = not dims or any(dim % operand.dim() == 0 for dim in dims)
        origin = self._origins[operand]
        has_channels_first = bool(origin.doubt or origin.sample_dim) and len(operand) == self._channels
        return reduces_first or has_channels_first

    def _origin_by_layout(self, name: str, result: Tensor, args: Sequence[Any]) -> Origin | None:
        """Return the result's origin if the function is known to keep the samples of its first argument apart."""
        operand = args[0] if args else None
        if not isinstance(operand, Tensor) or operand not in self._origins or not (operand.dim() and result.dim()):
            return None
        dim = self._origins[operand].sample_dim
        if name in ANY_LAYOUT:
            return Origin(sample_dim=dim)
        if name in PERMUTATIONS:
            dims = [*zip(result.shape, result.stride(), strict=True)]
            return Origin(sample_dim=dims.index((operand.size(dim), operand.stride(dim))))
        if name in RESHAPES and not dim:
            has_rows_within_samples = any(size == 0 or len(result) % size == 0 for size in self._batch_sizes)
            return Origin() if has_rows_within_samples else None
        return None

    def _origin_by_shape(self, name: str, result: Tensor, operands: Sequence[Tensor]) -> Origin:
        """Return what a result's shape and strides say about the function that has made it."""
        has_batch_size = result.dim() > 0 and len(result) in self._batch_sizes
        if name in PRODUCTS:
            is_per_channel = not has_batch_size and {*result.shape} <= {1, self._channels}
            return Origin(name if is_per_channel else None, name)
        keeps_rows = has_batch_size
        if other_rows := {len(each) for each in operands if each.dim()} - self._batch_sizes:
            keeps_rows = name in ROW_WISE and other_rows == {*result.shape[:1]}
        if not keeps_rows or name in OPAQUE:
            return Origin(doubt=name)
        is_moved = any(self._origins[operand].sample_dim or _is_transposed(result, operand) for operand in operands)
        return Origin(doubt=name if is_moved else None)


def _is_transposed(result: Tensor, operand: Tensor) -> bool:
    """Return whether the result is a view of the operand with another dimension first."""
    is_view = result._base is not None and (result._base is operand or result._base is operand._base)
    return is_view and operand.dim() > 0 and len(result) > 1 and result.stride(0) != operand.stride(0)


def _joined(origins: Sequence[Origin]) -> Origin:
    statistic = next((origin.statistic for origin in origins if origin.statistic), None)
    doubt = next((origin.doubt for origin in origins if origin.doubt), None)
    return Origin(statistic, doubt)
