"""The methods that change the result, on a pretrained language model: make bench NAME=real-model

Two ranks, as if on two nodes, fine-tune all of distilgpt2 on the same tokens of the Bible (apt-get install bible-kjv
bible-kjv-text) with each method. It takes 45 minutes on two cores, which need not be idle, and 10 GB of memory. Each
run is stored in real-model.json as it ends, and the page real-model.md is written anew.
"""

from __future__ import annotations

import argparse
import json
import os
import platform
import subprocess
import sys
import tempfile
import time
from importlib.metadata import version
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.reporting import commit
from benchmarks.techniques.real_model.report import DENSE, SECOND_SEED, SGD, START, page

HERE = Path(__file__).resolve().parent
RANKS = 2
SIZE: dict[str, Any] = {
    "model": "distilbert/distilgpt2",
    "data": "bible",
    "steps": 120,
    "batch_size": 4,
    "block_size": 64,
    "held_out": 128,
}
COMMON = {"schedule": "linear", "warmup_steps": 10}
WITH_SGD = {"optimizer": "sgd", "lr": 0.0003, "momentum": 0.9}
"""DGC replaces the task's AdamW by SGD, so it has a dense run of its own to be compared with."""
RUNS: dict[str, dict[str, Any] | None] = {
    START: None,
    DENSE: COMMON,
    "PowerSGD": COMMON | {"compress": "powersgd"},
    "DiLoCo": COMMON | {"mode": "diloco", "every": 15, "delay": 5, "compress": "chunked"},
    SGD: COMMON | WITH_SGD,
    "DGC": COMMON | WITH_SGD | {"compress": "dgc", "epochs": 20},
    "16 bits": COMMON | {"wire_dtype": "bfloat16"},
    SECOND_SEED: COMMON | {"seed": 1},
}
"""The options of hpcdl train. Those of each method are the manual's."""
VARIABLES = {"OMP_NUM_THREADS": "1", "HPCDL_NODES": "1+1", "HPCDL_TUNING": "0"}


def measured(job: dict[str, Any]) -> dict[str, Any]:
    """Run a job on ranks of its own, and return it with its result."""
    with tempfile.TemporaryDirectory() as folder:
        given, result = Path(folder, "job.json"), Path(folder, "result.json")
        given.write_text(json.dumps(job))
        mpiexec = [str(Path(sys.executable).with_name("mpiexec")), "-n", str(RANKS)]
        line = [*mpiexec, sys.executable, str(HERE / "ranks.py"), str(given), str(result)]
        subprocess.run(line, env=os.environ | VARIABLES, check=True)
        found: dict[str, Any] = json.loads(result.read_text())
    packages = ", ".join(f"{name} {version(name)}" for name in ("torch", "transformers"))
    machine = f"{platform.system()} on {platform.machine()}, {packages}"
    return job | found | {"machine": machine, "date": time.strftime("%Y-%m-%d"), "commit": commit()}


def main() -> None:
    """Make the runs, and write the page."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--resume", action="store_true", help="keep the stored runs whose settings are unchanged")
    parser.add_argument("--output", type=Path, default=HERE.parents[1] / "results", help="the folder to write to")
    arguments = parser.parse_args()
    arguments.output.mkdir(parents=True, exist_ok=True)
    file = arguments.output / "real-model.json"
    jobs = {name: {"size": SIZE, "options": options} for name, options in RUNS.items()}
    stored = json.loads(file.read_text()) if arguments.resume and file.exists() else {}
    runs = {name: run for name, run in stored.items() if name in jobs and jobs[name].items() <= run.items()}
    for name, job in jobs.items():
        if name not in runs:
            print(name, flush=True)
            runs[name] = measured(job)
            file.write_text(json.dumps(runs) + "\n")
        file.with_suffix(".md").write_text(page(runs))


if __name__ == "__main__":
    main()
