"""DiLoCo on four hosts with slow links, against synchronous AdamW and torch's PowerSGD hook: make bench NAME=slow-links

Needs root, iproute2, matplotlib and the Bible (apt-get install bible-kjv bible-kjv-text). The parts are: share, the
time spent computing with 10 million parameters; loss, after as many tokens; time, to that loss. Each part's numbers are
kept in slow-links.json, so parts can be run one by one. Writes slow-links.md and slow-links.svg.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[3]))
sys.path.append(str(Path(__file__).resolve().parents[3] / "tests"))

from cluster.hosts import Hosts, missing

from benchmarks.reporting import commit
from benchmarks.speed.standard import run as standard  # which puts the folder of tests on the path
from benchmarks.techniques.slow_links.report import (
    BLOCKING,
    DILOCO,
    FAR,
    LINKS,
    NEAR,
    ONE_NODE,
    POWERSGD,
    SLOW,
    SYNC,
    UNCOMPRESSED,
    UNLIMITED,
    Links,
    write,
)

HERE = Path(__file__).resolve().parent
RANKS, SEEDS = 4, (0, 1, 2)

SETTINGS: dict[str, Any] = {"every": 15, "fragments": 3, "delay": 5, "outer_lr": 0.5, "outer_momentum": 0.8}
COMPRESSION: dict[str, Any] = {"compress": "chunked", "compress_density": 1 / 16}
"""DiLoCo has these settings in every part."""

LARGE, SMALL = [8, 376, 4, 6], [32, 32, 2, 1]
"""The transformers: context, width, heads and layers."""
RECIPE: dict[str, Any] = {"max_steps": 6000, "batch_size": 128, "warmup_steps": 600, "schedule": "linear"}
METHODS: dict[str, dict[str, Any]] = {
    SYNC: {"lr": 0.045},
    DILOCO: {"mode": "diloco", "lr": 0.028, "momentum": 0.8, **SETTINGS, **COMPRESSION},
    POWERSGD: {"lr": 0.045, "powersgd": 4},
}
STEP_S = 0.025
LIMITS = {UNLIMITED: 2.0, FAR: 1.2, NEAR: 1.4}
"""The others are stopped after so many times the time of all padded steps. To agree on that, ranks must wait."""

Jobs = Iterator[tuple[str, str, dict[str, Any]]]
"""Each with its link, its name, and the arguments of a function in ranks.py."""


def share(scale: float, data: str) -> Jobs:
    """Steps of 200 ms; after the first run on each link, the time of the final mean is taken too."""
    ways = {DILOCO: SETTINGS | COMPRESSION, BLOCKING: SETTINGS | COMPRESSION | {"delay": 0}, UNCOMPRESSED: SETTINGS}
    for link in (FAR, SLOW):
        for name, options in ways.items():
            if (link, name) != (SLOW, UNCOMPRESSED):  # which takes 50 s for each interval
                steps = max(1, round(scale * (8 if name == DILOCO else 2))) * SETTINGS["every"]
                job = {"options": options, "model": LARGE if scale >= 1 else SMALL, "steps": steps, "step_s": 0.2}
                yield link, name, job | {"settles": name == DILOCO}


def training(name: str, scale: float, data: str, **more: Any) -> dict[str, Any]:
    """Return the job that trains the small model by a method."""
    lengths = {key: max(1, round(scale * RECIPE[key])) for key in ("max_steps", "warmup_steps")}
    return {"options": RECIPE | lengths | METHODS[name] | {"seed": 0} | more, "model": SMALL, "data": data}


def loss(scale: float, data: str) -> Jobs:
    """Without padding and on one node: the loss does not depend on the link."""
    for name in (DILOCO, SYNC):
        for seed in SEEDS:
            yield ONE_NODE, f"{name}/{seed}", training(name, scale, data, seed=seed)


def timed(scale: float, data: str) -> Jobs:
    """With the first seed."""
    for link, limit in LIMITS.items():
        for name in (DILOCO,) if link == UNLIMITED else (DILOCO, POWERSGD, SYNC):
            job = training(name, scale, data, step_time=STEP_S)
            limit_s = None if name == DILOCO else limit * STEP_S * job["options"]["max_steps"]
            yield link, name, job | {"limit_s": limit_s}


PARTS = {"share": share, "loss": loss, "time": timed}


def launch(link: str, words: list[str]) -> None:
    """Run a program on four ranks with such a link between them."""
    programs, variables = Path(sys.executable).parent, {"OMP_NUM_THREADS": "1", "HPCDL_TUNING": "0"}
    if link == ONE_NODE:
        line = [str(programs / "mpiexec"), "-n", str(RANKS), *words]
        subprocess.run(line, env=os.environ | variables, check=True, timeout=3600)
        return
    rate, round_trip_s = LINKS[link]
    with Hosts(RANKS, rate, round_trip_s / 2, both_ways=True) as hosts:
        line = hosts.mpiexec("mpich", programs, 1, words, variables | {"GLOO_SOCKET_IFNAME": "eth0"})
        subprocess.run(line, check=True, timeout=3600)


def measured(jobs: Jobs, earlier: Links) -> dict[str, Any]:
    """Run the jobs, one launch for each link, and return them with their results. Earlier runs are not repeated."""
    links: dict[str, dict[str, Any]] = {}
    for link, name, job in jobs:
        known = earlier.get(link, {}).get(name, {})
        links.setdefault(link, {})[name] = known if job.items() <= known.items() else job
    for link, its in links.items():
        if not (new := {name: job for name, job in its.items() if "parameters" not in job}):
            continue
        print(f"{link}:", flush=True)
        with tempfile.TemporaryDirectory() as folder:
            given, results = Path(folder, "jobs.json"), Path(folder, "results.json")
            given.write_text(json.dumps(new))
            launch(link, [sys.executable, str(HERE / "ranks.py"), str(given), str(results)])
            for name, found in json.loads(results.read_text()).items():
                its[name] |= found
    return {
        "machine": f"{standard.machine_with_hosts()}, torch {version('torch')}, MPICH",
        "date": time.strftime("%Y-%m-%d"),
        "commit": commit(),
        "links": links,
    }


def main() -> None:
    """Measure the parts that are asked for, and write the report."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--parts", nargs="*", choices=PARTS, default=[*PARTS], help="none: only write the report")
    parser.add_argument("--resume", action="store_true", help="keep the stored runs whose settings are unchanged")
    parser.add_argument("--scale", type=float, default=1.0, help="a fraction of the steps, for a trial")
    parser.add_argument("--data", default="bible", help="a text file to use instead")
    parser.add_argument("--output", type=Path, default=HERE.parents[1] / "results", help="the folder to write to")
    arguments = parser.parse_args()
    if arguments.parts and (problem := missing()):
        sys.exit(problem)
    arguments.output.mkdir(parents=True, exist_ok=True)
    file = arguments.output / "slow-links.json"
    numbers = json.loads(file.read_text()) if file.exists() else {}
    for part in arguments.parts:
        earlier = numbers[part]["links"] if arguments.resume and part in numbers else {}
        numbers[part] = measured(PARTS[part](arguments.scale, arguments.data), earlier)
        file.write_text(json.dumps(numbers) + "\n")
    if "loss" in numbers:
        write(numbers, arguments.output)
    else:
        print("no report yet: it needs --parts loss")


if __name__ == "__main__":
    main()
