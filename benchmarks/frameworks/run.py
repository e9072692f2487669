"""Unchanged frameworks over gloo and over hpcdl: `make bench NAME=frameworks` writes frameworks.md, in ten minutes."""

from __future__ import annotations

import json
import os
import sys
from importlib.metadata import version
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from hpcdl.testing import run_ranks

HERE = Path(__file__).resolve().parent
PROGRAMS = {
    "Lightning": "lightning",
    "Transformers": "transformers",
    "Accelerate": "accelerate",
    "Ignite": "ignite",
    "DeepSpeed, ZeRO 1": "deepspeed 1",
    "DeepSpeed, ZeRO 3": "deepspeed 3",
    "torch.compile(ddp)": "compiled",
}
PACKAGES = ("torch", "mpich", "lightning", "transformers", "accelerate", "pytorch-ignite", "deepspeed")
HEAD = """\
# Frameworks over gloo and over hpcdl

Written by `make bench NAME=frameworks`, on {cores} cores with {versions}.

Each run of [programs.py](../frameworks/programs.py) has 10 million parameters, and is started by
`mpiexec -n N python -m hpcdl.run --backend gloo|hpcdl`. Nothing else is changed. Weights are compared after six
steps; four ranks add in another order than gloo does. Times are medians in ms. "Added" is a step minus the next one,
which DDP does not synchronise, so it includes DDP's own copies.

| framework | ranks | weights differ by | step, gloo | step, hpcdl | added, gloo | added, hpcdl | hpcdl / gloo, added |
|---|---|---|---|---|---|---|---|"""


def trained(program: str, ranks: int, backend: str) -> dict[str, Any]:
    """The weights of all ranks, and the times."""
    words = ["-m", "hpcdl.run", "--backend", backend, str(HERE / "programs.py"), *program.split()]
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"  # DeepSpeed compiles with the ninja that lies there
    with TemporaryDirectory() as folder:
        done = run_ranks(ranks, *words, cwd=folder, env={"PATH": path}, timeout_s=400)
        if done.returncode:
            print(done.stderr, file=sys.stderr)
            raise RuntimeError(f"status {done.returncode} over {backend}")
        found = json.loads(Path(folder, "found.json").read_text())
        if found["backend"] != backend:
            raise RuntimeError(f"it ran over {found['backend']}, not {backend}")
        return found | {"weights": torch.cat([torch.load(f"{folder}/weights-{rank}.pt") for rank in range(ranks)])}


def cells(program: str, ranks: int) -> list[str]:
    """What comes of both backends."""
    try:
        gloo, ours = both = [trained(program, ranks, backend) for backend in ("gloo", "hpcdl")]
    except (RuntimeError, TimeoutError) as error:
        return [f"fails: {str(error).splitlines()[0]}", *[""] * 5]
    times = [f"{each[name]:.0f}" if each[name] else "" for name in ("step", "added") for each in both]
    ratio = f"{ours['added'] / gloo['added']:.2f}" if gloo["added"] else ""
    return [f"{(ours['weights'] - gloo['weights']).abs().max():.1g}", *times, ratio]


def main() -> None:
    """Train, and write the page."""
    lines = [HEAD.format(cores=os.cpu_count(), versions=", ".join(f"{each} {version(each)}" for each in PACKAGES))]
    for ranks, name in product((2, 4), PROGRAMS):
        lines.append(f"| {' | '.join([name, str(ranks), *cells(PROGRAMS[name], ranks)])} |")
        print(lines[-1], flush=True)
    remarks = (HERE / "template.md").read_text()
    (HERE.parent / "results" / "frameworks.md").write_text("\n".join([*lines, "", remarks]))


if __name__ == "__main__":
    main()
