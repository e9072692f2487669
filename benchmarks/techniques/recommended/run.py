"""The system that the survey recommends, against dense LARS: make bench NAME=recommended

Four ranks, as if each were on a node of its own, train an MLP 784-128-10 on Fashion-MNIST with a global batch of 4,096,
by LARS in bfloat16 over binary blocks: with and without DGC. Writes recommended.md and the numbers behind it.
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
from collections.abc import Sequence
from contextlib import nullcontext
from importlib.metadata import version
from pathlib import Path
from statistics import mean, stdev
from typing import Any
from unittest.mock import patch

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.reporting import commit, table
from hpcdl.tasks import images

RANKS, HIDDEN, HELD_OUT, SEEDS = 4, 128, 1 / 6, 3
COMMON = {
    "optimizer": "lars",
    "precision": "bf16",
    "algorithm": "binary_blocks",
    "batch_size": 4096,
    "base_batch": 256,
    "lr": 4.0,
    "epochs": 40,
    "warmup_epochs": 5,
    "schedule": "polynomial",
}
DGC = {"compress": "dgc", "compress_density": 0.0014, "compress_warmup_epochs": 5}
WAYS = {"dense LARS": {}, "dense LARS, --lr 2": {"lr": 2.0}, "recommended": DGC}


def trained(options: dict[str, Any], task: Any) -> dict[str, Any]:
    """Train once, and return each epoch's accuracy and the bytes that all ranks sent in a step (a collective call)."""
    from mpi4py import MPI

    import hpcdl
    from hpcdl.train import Callback, fit
    from hpcdl.train.config.flat import from_options

    class Bytes(Callback):
        """Counts all that the collectives send in the steps of each epoch."""

        def __init__(self) -> None:
            self.steps: list[list[int]] = [[]]
            self._before = 0

        def on_start(self, run: Any) -> None:
            self._before = hpcdl.sent_bytes()

        def on_step(self, run: Any, result: Any) -> None:
            self.steps[-1].append(hpcdl.sent_bytes() - self._before)
            self.on_start(run)

        def on_epoch(self, run: Any, figures: Any) -> None:
            self.steps.append([])
            self.on_start(run)

    counted, began = Bytes(), time.perf_counter()
    config = from_options({**COMMON, "device": "cpu", "threads": 1, **options})
    result = fit(task, config, callbacks=[counted], check=False)
    epochs = counted.steps[:-1]
    return {
        "accuracies": [round(100 * each.accuracy, 2) for each in result.history],
        "bytes": [MPI.COMM_WORLD.allreduce(sum(steps)) / len(steps) for steps in epochs],
        "seconds": round(time.perf_counter() - began, 1),
    }


def work(asked: dict[str, Any], results: Path) -> None:
    """What each rank does: all the runs."""
    from mpi4py import MPI

    from hpcdl.tasks import digits
    from hpcdl.train.task.definition import Samples, Task

    found = images.load(asked["images"])
    if asked["search"]:
        found = images.ImageSet(found.name, *images.hold_out(found.train, HELD_OUT))
    task = Task(
        "images", lambda: digits.model(hidden=HIDDEN, data=asked["images"]), *map(Samples, digits.numbers(found))
    )
    done = []
    for options in asked["runs"]:
        with patch("hpcdl.compress.correction.FEWEST_SENT", 0) if options.pop("no_minimum", 0) else nullcontext():
            done.append({"options": options, **trained(options, task)})
        if MPI.COMM_WORLD.rank == 0:
            last = done[-1]
            print(
                f"{last['seconds']:6.1f} s {last['accuracies'][-1]:6.2f} % {last['bytes'][-1]:8.0f} B  {flags(options)}"
            )
            sys.stdout.flush()
            results.write_text(json.dumps(done), encoding="utf-8")


def trainings(runs: Sequence[dict[str, Any]], *, search: bool, source: str) -> list[dict[str, Any]]:
    """Return the outcomes of these runs, one after the other on the same ranks."""
    with tempfile.TemporaryDirectory() as folder:
        results, asked = Path(folder) / "results.json", json.dumps({"runs": runs, "search": search, "images": source})
        words = [str(Path(sys.executable).parent / "mpiexec"), "-n", str(RANKS), sys.executable, __file__]
        environment = {**os.environ, "HPCDL_NODES": "+".join("1" * RANKS)}
        subprocess.run([*words, "--work", asked, str(results)], env=environment, check=True, timeout=3600)
        outcomes: list[dict[str, Any]] = json.loads(results.read_text(encoding="utf-8"))
        return outcomes


