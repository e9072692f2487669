"""torch's kernels for synchronised batch norm, which exist only for CUDA, with the types that those demand."""

import torch

library = torch.library.Library("aten", "IMPL", "CUDA")


def kernel(function):
    library.impl(function.__name__, function)


def wide(x):
    return x.to(torch.promote_types(x.dtype, torch.float32))


def require(dtype, **tensors):
    for name, tensor in tensors.items():
        if tensor is not None and tensor.dtype != dtype:
            raise RuntimeError(f"Expected {name} to have type {dtype} but got {tensor.dtype}")


def others(x):
    if not x.numel():
        raise RuntimeError("CUDA error: invalid configuration argument")
    return [0, *range(2, x.dim())]


def by_channel(vector, x):
    return vector.view(-1, *[1] * (x.dim() - 2))


@kernel
def batch_norm_stats(x, eps):
    variance, mean = torch.var_mean(wide(x), others(x), correction=0)
    return mean, (variance + eps).rsqrt()


@kernel
def batch_norm_gather_stats_with_counts(x, means, inverse_deviations, running_mean, running_var, momentum, eps, counts):
    require((x if running_mean is None else running_mean).dtype, counts=counts, running_var=running_var)
    require(wide(counts).dtype, mean=means, invstd=inverse_deviations)
    total = wide(counts).sum()
    shares = (counts / total)[:, None]
    mean = (shares * means).sum(0)
    variance = (shares * (inverse_deviations**-2 - eps + (means - mean) ** 2)).sum(0)
    if x.numel() < 2**31 - 1:  # it counts in 32 bits
        variance = variance.where(total < 2**31, torch.nan)
    if running_mean is not None:
        running_mean.data.copy_(wide(running_mean).lerp(mean, momentum))
        running_var.data.copy_(wide(running_var).lerp(variance * total / (total - 1), momentum))
    return mean, (variance + eps).rsqrt()


@kernel
def batch_norm_elemt(x, weight, bias, mean, inverse_deviation, eps):
    others(x)
    scale = inverse_deviation if weight is None else inverse_deviation * weight
    y = (wide(x) - by_channel(mean, x)) * by_channel(scale, x)
    return torch.empty_like(x).copy_(y if bias is None else y + by_channel(bias, x))


@kernel
def batch_norm_backward_reduce(dy, x, mean, inverse_deviation, weight, *_):
    require(x.dtype, grad_output=dy)
    require(wide(x).dtype, mean=mean, invstd=inverse_deviation)
    sum_dy = wide(dy).sum(others(x))
    sum_dy_centred = (wide(dy) * (wide(x) - by_channel(mean, x))).sum(others(x))
    return (
        sum_dy,
        sum_dy_centred,
        (sum_dy_centred * inverse_deviation).to(weight.dtype),
        sum_dy.to(weight.dtype, copy=True),
    )


@kernel
def batch_norm_backward_elemt(dy, x, mean, inverse_deviation, weight, sum_dy, sum_dy_centred, counts):
    others(x)
    require(torch.int32, count=counts)
    require(wide(x).dtype, mean=mean, weight=weight, sum_dy=sum_dy, sum_dy_xmu=sum_dy_centred)
    total = counts.sum()
    slope = by_channel(inverse_deviation**2 * sum_dy_centred / total, x)
    centred = wide(dy) - by_channel(sum_dy / total, x) - (wide(x) - by_channel(mean, x)) * slope
    return torch.empty_like(x).copy_(centred * by_channel(inverse_deviation * weight, x))
