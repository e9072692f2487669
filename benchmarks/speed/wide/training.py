"""hpcdl's wrappers, optimisers and layers, beside torch's over gloo."""

from __future__ import annotations

import sys
from collections.abc import Callable
from copy import deepcopy
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any

import torch
import torch.distributed as dist
import torch.distributed.nn.functional as differentiable
from torch import Tensor, nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks, powerSGD_hook
from torch.distributed.optim import ZeroRedundancyOptimizer
from torch.nn.parallel import DistributedDataParallel as TorchDDP

import hpcdl.compress
import hpcdl.horovod as hvd
import hpcdl.torch as ht
from benchmarks.speed.wide.cases import BATCH, MODELS, Call, Case, Contest, MakeModel, rank, size, step_of

Wrapper = Callable[..., nn.Module]
TIMM = find_spec("timm")


def _by_both_wrappers(call_by: Callable[[Wrapper, Any], Call]) -> Callable[[Any], Contest]:
    return lambda argument: Contest(call_by(ht.DistributedDataParallel, argument), call_by(TorchDDP, argument))


def _wrap_and_step(wrap: Wrapper, make: MakeModel) -> Call:
    model = make()
    return lambda: step_of(wrap(deepcopy(model)))()


def _step(wrap: Wrapper, make: MakeModel) -> Call:
    return step_of(wrap(make()))


def _step_with_zeroed_gradients(wrap: Wrapper, make: MakeModel) -> Call:
    return step_of(wrap(make()), set_to_none=False)


class _HalfUnused(nn.Module):
    def __init__(self, make: MakeModel) -> None:
        super().__init__()
        self.used = make()
        self.unused = make()

    def forward(self, x: Tensor) -> Tensor:
        return self.used(x)


def _half_unused(wrap: Wrapper, make: MakeModel) -> Call:
    return step_of(wrap(_HalfUnused(make), find_unused_parameters=True))


def _batch_norms(wrap: Wrapper, count: int) -> Call:
    torch.manual_seed(0)
    layers = [layer for _ in range(count) for layer in (nn.Linear(12, 12), nn.BatchNorm1d(12))]
    return step_of(wrap(nn.Sequential(*layers)))


def _accumulation(wrap: Wrapper, make: MakeModel) -> Call:
    model = wrap(make())

    def step() -> None:
        model.zero_grad()
        with model.no_sync():
            for _ in range(3):
                model(BATCH).sum().backward()
        model(BATCH).sum().backward()

    return step


def _sparse_embedding(wrap: Wrapper, rows: int) -> Call:
    indices = torch.randint(rows, (512,), generator=torch.Generator().manual_seed(rank))
    return step_of(wrap(nn.Embedding(rows, 32, sparse=True)), x=indices)


def _sgd(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=1e-4)


def _wrapped_optimizer(wrap: Callable[..., Any], make: MakeModel) -> Contest:
    ours, theirs = make(), TorchDDP(make())
    return Contest(step_of(ours, wrap(_sgd(ours), ours.named_parameters())), step_of(theirs, _sgd(theirs)))


def _horovod_allreduce(n: int) -> Contest:
    x = torch.ones(n)

    def theirs() -> Tensor:
        result = x.clone()
        dist.all_reduce(result)
        return result.div_(size)

    return Contest(lambda: hvd.allreduce(x), theirs)


def _horovod_allgather(n: int) -> Contest:
    x = torch.ones(n)
    return Contest(lambda: hvd.allgather(x), lambda: dist.all_gather_into_tensor(torch.empty(n * size), x))


def _differentiable_all_gather(n: int) -> Contest:
    x = torch.ones(n, requires_grad=True)
    return Contest(
        lambda: ht.all_gather(x).sum().backward(),
        lambda: torch.cat(differentiable.all_gather(x)).sum().backward(),
    )


class _SyncNormByAutograd(nn.BatchNorm2d):
    """detectron2's recipe for CPUs, where torch's SyncBatchNorm does not run."""

    def forward(self, x: Tensor) -> Tensor:
        moments = torch.stack([x.mean((0, 2, 3)), x.square().mean((0, 2, 3))])
        mean, mean_square = differentiable.all_reduce(moments) / size
        variance = mean_square - mean.square()
        self.running_mean.lerp_(mean.detach(), 0.1)
        self.running_var.lerp_(variance.detach(), 0.1)
        scale = self.weight * (variance + self.eps).rsqrt()
        return x * scale[:, None, None] + (self.bias - mean * scale)[:, None, None]


def _sync_batch_norm(shape: tuple[int, ...]) -> Contest:
    x = torch.randn(shape, requires_grad=True)
    channels = shape[1]
    return Contest(step_of(ht.SyncBatchNorm(channels), x=x), step_of(_SyncNormByAutograd(channels), x=x))


def _sharded_optimizer(make: MakeModel) -> Contest:
    ours, theirs = make(), TorchDDP(make())
    return Contest(
        step_of(ours, ht.ShardedOptimizer(torch.optim.AdamW(ours.parameters()), ours)),
        step_of(theirs, ZeroRedundancyOptimizer(theirs.parameters(), torch.optim.AdamW)),
    )


