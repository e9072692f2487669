"""The backend against gloo under plain torchrun: `make bench NAME=torchrun ARGS="PART ..."` writes torchrun.md.

A part replaces its own figures in torchrun.json, and the page is made from that file. Without ARGS all parts run, in
about twenty minutes. Those between hosts need root.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[2]
sys.path += [str(ROOT), str(ROOT / "tests")]

from cluster.hosts import ADDRESSES, CONGESTION, Hosts  # noqa: E402

from benchmarks.launching import machine  # noqa: E402
from benchmarks.reporting import commit  # noqa: E402
from benchmarks.training.torchrun.report import page  # noqa: E402

STARTS, SIZES, LIMIT_S = 5, {"1 MiB": 1 << 20, "16 MiB": 1 << 24}, 600
CALL_S, PROGRAM_S = 0.5, 8
TORCHRUN = "-m", "torch.distributed.run"
ON_ONE_NODE = "--standalone", "--nproc-per-node", "2"
ENVIRONMENT = os.environ | {"OMP_NUM_THREADS": "1", "HPCDL_REPLACE_GLOO": ""}
PROGRAMS = (
    ("ddp_gpt", "ddp_policy", "ddp_sparse", "dlrm"),
    ("fsdp", "tensor_parallel", "pipeline", "zero"),
    ("ddp_wide", "experts", "contrastive"),
)
VERSIONS = """
from importlib.metadata import distributions
found = {each.name.lower(): each.version for each in distributions()}
names = ("torch", "mpich", "transformers")
print(", ".join(f"{name} {found[name]}" for name in names if name in found))
"""


def newest_with_mpich() -> str:
    """Return a Python with the packages of .venv-newest, but pip's MPICH: torchrun starts no Open MPI between hosts."""
    newest, venv = ROOT / ".venv-newest", ROOT / "build" / "venv-torchrun"
    if not newest.exists():
        sys.exit("there is no .venv-newest: run make .venv-newest/.ready, or pass --python")
    if not [*venv.glob("lib/*/site-packages/newest.pth")]:
        subprocess.run([newest / "bin" / "python", "-m", "venv", "--clear", venv], check=True)
        subprocess.run([venv / "bin" / "python", "-m", "pip", "install", "--quiet", "mpich", "mpi4py"], check=True)
        theirs, ours = (next(each.glob("lib/*/site-packages")) for each in (newest, venv))
        (ours / "newest.pth").write_text(f"import site; site.addsitedir({str(theirs)!r})\n")
    return str(venv / "bin" / "python")


def on_one_node(python: str, script: str, *words: object) -> Any:
    """Return what rank 0 of two workers prints."""
    command = [python, *TORCHRUN, *ON_ONE_NODE, str(HERE / script), *map(str, words)]
    return json.loads(subprocess.check_output(command, env=ENVIRONMENT, timeout=LIMIT_S).splitlines()[-1])


def on_two_hosts(rate: str, workers: int, python: str, script: str, *words: object) -> Any:
    """Return what rank 0 prints, with one torchrun and so many workers on each of two hosts."""
    with Hosts(2, rate) as hosts, ExitStack() as stack:
        launchers = []
        for node in range(2):
            options = f"--nnodes 2 --node-rank {node} --master-addr {ADDRESSES}1 --master-port 29500".split()
            options += ["--nproc-per-node", str(workers)]
            command = hosts.command(node + 1, [python, *TORCHRUN, *options, str(HERE / script), *map(str, words)])
            env = ENVIRONMENT | {"GLOO_SOCKET_IFNAME": "eth0"}
            launchers.append(stack.enter_context(subprocess.Popen(command, env=env, stdout=subprocess.PIPE)))
            stack.callback(launchers[-1].kill)
        printed = launchers[0].communicate(timeout=LIMIT_S)[0]
        if any(each.wait(LIMIT_S) for each in launchers):
            raise RuntimeError(f"{script} has failed between the hosts")
    return json.loads(printed.splitlines()[-1])


