"""Federated averaging with and without compressed uploads, on Fashion-MNIST: make bench NAME=federated

One process simulates all clients, as neither the result nor the uploaded bytes depend on the number of ranks. Writes
federated.md and the numbers behind it.
"""

from __future__ import annotations

import argparse
import json
import platform
import sys
from importlib.metadata import version
from itertools import product
from pathlib import Path
from statistics import mean
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.reporting import commit, table
from hpcdl.train import Task, fit
from hpcdl.train.callbacks import Callback
from hpcdl.train.config.fields import flag
from hpcdl.train.config.flat import from_options
from hpcdl.train.loop import Run
from hpcdl.train.progress import StepResult

COMMON = {"mode": "federated", "clients": 100, "fraction": 0.1, "skew": "labels:0.5", "batch_size": 150}
COMMON |= {"epochs": 8, "schedule": "cosine"}
VARIANTS: tuple[dict[str, Any], ...] = (
    {},
    {"compress": "powersgd", "compress_rank": 16, "wire_dtype": "bfloat16"},
    {"compress": "topk", "compress_density": 0.05, "wire_dtype": "bfloat16"},
)
"""The first one is the baseline."""


class Uploaded(Callback):
    """Adds up the lengths of the clients' messages, and what they would be without compression."""

    def __init__(self) -> None:
        self.sent = self.dense = 0.0

    def on_step(self, run: Run, result: StepResult) -> None:
        """Count a round."""
        self.sent += result.sums.get("sent", 0)
        self.dense += result.sums.get("dense", 0)


def words(options: dict[str, Any]) -> str:
    """Return options as they are typed."""
    return " ".join(f"{flag(name)} {value}" for name, value in options.items())


def measure(source: str, seeds: int, file: Path, *, resume: bool) -> dict[str, Any]:
    """Train each variant with each seed, and write the numbers to the file after each run."""
    from hpcdl.tasks import digits

    task = Task("digits", lambda: digits.model(data=source), *digits.data(source), optimizer=digits.optimizer)
    runs = json.loads(file.read_text())["runs"] if resume and file.exists() else []
    software = f"Python {platform.python_version()}, torch {version('torch')}"
    numbers = {"commit": commit(), "machine": f"{platform.machine()}, one thread, {software}", "runs": runs}
    for seed, variant in product(range(seeds), VARIANTS):
        if any((run["options"], run["seed"]) == (words(variant), seed) for run in runs):
            continue
        config = from_options(COMMON | variant | {"seed": seed, "threads": 1})
        result = fit(task, config, callbacks=[uploaded := Uploaded()], check=False)
        if result.status:
            raise RuntimeError(f"{words(variant)} with seed {seed} failed: {result.problem}")
        accuracy = round(100 * result.history[-1].accuracy, 2)
        runs.append({"options": words(variant), "seed": seed, "accuracy": accuracy, **vars(uploaded)})
        print(runs[-1], flush=True)
        file.write_text(json.dumps(numbers, indent=1) + "\n")
    return numbers


def report(numbers: dict[str, Any]) -> str:
    """Return the page."""
    by_options: dict[str, list[dict[str, Any]]] = {}
    for run in numbers["runs"]:
        by_options.setdefault(run["options"], []).append(run)
    baseline = mean(run["accuracy"] for run in by_options[""])
    dense = mean(run["dense"] for run in numbers["runs"] if run["options"])
    rows = []
    for options, runs in by_options.items():
        accuracy, sent = mean(run["accuracy"] for run in runs), mean(run["sent"] for run in runs) or dense
        each = ", ".join(f"{run['accuracy']:.2f}" for run in runs)
        row = [f"{accuracy:.2f}", each, f"{accuracy - baseline:+.2f}", f"{sent / 1e6:.1f}", f"{dense / sent:.1f}"]
        rows.append([f"`{options}`" if options else "none", *row])
    head = ["compression", "accuracy, %", "by seed", "difference", "MB uploaded", "times fewer"]
    fields = {"table": table(head, rows), "command": words(COMMON)}
    return Path(__file__).with_name("template.md").read_text().format(**numbers | fields)


def main() -> None:
    """Measure, and write the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", default="fashion", help="fashion, or the folder of its IDX files")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--out", type=Path, default=Path(__file__).resolve().parents[2] / "results")
    parser.add_argument("--resume", action="store_true", help="keep the runs that are in federated.json")
    arguments = parser.parse_args()
    numbers = measure(arguments.data, arguments.seeds, arguments.out / "federated.json", resume=arguments.resume)
    (arguments.out / "federated.md").write_text(report(numbers))


if __name__ == "__main__":
    main()
