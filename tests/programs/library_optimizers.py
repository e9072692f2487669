"""Compares other libraries' optimisers that are sharded by default with one process. Run it before you list another.

    mpiexec -n 3 python tests/programs/library_optimizers.py [PACKAGE ...]

Each class runs with its defaults, and with each of its boolean or unset options changed. A rank has no tensor of the
second group, and one layer has a gradient only in some steps. The packages must be installed.
"""

import copy
import importlib
import inspect
import sys
import warnings

import torch
from torch import nn

import hpcdl
from hpcdl.torch import ShardedOptimizer
from hpcdl.torch.sharded.drop_in.known import LIBRARY_CLASSES

MODULES = {"timm": "timm.optim", "transformers": "transformers.optimization"}
NUMBERS = {"weight_decay": 0.1, "momentum": 0.8, "beta1": 0.8, "clipping_threshold": 0.5, "min_dim_size_to_factor": 2}
KEYWORDS = {"pytorch_optimizer": ("cautious", "adanorm", "adam_debias", "use_gc", "stable_adamw")}
"""Options that a package takes as **kwargs."""
STEPS = 8


def variants(package, kind):
    """Yield the options to try."""
    arguments = inspect.signature(kind).parameters
    numbers = {name: value for name, value in NUMBERS.items() if name in arguments}
    yield {}
    yield numbers
    for name, argument in arguments.items():
        if isinstance(argument.default, bool) and name != "differentiable":  # which is refused
            yield numbers | {name: not argument.default}
        elif name == "foreach":
            yield from (numbers | {name: value} for value in (False, True))
    for name in KEYWORDS.get(package, ()):
        yield numbers | {name: True}


def network():
    torch.manual_seed(0)
    layers = nn.Conv1d(2, 4, 3), nn.Flatten(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 8), nn.Linear(8, 1)
    return nn.Sequential(*layers).double()


def optimizer_of(model, kind, options):
    *others, last = model.parameters()
    return kind([{"params": others}, {"params": [last]}], **options)


def train(model, optimizer, ranks):
    """Return how far training has moved each weight."""
    start = nn.utils.parameters_to_vector(model.parameters()).detach().clone()
    getattr(optimizer, "train", lambda: None)()
    for step in range(STEPS):
        batches = torch.randn(hpcdl.size(), 5, 2, 4, generator=torch.Generator().manual_seed(step)).double()
        layers = model if step % 3 else model[:4] + model[5:]
        optimizer.zero_grad()
        (10 ** (step % 3) * (layers(batches[ranks].flatten(0, 1)) - 1).square().mean()).backward()
        optimizer.step()
        if step == STEPS // 2:
            optimizer.load_state_dict(copy.deepcopy(optimizer.state_dict()))
    getattr(optimizer, "eval", lambda: None)()
    return nn.utils.parameters_to_vector(model.parameters()).detach() - start


def relative_error(kind, options):
    """Return the sharded run's error, or None if the class fails or diverges with these options in one process."""
    try:
        expected = train(model := network(), optimizer_of(model, kind, options), slice(None))
    except Exception, SystemExit:  # lion_pytorch exits if it lacks Triton
        return None
    if not expected.norm().isfinite():
        return None
    optimizer = ShardedOptimizer(optimizer_of(model := network(), kind, options), model)
    assert not optimizer.is_replicated, kind
    moved = train(model, optimizer, [hpcdl.rank()])
    return float((moved - expected).norm() / expected.norm())


def main():
    warnings.simplefilter("ignore")
    is_right = True
    for package in sys.argv[1:] or LIBRARY_CLASSES:
        module = importlib.import_module(MODULES.get(package, package))
        for name in LIBRARY_CLASSES[package]:
            kind = getattr(module, name)
            tried = [options | rate for options in variants(package, kind) for rate in ({}, {"lr": 1e-3})]
            errors = [relative_error(kind, options) for options in tried]
            errors = [error for error in errors if error is not None]
            is_right &= bool(errors) and all(error < 1e-6 for error in errors)  # some keep float32 state
            if hpcdl.rank() == 0:
                print(f"{package}.{name}: {len(errors)} variants, off by {max(errors, default=0):.0e}", flush=True)
    return 0 if is_right else 1


if __name__ == "__main__":
    sys.exit(main())
