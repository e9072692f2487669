"""Unchanged frameworks over gloo and over hpcdl: `make bench NAME=frameworks` writes frameworks.md."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from importlib.metadata import version
from itertools import product
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import torch

from hpcdl.testing import run_ranks

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parents[2]))

from benchmarks.reporting import commit  # noqa: E402

PROGRAMS = {
    "Lightning": "lightning",
    "Transformers": "transformers",
    "Accelerate": "accelerate",
    "Ignite": "ignite",
    "DeepSpeed, ZeRO 1": "deepspeed 1",
    "DeepSpeed, ZeRO 3": "deepspeed 3",
    "torch.compile(ddp)": "compiled",
}
LAUNCHERS = {
    "Lightning": "python",
    "Transformers": "torchrun --standalone --nproc-per-node {ranks}",
    "Accelerate": "accelerate launch --multi_gpu --num_processes {ranks}",
}
PACKAGES = ("torch", "mpich", "lightning", "transformers", "accelerate", "pytorch-ignite", "deepspeed")
HEAD = """\
# Frameworks over gloo and over hpcdl

Written by `make bench NAME=frameworks` at commit {commit}, on {cores} cores with {versions}.

Each run of [programs.py](../training/frameworks/programs.py) has 10 million parameters, and is started by
`mpiexec -n N python -m hpcdl.run --backend gloo|hpcdl`. Nothing else is changed. Weights are compared after six
steps; four ranks add in another order than gloo does. For times, see [under torchrun](torchrun.md).

| framework | ranks | weights differ by |
|---|---|---|"""
OWN_HEAD = """
## By their own launchers

The same programs, without and with `HPCDL_REPLACE_GLOO=1`. Lightning starts its workers itself. Accelerate starts
several processes only with `--multi_gpu`, and the program keeps them on the CPU.

| framework | ranks | started by | weights differ by |
|---|---|---|---|"""


def by_hpcdl_run(name: str, ranks: int, backend: str, folder: str, env: dict[str, str]) -> Any:
    """Run a framework's program on MPI's ranks."""
    words = ["-m", "hpcdl.run", "--backend", backend, str(HERE / "programs.py"), *PROGRAMS[name].split()]
    return run_ranks(ranks, *words, cwd=folder, env=env, timeout_s=400)


def by_own_launcher(name: str, ranks: int, backend: str, folder: str, env: dict[str, str]) -> Any:
    """Run it as its users do."""
    command = [*LAUNCHERS[name].format(ranks=ranks).split(), str(HERE / "programs.py"), PROGRAMS[name]]
    env = os.environ | env | {"OMP_NUM_THREADS": "1", "HPCDL_REPLACE_GLOO": str(int(backend == "hpcdl"))}
    return subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=400)


def trained(start: Callable[..., Any], name: str, ranks: int, backend: str) -> torch.Tensor:
    """Train, and return the weights of all ranks."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"  # DeepSpeed compiles with the ninja that lies there
    with TemporaryDirectory() as folder:
        done = start(name, ranks, backend, folder, {"PATH": path, "RANKS": str(ranks)})
        if done.returncode:
            print(done.stderr, file=sys.stderr)
            raise RuntimeError(f"status {done.returncode} over {backend}")
        if (used := Path(folder, "backend").read_text()) != backend:
            raise RuntimeError(f"it ran over {used}, not {backend}")
        return torch.cat([torch.load(f"{folder}/weights-{rank}.pt") for rank in range(ranks)])


def difference(start: Callable[..., Any], name: str, ranks: int) -> str:
    """Format the largest difference between the weights of the two backends, or say why there is none."""
    try:
        gloo, ours = (trained(start, name, ranks, backend) for backend in ("gloo", "hpcdl"))
    except (RuntimeError, TimeoutError, subprocess.TimeoutExpired) as error:
        return f"fails: {str(error).splitlines()[0]}"
    return f"{(ours - gloo).abs().max():.1g}"


def own_launchers() -> list[str]:
    """The lines of the second table."""
    lines = [OWN_HEAD]
    for ranks, name in product((2, 4), LAUNCHERS):
        launcher = LAUNCHERS[name].format(ranks=ranks)
        lines.append(f"| {name} | {ranks} | `{launcher}` | {difference(by_own_launcher, name, ranks)} |")
        print(lines[-1], flush=True)
    return lines


def main() -> None:
    """Train, and write the page."""
    versions = ", ".join(f"{each} {version(each)}" for each in PACKAGES)
    lines = [HEAD.format(commit=commit(), cores=os.cpu_count(), versions=versions)]
    for ranks, name in product((2, 4), PROGRAMS):
        lines.append(f"| {name} | {ranks} | {difference(by_hpcdl_run, name, ranks)} |")
        print(lines[-1], flush=True)
    remarks = (HERE / "template.md").read_text()
    (HERE.parents[1] / "results" / "frameworks.md").write_text("\n".join([*lines, *own_launchers(), "", remarks]))


if __name__ == "__main__":
    main()