def flags(options: dict[str, Any]) -> str:
    """Return options as they are typed."""
    return " ".join(f"--{name.replace('_', '-')} {value}" for name, value in options.items())


def page(numbers: dict[str, Any]) -> str:
    """Return the results page."""
    ways, rows = {name: numbers["ways"][name] for name in WAYS}, []
    warmup = max(run["options"].get("compress_warmup_epochs", 0) for runs in ways.values() for run in runs)
    accuracies = {name: [run["accuracies"][-1] for run in runs] for name, runs in ways.items()}
    later, whole = (
        {name: mean(each for run in runs for each in run["bytes"][first:]) for name, runs in ways.items()}
        for first in (warmup, 0)
    )
    for name, found in accuracies.items():
        fewer = (f"{sent['dense LARS'] / sent[name]:.1f}" for sent in (later, whole))
        each = ", ".join(f"{value:.2f}" for value in found)
        rows.append([name, f"{mean(found):.2f} +- {stdev(found):.2f}", each, f"{later[name]:,.0f}", *fewer])
    head = ["", "accuracy, %", "each seed", "bytes a step after warm-up", "times fewer", "times fewer, whole run"]
    lost = max(mean(found) for name, found in accuracies.items() if name != "recommended") - mean(
        accuracies["recommended"]
    )
    times = later["dense LARS"] / later["recommended"]
    epochs = range(4, len(ways["dense LARS"][0]["accuracies"]), 5)
    curves = [
        [name, *(f"{mean(run['accuracies'][at] for run in runs):.1f}" for at in epochs)] for name, runs in ways.items()
    ]
    compression = {name: value for name, value in ways["recommended"][0]["options"].items() if name != "seed"}
    template = Path(__file__).with_name("template.md").read_text(encoding="utf-8")
    return template.format(
        **{name: numbers[name] for name in ("commit", "date", "machine")},
        common=flags(numbers["common"]),
        compression=flags(compression),
        table=table(head, rows),
        lost=f"{abs(lost):.2f} points {'below' if lost > 0 else 'above'}",
        times=f"{times:.0f}",
        no_minimum=f"{numbers['no minimum']:.2f}",
        curves=table(["epoch", *(str(at + 1) for at in epochs)], curves),
    )


def main() -> None:
    """Train, and write the page."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--report", action="store_true", help="only write the page again from recommended.json")
    parser.add_argument("--only", choices=[*WAYS, "no minimum"], help="measure this again, and keep the others")
    parser.add_argument("--search", type=json.loads, nargs="+", help="try these options, as JSON, on held-out images")
    parser.add_argument("--data", type=Path, default=images.FASHION, help="Fashion-MNIST's folder (%(default)s)")
    parser.add_argument("--work", nargs=2, help=argparse.SUPPRESS)
    arguments, file = parser.parse_args(), Path(__file__).resolve().parents[2] / "results" / "recommended.json"
    if arguments.work:
        work(json.loads(arguments.work[0]), Path(arguments.work[1]))
        return
    if not (arguments.report or arguments.data.is_dir()):
        parser.error(f"Fashion-MNIST is not in {arguments.data}: apt install dataset-fashion-mnist")
    if arguments.search:
        trainings(arguments.search, search=True, source=str(arguments.data))
        return
    numbers = json.loads(file.read_text(encoding="utf-8")) if file.exists() else {"ways": {}}
    if not arguments.report:
        machine = f"{os.cpu_count()} cores, Python {platform.python_version()}, torch {version('torch')}"
        numbers |= {"commit": commit(), "date": time.strftime("%Y-%m-%d"), "machine": machine, "common": COMMON}
        for name in [arguments.only] if arguments.only else [*WAYS, "no minimum"]:
            if name == "no minimum":
                (run,) = trainings([DGC | {"seed": 0, "no_minimum": 1}], search=False, source=str(arguments.data))
                numbers[name] = run["accuracies"][-1]
                continue
            runs = [WAYS[name] | {"seed": seed} for seed in range(SEEDS)]
            numbers["ways"][name] = trainings(runs, search=False, source=str(arguments.data))
        file.write_text(json.dumps(numbers, indent=1) + "\n", encoding="utf-8")
    if numbers["ways"].keys() == WAYS.keys() and "no minimum" in numbers:
        file.with_suffix(".md").write_text(page(numbers), encoding="utf-8")


if __name__ == "__main__":
    main()