def _timms_lars() -> type[torch.optim.Optimizer]:
    """Import it without the `__init__` of its packages, which needs torchvision."""
    root = Path(TIMM.origin).parent
    for name, folder in ("timm", root), ("timm.optim", root / "optim"):
        sys.modules[name] = ModuleType(name)
        sys.modules[name].__path__ = [str(folder)]
    return import_module("timm.optim.lars").Lars


def _lars(make: MakeModel) -> Contest:
    ours, theirs = make(), make()
    for model in (ours, theirs):
        step_of(model)()
    options = {"lr": 1e-3, "momentum": 0.9, "weight_decay": 1e-4}
    our_lars = ht.LARS([*ours.parameters()], exclude=lambda _: False, **options)
    return Contest(our_lars.step, _timms_lars()(theirs.parameters(), **options).step)


def _scaled_step(model: nn.Module, scaler: Any) -> Call:
    optimizer = _sgd(model)

    def step() -> None:
        optimizer.zero_grad()
        scaler.scale(model(BATCH).square().mean()).backward()
        scaler.step(optimizer)
        scaler.update()

    return step


def _grad_scaler(make: MakeModel) -> Contest:
    return Contest(
        _scaled_step(ht.DistributedDataParallel(make()), ht.GradScaler(device="cpu")),
        _scaled_step(TorchDDP(make()), torch.amp.GradScaler("cpu")),
    )


def _top_k_hook(residuals, bucket):  # torch compares a hook's annotations with its own classes
    """Send the largest hundredth with error feedback, by torch.topk and all_gather."""
    flat = bucket.buffer()
    total = residuals.setdefault((bucket.index(), len(flat)), torch.zeros_like(flat)).add_(flat)
    places = total.abs().topk(max(1, len(flat) // 100), sorted=False).indices
    all_places = places.new_empty(len(places) * size)
    all_values = flat.new_empty(len(places) * size)
    dist.all_gather_into_tensor(all_places, places)
    dist.all_gather_into_tensor(all_values, total[places])
    total[places] = 0
    future = torch.futures.Future()
    future.set_result(flat.zero_().index_add_(0, all_places, all_values, alpha=1 / size))
    return future


def _compressed(make: MakeModel, compressor: Any, hook: Callable[..., Any], state: Any) -> Contest:
    ours = ht.DistributedDataParallel(make())
    hpcdl.compress.Compression(ours, compressor)
    theirs = TorchDDP(make(), bucket_cap_mb=100)
    theirs.register_comm_hook(state, hook)
    return Contest(step_of(ours), step_of(theirs))


def _fp16(make: MakeModel) -> Contest:
    return _compressed(make, hpcdl.compress.make("fp16"), default_hooks.fp16_compress_hook, None)


def _powersgd(make: MakeModel) -> Contest:
    state = powerSGD_hook.PowerSGDState(None, 4, start_powerSGD_iter=2)
    return _compressed(make, hpcdl.compress.make("powersgd", rank=4), powerSGD_hook.powerSGD_hook, state)


def _top_k(make: MakeModel) -> Contest:
    return _compressed(make, hpcdl.compress.make("topk", density=0.01), _top_k_hook, {})


def _sampler(samples: int) -> Contest:
    ours = ht.ExactSampler(range(samples))
    theirs = torch.utils.data.DistributedSampler(range(samples), size, rank, shuffle=False)
    return Contest(lambda: [*ours], lambda: [*theirs])


DDP = "torch's DDP"
CASES = [
    Case("DDP, wrap and first step", DDP, _by_both_wrappers(_wrap_and_step), MODELS),
    Case("DDP, step", DDP, _by_both_wrappers(_step), MODELS),
    Case("DDP, set_to_none=False", DDP, _by_both_wrappers(_step_with_zeroed_gradients), MODELS),
    Case("DDP, half unused", DDP, _by_both_wrappers(_half_unused), MODELS),
    Case("DDP, N batch norms", DDP, _by_both_wrappers(_batch_norms), (3, 53)),
    Case("DDP, 4 passes, no_sync", DDP, _by_both_wrappers(_accumulation), MODELS),
    Case("DDP, sparse embedding", DDP, _by_both_wrappers(_sparse_embedding), (2_000, 300_000)),
    Case("DistributedOptimizer", DDP, partial(_wrapped_optimizer, ht.DistributedOptimizer), MODELS),
    Case("hvd.DistributedOptimizer", DDP, partial(_wrapped_optimizer, hvd.DistributedOptimizer), MODELS),
    Case("hvd.allreduce", "gloo", _horovod_allreduce),
    Case("hvd.allgather", "gloo", _horovod_allgather),
    Case("differentiable all_gather", "gloo", _differentiable_all_gather),
    Case("SyncBatchNorm", "autograd, gloo", _sync_batch_norm, ((4, 24, 5, 5), (16, 48, 30, 30))),
    Case("ShardedOptimizer, AdamW", "ZeRO, torch's DDP", _sharded_optimizer, MODELS),
    *([Case("LARS.step", "timm", _lars, MODELS)] if TIMM else []),
    Case("GradScaler, step", "torch.amp", _grad_scaler, MODELS),
    Case("Compression fp16, step", "torch's hook", _fp16, MODELS),
    Case("Compression powersgd, step", "torch's hook", _powersgd, MODELS),
    Case("Compression topk, step", "torch.topk hook", _top_k, MODELS),
    Case("ExactSampler, an epoch", "torch's sampler", _sampler, (1_000, 1_000_000)),
]
