"""The acceptance run's training step, under hpcdl's DistributedDataParallel and under torch's."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import numpy as np

from hpcdl.cli.bench.measure import Competitor, NumPyArray
from hpcdl.cli.bench.peer import process_group
from hpcdl.cli.doctor.gpu_checks import CORRECT, INCORRECT, Case, Result, check_and_time
from hpcdl.comm.waits import waiting
from hpcdl.errors import MismatchError

if TYPE_CHECKING:
    from torch import nn

LAYERS, WIDTH, BATCH = 53, 688, 4096
"""Linear layers with batch norms: as many buffers as ResNet-50 has, and about as many parameters, 25 million."""
EMULATED_WIDTH = EMULATED_BATCH = 16
TOLERANCE = 1e-3
"""Of a gradient's largest element. The order of the additions changes it by far less, a missing rank by far more."""


def by_hpcdl(case: Case) -> Result:
    """Check and time a step under hpcdl's wrapper, after which the ranks must also have equal buffers."""
    from hpcdl.torch import DistributedDataParallel, check_consistent

    model = _network(case)
    try:
        result = _check_step(case, model, lambda: DistributedDataParallel(model, case.comm))
    except MismatchError as error:  # on all ranks: a route that delivers wrong data lets their parameters differ
        return Result(INCORRECT, str(error).partition(", so ")[0])
    if result.outcome == CORRECT and (difference := check_consistent(model, case.comm)):
        return Result(INCORRECT, difference)
    return result


def by_torch(backend: str, case: Case) -> Result:
    """Check and time a step under torch's wrapper, over this backend of torch.distributed."""
    from torch.nn import parallel

    model = _network(case)
    wrapper: Any = parallel.DistributedDataParallel
    with process_group(case.comm, backend):
        return _check_step(case, model, lambda: wrapper(model, gradient_as_bucket_view=True))


def _network(case: Case) -> nn.Module:
    """Return the same network on each rank's GPU."""
    import torch
    from torch import nn

    torch.manual_seed(0)
    width = WIDTH if case.is_timed else EMULATED_WIDTH
    layers: list[nn.Module] = []
    for _ in range(LAYERS):
        layers += [nn.Linear(width, width, bias=False), nn.BatchNorm1d(width), nn.Tanh()]
    return nn.Sequential(*layers).to(case.gpu.device.name)


def _check_step(case: Case, model: nn.Module, wrap: Callable[[], nn.Module]) -> Result:
    """Time steps of the wrapped model, and compare their gradients with MPI's mean of those of the bare model."""
    import torch
    from mpi4py import MPI

    shape = (BATCH, WIDTH) if case.is_timed else (EMULATED_BATCH, EMULATED_WIDTH)
    x = torch.randn(shape, generator=torch.Generator().manual_seed(case.comm.rank)).to(case.gpu.device.name)
    optimizer: Any = torch.optim.SGD(model.parameters(), lr=0.0)  # so that all steps have the same gradients

    def step(module: Any) -> None:
        optimizer.zero_grad()
        (module(x) * x).mean().backward()
        optimizer.step()
        case.gpu.device.synchronize()

    def gradients() -> list[NumPyArray]:
        return [each.grad.cpu().numpy() for each in model.parameters() if each.grad is not None]

    step(model)
    means = [gradient / case.comm.size for gradient in gradients()]
    with waiting(case.comm, "Allreduce"):
        for mean in means:
            case.comm.Allreduce(MPI.IN_PLACE, mean)

    def count_errors(_: int) -> int:
        pairs = zip(gradients(), means, strict=True)
        return sum(int(np.sum(~(abs(gradient - mean) <= TOLERANCE * abs(mean).max()))) for gradient, mean in pairs)

    wrapped = wrap()
    step(wrapped)  # both wrappers arrange their buckets by the first pass
    return check_and_time(case, Competitor(lambda: step(wrapped), count_errors=count_errors), sent_bytes=0)
