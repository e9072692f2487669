"""Check that a change of the trainer's code changes no result: make guard BASE=COMMIT

For each pair of deterministic options, `record` stores the model's hash, the bytes sent and a checkpoint from the
middle of the run, or the refusal. `check` trains again, also from those checkpoints, and lists what differs.

    mpiexec -n 2 python guard.py record|check FOLDER [PATTERN OF THE CASES' NAMES]

The bits depend on the processor and on torch, so both run on one machine. It uses only public interfaces.
"""

import gc
import hashlib
import json
import logging
import re
import shutil
import sys
import warnings
from itertools import combinations
from pathlib import Path

import torch
from mpi4py import MPI
from torch import nn

import hpcdl
from hpcdl.train import Callback, Run, Task
from hpcdl.train.config import COMPRESSIONS
from hpcdl.train.config.flat import from_options

STEPS, MIDDLE = 5, 2
MODES = {
    **{name: {"mode": name, "every": 2} for name in ("local", "gossip", "elastic", "diloco")},
    "every step": {"mode": "local", "every": 1},
    "federated": {"mode": "federated", "clients": 3, "fraction": 1.0},
    "stages": {"mode": "pipeline", "stages": 2},
    "replicas": {"mode": "pipeline", "stages": 1},
    "split": {"mode": "pipeline", "stages": 1, "split": 2},
    "server": {"mode": "parameter-server"},  # with a single worker
    "backups": {"mode": "backup-workers", "backups": 0},
}
EXACT, SHARDS = {"same_result": True}, {f"shard {each}": {"shard": each} for each in ("optimizer", "model")}
OPTIONS = {
    "sync": {},
    **MODES,
    **SHARDS,
    "exact": EXACT,
    **{f"exact {name}": EXACT | (MODES | SHARDS)[name] for name in ("federated", "stages", "replicas", *SHARDS)},
    "sharded replicas": MODES["replicas"] | {"shard": "optimizer"},
    **{name: {"compress": name} for name in COMPRESSIONS},
    "by node": {"compress": "topk", "exchange": "by_node"},
    **{name: {"precision": name[:4]} for name in ("bf16 passes", "fp16 passes")},
    "wire": {"wire_dtype": "bfloat16"},
    "clip": {"clip_norm": 0.05},
    "micro": {"micro_batch": 3},
    "ring": {"algorithm": "ring"},
    "buckets": {"bucket_cap_mb": 1e-4},
    **{f"overlap {each}": {"overlap": each} for each in ("on", "off")},
    "adam": {"optimizer": "adam", "schedule": "cosine"},
    "lars": {"optimizer": "lars"},
    "batch norm": {"task": "batch norm", "micro_batch": 4},
}


def task(kind):
    """Some labels are ignored and there is dropout, or else all count and there is a batch norm."""
    x = torch.randn(37, 16, generator=torch.Generator().manual_seed(0))
    y = (x.sum(1) > 0).long()
    if kind is None:
        y[::5] = -100

    def model():
        middle = nn.Dropout(0.2) if kind is None else nn.BatchNorm1d(24)
        return nn.Sequential(nn.Linear(16, 24), nn.Linear(24, 24), middle, nn.Tanh(), nn.Linear(24, 2))

    return Task("signs", model, (x[:30], y[:30]), (x[30:], y[30:]))


class Middle(Callback):
    """Saves once, and notes the bytes sent before the first step."""

    def __init__(self, folder):
        self.folder, self.before = folder, hpcdl.sent_bytes()  # a server gets no on_start

    def on_start(self, run):
        self.before = hpcdl.sent_bytes()

    def on_step(self, run, result):
        if self.folder and run.progress.step >= MIDDLE:
            run.save(self.folder)
            self.folder = None


def outcome(options, output, save=None, **more):
    options, middle = {"max_steps": STEPS, "batch_size": 8, "device": "cpu", **options, **more}, Middle(save)
    kind = options.pop("task", None)
    try:
        run = Run(task(kind), from_options(options | {"output": str(output)}), callbacks=[middle])
    except ValueError as error:
        return {"refused": str(error)}
    result = run.fit()
    # Not step by step: an overlapped all-gather counts when it ends, which may be after its step.
    sent = MPI.COMM_WORLD.allgather(hpcdl.sent_bytes() - middle.before)
    files = b"".join(each.read_bytes() for each in sorted(output.glob("*.safetensors")))
    losses = [f"{epoch.loss:.9g} {epoch.test_loss:.9g}" for epoch in result.history]
    return {"status": result.status, "model": hashlib.sha256(files).hexdigest(), "losses": losses, "sent": sent}


def stored(folder, name):
    return json.loads((folder / f"{name}.json").read_text())


def main(action, folder, part=""):
    comm, folder, differences = MPI.COMM_WORLD, Path(folder), 0
    folder.mkdir(exist_ok=True)
    torch.set_num_threads(1)
    gc.freeze()  # each run collects garbage, and would scan all that torch has imported
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    pairs = {f"{a}, {b}": (OPTIONS[a], OPTIONS[b]) for a, b in combinations(OPTIONS, 2)}
    cases = {name: a | b for name, (a, b) in pairs.items() if not a.keys() & b.keys() and re.search(part, name)}
    found = {}
    for name, options in cases.items():
        middle, scratch = folder / name, folder / "scratch"
        if comm.rank == 0:
            shutil.rmtree(scratch, ignore_errors=True)
        comm.Barrier()
        found[name] = outcome(options, scratch / "whole", middle if action == "record" else scratch / "unused")
        if middle.exists():
            if comm.rank == 0:
                shutil.copytree(middle, scratch / "middle")
            comm.Barrier()
            more = {"checkpoint": str(scratch / "middle"), "resume": True}
            resumed = outcome(options, scratch / "resumed", **more)
            resumed.pop("sent", None)  # with --checkpoint the ranks ask for signals, at moments that depend on timing
            found[name] |= {f"resumed {key}": value for key, value in resumed.items()}
        comm.Barrier()
        if action == "record" and comm.rank == 0:
            (folder / f"{name}.json").write_text(json.dumps(found[name]))
        if action == "check" and comm.rank == 0 and found[name] != (before := stored(folder, name)):
            differences += 1
            for key in sorted(before | found[name]):
                if before.get(key) != found[name].get(key):
                    print(f"{name}: {key} was {before.get(key)}, is {found[name].get(key)}", flush=True)
    if comm.rank == 0:
        refused = sum("refused" in each for each in found.values())
        print(f"{len(found) - refused} pairs trained, {refused} were refused, {differences} differ")
    return int(differences > 0)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
