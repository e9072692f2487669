"""Numbers and a small training for the tests of the torch layer on a GPU."""

import numpy as np
import torch
from torch import nn


def numbers(*shape, seed):
    """Small whole numbers on the host, whose sums and means are exact."""
    return torch.from_numpy(np.random.default_rng(seed).integers(-20, 20, shape).astype(np.float32))


def late(x, device):
    """Return a copy on the device that a kernel on the current stream has yet to fill."""
    if torch.device(device).type == "cuda" and x.is_cpu:
        x = x.pin_memory()  # a copy from pageable memory would wait for the earlier kernels
    x = x.to(device, non_blocking=x.is_cpu)
    if x.is_cuda:
        torch.cuda._sleep(200_000)
    return x + 0


def assert_same(found, right, name="", tolerance=0):
    """Compare nested tensors, reading each on the current stream."""
    torch.testing.assert_close(
        found, right, rtol=0, atol=tolerance, check_device=False, msg=lambda text: f"{name}: {text}"
    )


def as_on_the_cpu(compute, gpu):
    """Compare what a function of a device returns. A GPU rounds in its own way, by far less than the tolerance."""
    assert_same(compute(gpu), compute("cpu"), tolerance=1e-4)


def batch(step, rank, device):
    return late(numbers(5, 6, seed=2 * step + rank), device) / 8


def network(device, seed=0):
    torch.manual_seed(seed)
    with torch.device("cpu"):
        return nn.Sequential(nn.Linear(6, 8), nn.Tanh(), nn.Linear(8, 2)).to(device)


def train(model, device, rank, optimizer=None, steps=3):
    """Return the weights after some steps on this rank's own samples."""
    optimizer = optimizer or torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.5)
    for step in range(steps):
        optimizer.zero_grad()
        model(batch(step, rank, device)).square().mean().backward()
        optimizer.step()
    return [each.detach().clone() for each in model.parameters()]
