"""Pickle objects with a release (`pickles.py write FOLDER`), and load them with the checkout (`read FOLDER`).

A model with its optimiser must then take the step that it took in the release, and a record must have its values.
"""

import pickle
import sys
from contextlib import suppress
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import torch

TRAINED = ("LARS", "wrapper")


def step(model, optimizer, *schedulers):
    optimizer.zero_grad()
    model(torch.ones(2, 4)).square().mean().backward()
    for each in (optimizer, *schedulers):
        each.step()
    return [each.detach().clone() for each in model.parameters()]


def records():
    """Yield one of each named tuple that the release exports, such as a `Cost` or a federated `Round`."""
    for package in map(import_module, ("hpcdl.collectives", "hpcdl.sgd")):
        for name in package.__all__:
            kind = getattr(package, name)
            if isinstance(kind, type) and hasattr(kind, "_fields") and name != "Passed":  # which only a callback sees
                yield f"record {name}", kind(*range(len(kind._fields)))


def objects():
    import hpcdl.torch as ht
    from hpcdl import collectives, data, sgd

    model = torch.nn.Linear(4, 2)
    lars = ht.LARS(model.parameters(), lr=0.1)
    yield "LARS", (model, lars, ht.GradualWarmup(torch.optim.lr_scheduler.StepLR(lars, 2), 4))
    wrapper = ht.DistributedDataParallel(torch.nn.Linear(4, 2))
    yield "wrapper", (wrapper, torch.optim.SGD(wrapper.parameters(), lr=0.1, momentum=0.9))
    scaler = ht.GradScaler()
    scaler.scale(model(torch.ones(2, 4)).sum() * float("inf")).backward()
    scaler.step(lars)
    scaler.update()
    yield "GradScaler", scaler
    yield "BatchGrowth", ht.BatchGrowth(8, [1], factor=2, limit=32)
    yield "Schedule", collectives.schedule("ring", 3, 6)
    yield "Clock", collectives.clock("ring", [2, 1])
    yield "Pace", sgd.Pace()
    yield "DelayCompensation", sgd.DelayCompensation()
    if find_spec("hpcdl.train"):
        train = import_module("hpcdl.train")
        yield "Recipe", train.Recipe()
        rows = torch.ones(2, 4), torch.arange(2)
        yield "Task", train.Task("rows", partial(torch.nn.Linear, 4, 2), rows, rows)
    if hasattr(data, "ImageSet"):
        yield "record ImageSet", data.ImageSet("name", data.Part(0, 1), data.Part(2, 3))
    yield from records()


def write(folder):
    for name, each in objects():
        stored = None
        with suppress(Exception):  # else the release could not store it either
            pickle.loads(candidate := pickle.dumps(each))
            stored = candidate
        if stored:
            expected = None
            if name in TRAINED:
                expected = step(*each)
            elif name.startswith("record"):
                expected = [tuple(value) if isinstance(value, tuple) else value for value in each]
            (folder / f"{name}.pkl").write_bytes(pickle.dumps((stored, expected)))


def read(folder):
    """hpcdl is not imported first, as in a script that only loads."""
    for file in sorted(folder.glob("*.pkl")):
        print(file.stem)
        stored, expected = pickle.loads(file.read_bytes())
        loaded = pickle.loads(stored)
        if file.stem in TRAINED:
            torch.testing.assert_close(step(*loaded), expected)
        elif expected:
            assert list(loaded[: len(expected)]) == expected


if __name__ == "__main__":
    {"write": write, "read": read}[sys.argv[1]](Path(sys.argv[2]))
