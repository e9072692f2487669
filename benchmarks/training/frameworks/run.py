"""Whether unchanged frameworks train the same weights over gloo and over hpcdl: make bench NAME=frameworks

Each program of programs.py takes six steps under hpcdl run, and some also under their own launchers, without and with
HPCDL_REPLACE_GLOO=1. Four ranks add in another order than gloo does, so their weights may differ by rounding.
Lightning starts its workers itself. Accelerate starts several only with --multi_gpu; its program keeps them on the CPU.
"""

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


def main() -> None:
    """Train, and print a table."""
    versions = ", ".join(f"{each} {version(each)}" for each in PACKAGES)
    print(f"At commit {commit()}, on {os.cpu_count()} cores with {versions}.\n")
    print("| framework | ranks | started by | weights differ by |\n|---|---|---|---|")
    for ranks, name in product((2, 4), PROGRAMS):
        print(f"| {name} | {ranks} | hpcdl run | {difference(by_hpcdl_run, name, ranks)} |", flush=True)
    for ranks, name in product((2, 4), LAUNCHERS):
        launcher = LAUNCHERS[name].format(ranks=ranks)
        print(f"| {name} | {ranks} | {launcher} | {difference(by_own_launcher, name, ranks)} |", flush=True)


if __name__ == "__main__":
    main()
