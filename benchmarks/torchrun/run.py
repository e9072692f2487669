"""The backend against gloo under plain torchrun: `make bench NAME=torchrun` writes torchrun.md, in five minutes."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path
from statistics import median
from typing import Any

HERE = Path(__file__).resolve().parent
STARTS, SIZES = 5, {"1 MiB": 1 << 20, "16 MiB": 1 << 24}
TORCHRUN = sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node", "2"
HEAD = """\
# Under torchrun

Written by `make bench NAME=torchrun`, on {cores} cores with {versions}.

Two ranks of one node, started by `torchrun --standalone --nproc-per-node 2`. The all-reduces sum float32, and the
backends take turns in the same processes. The start lasts from the last rank's `init_process_group` to the end of the
first barrier, and includes importing hpcdl. All times are medians.

| what | gloo | hpcdl | hpcdl against gloo |
|---|---|---|---|"""
PROGRAM = """
## A whole program

SmolLM2-135M generates 24 tokens in float32, with its feed-forward layers split over two ranks of one thread by the
tensor parallelism of Transformers {version}. The ways take turns for three launches each, and all give the same tokens.

| way | tokens a second, median |
|---|---|
| two ranks over gloo | {gloo:.1f} |
| two ranks with `HPCDL_REPLACE_GLOO=1` | {hpcdl:.1f} |
| one process of two threads | {alone:.1f} |

The gain is over gloo, not over running the model in one process."""


def launch(*words: object) -> Any:
    """What rank 0 of one start prints."""
    env = os.environ | {"OMP_NUM_THREADS": "1", "HPCDL_REPLACE_GLOO": ""}
    command = [*TORCHRUN, str(HERE / "ranks.py"), *map(str, words)]
    return json.loads(subprocess.run(command, env=env, stdout=subprocess.PIPE, check=True, timeout=600).stdout)


def generation_speeds() -> dict[str, float]:
    """Return the tokens a second of each way. Raise RuntimeError if their tokens differ, or another backend ran."""
    speeds: dict[str, list[float]] = {"gloo": [], "hpcdl": [], "alone": []}
    texts = set()
    for way in [*speeds] * 3:
        launcher, threads = ([sys.executable], "2") if way == "alone" else (TORCHRUN, "1")
        env = os.environ | {"OMP_NUM_THREADS": threads, "HPCDL_REPLACE_GLOO": "1" if way == "hpcdl" else ""}
        printed = subprocess.check_output([*launcher, str(HERE / "generate.py")], env=env, timeout=600)
        found = json.loads(printed.splitlines()[-1])
        speeds[way].append(found["speed"])
        texts.add(tuple(found["tokens"]))
        if len(texts) > 1 or (found["backend"] == "hpcdl") != (way == "hpcdl"):
            raise RuntimeError(f"{way} has run over {found['backend']}, and the tokens so far are {texts}")
    return {way: median(each) for way, each in speeds.items()}


def main() -> None:
    """Measure, and write the page."""
    versions = ", ".join(f"{each} {version(each)}" for each in ("torch", "mpich"))
    lines, found = [HEAD.format(cores=os.cpu_count(), versions=versions)], launch("hpcdl", *SIZES.values())
    for name, nbytes in SIZES.items():
        gloo, ours = (1e3 * found[str(nbytes)][backend] for backend in ("gloo", "hpcdl"))
        lines.append(f"| all-reduce of {name} | {gloo:.2f} ms | {ours:.2f} ms | {ours / gloo:.2f} times |")
    starts = [[launch(backend)["start"] for backend in ("gloo", "hpcdl")] for _ in range(STARTS)]
    gloo, ours = map(median, zip(*starts, strict=True))
    lines.append(f"| start of the group | {gloo:.2f} s | {ours:.2f} s | {ours - gloo:+.2f} s |")
    lines.append(PROGRAM.format(version=version("transformers"), **generation_speeds()))
    print(page := "\n".join(lines))
    (HERE.parent / "results" / "torchrun.md").write_text(f"{page}\n")


if __name__ == "__main__":
    main()