def start_and_long_calls(python: str) -> dict[str, list[float]]:
    """Return the seconds, over gloo and over hpcdl, of long all-reduces and of the group's start."""
    found = on_one_node(python, "ranks.py", "hpcdl", *SIZES.values())
    rows = {f"all-reduce of {name}": [*found[str(nbytes)].values()] for name, nbytes in SIZES.items()}
    starts = [[on_one_node(python, "ranks.py", way)["start"] for way in ("gloo", "hpcdl")] for _ in range(STARTS)]
    return rows | {"start of the group": [*map(median, zip(*starts, strict=True))]}


def generation_speeds(python: str) -> dict[str, float]:
    """Return the tokens a second of each way. Raise RuntimeError if their tokens differ, or another backend ran."""
    speeds: dict[str, list[float]] = {"gloo": [], "hpcdl": [], "alone": []}
    texts = set()
    for way in [*speeds] * 3:
        launcher, threads = ((), "2") if way == "alone" else ((*TORCHRUN, *ON_ONE_NODE), "1")
        env = os.environ | {"OMP_NUM_THREADS": threads, "HPCDL_REPLACE_GLOO": "1" if way == "hpcdl" else ""}
        printed = subprocess.check_output([python, *launcher, str(HERE / "generate.py")], env=env, timeout=LIMIT_S)
        found = json.loads(printed.splitlines()[-1])
        speeds[way].append(found["speed"])
        texts.add(tuple(found["tokens"]))
        if len(texts) > 1 or (found["backend"] == "hpcdl") != (way == "hpcdl"):
            raise RuntimeError(f"{way} has run over {found['backend']}, and the tokens so far are {texts}")
    return {way: median(each) for way, each in speeds.items()}


def worker(launch: Callable[..., Any], *words: object) -> Callable[[str], Any]:
    """Return a part that runs a script, as a function of the Python to use."""
    return lambda python: launch(python, *words)


PARTS: dict[str, Callable[[str], Any]] = {
    "calls": worker(on_one_node, "calls.py", CALL_S),
    "calls-hosts": worker(partial(on_two_hosts, "", 1), "calls.py", CALL_S),
    **{f"programs-{n}": worker(on_one_node, "programs.py", PROGRAM_S, *PROGRAMS[n - 1]) for n in (1, 2, 3)},
    **{
        f"{kind}-{n}": worker(partial(on_two_hosts, "1gbit", workers), "programs.py", PROGRAM_S, *PROGRAMS[n - 1])
        for kind, workers in (("programs-hosts", 1), ("programs-2x2-hosts", 2))
        for n in (1, 2)
    },
    "programs-fast-hosts": worker(partial(on_two_hosts, "", 1), "programs.py", 4 * PROGRAM_S, "ddp_wide"),
    "start": start_and_long_calls,
    "generation": generation_speeds,
}


def main() -> None:
    """Measure the parts, store each at once, and write the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"of {', '.join(PARTS)}; by default all")
    parser.add_argument("--python", help="that of the workers, with MPICH; by default one with the newest torch")
    parser.add_argument("--out", type=Path, default=HERE.parents[1] / "results")
    given = parser.parse_args()
    if unknown := {*given.parts} - {*PARTS}:
        parser.error(f"the parts are {', '.join(PARTS)}, not {', '.join(sorted(unknown))}")
    file = given.out / "torchrun.json"
    stored = json.loads(file.read_text()) if file.exists() else {}
    for part in given.parts or PARTS:
        # Only this Python has requirements.txt.
        python = sys.executable if part == "generation" else given.python or newest_with_mpich()
        versions = subprocess.check_output([python, "-c", VERSIONS], text=True).strip()
        stored[part] = {"commit": commit(), "machine": machine(), "versions": versions, "found": PARTS[part](python)}
        stored[part] |= {"congestion": CONGESTION} if "hosts" in part else {}
        file.write_text(
            "{\n" + ",\n".join(f'"{name}": {json.dumps(stored[name])}' for name in sorted(stored)) + "\n}\n"
        )
        (given.out / "torchrun.md").write_text(page(stored))
    print(page(stored))


if __name__ == "__main__":
    main()
