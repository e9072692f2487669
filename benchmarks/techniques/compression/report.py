"""compression.md, from the numbers of run.py."""

from __future__ import annotations

import math
import sys
from pathlib import Path
from statistics import median
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.reporting import table

type Numbers = dict[str, Any]

DENSE = "dense"
NETWORKS = {"100mbit": "four hosts, 100 Mbit/s", "1gbit": "four hosts, 1 Gbit/s", "one node": "one node"}
MEASURED = {"step_s": "step", "exchange_s": "exchange alone", "compressing_s": "compressing"}


class Report:
    """What was found."""

    def __init__(self, numbers: Numbers) -> None:
        self.numbers = numbers
        self.speed: dict[str, Any] = numbers.get("speed", {})

    def runs(self, task: str, method: str | None = None) -> list[Numbers]:
        """The trainings of a task, by one method or all of them."""
        return [run for run in self.numbers["runs"] if run["task"] == task and method in (None, run["method"])]

    def typical(self, network: str, way: str, what: str) -> float:
        """The median in seconds, 0 where nothing was measured."""
        values = self.speed[network]["ways"][way][what]
        return median(values) if values else 0.0

    # ---- tables --------------------------------------------------------------------------------------------------

    def trainings(self, task: str) -> str:
        """A line for each method."""
        dense = self.runs(task, DENSE)[0]
        rows = []
        for first in self.runs(task):
            method = first["method"]
            name = " ".join([method, *(f"{key}={value}" for key, value in first["options"])])
            rows.append(
                [
                    name,
                    f"{first['lr']:g}",
                    f"{first['accuracies'][-1]:.2f}",
                    f"{first['accuracies'][-1] - dense['accuracies'][-1]:+.2f}",
                    f"{first['losses'][-1]:.3f}",
                    times(first["ratio"]),
                    share(first["error"]),
                    "" if math.isnan(first["residual"]) else f"{first['residual']:.3g}",
                ]
            )
        names = ("method", "learning rate", "accuracy", "- dense", "loss", "fewer bytes", "error", "residual")
        return table(names, rows)

    def speeds(self, network: str) -> str:
        """Milliseconds, and what they are of the dense ring's."""
        rows = []
        for way, found in self.speed[network]["ways"].items():
            row = [way]
            for what in MEASURED:
                value = self.typical(network, way, what)
                row.append(f"{1e3 * value:.1f}" if value else "")
            row.append(f"{self.typical(network, 'ring', 'step_s') / self.typical(network, way, 'step_s'):.2f}")
            row.append(f"{self.typical(network, 'ring', 'exchange_s') / self.typical(network, way, 'exchange_s'):.1f}")
            row.append(times(found["dense_bytes"] / found["sent_bytes"] if found.get("sent_bytes") else math.nan))
            rows.append(row)
        heads = [*(f"{name}, ms" for name in MEASURED.values()), "steps a second, x ring", "exchange, times shorter"]
        return table(["", *heads, "fewer bytes"], rows)

    # ---- the page ------------------------------------------------------------------------------------------------

    def text(self, remarks: str) -> str:
        """All of it."""
        numbers, papers, reading = self.numbers, *(part.strip() for part in remarks.split("\n---\n"))
        courses, minutes = numbers["courses"], sum(numbers["seconds"].values()) / 60
        parts = [
            "# Compressed gradients: accuracy, bytes and time",
            f"Measured by `make bench NAME=compression` at commit {numbers['commit']}, {numbers['date']}, "
            f"in {minutes:.0f} minutes: four ranks on {numbers['machine']}, MPICH.",
            "## Accuracy",
            described(f"An MLP 784-128-10 on {NAMES[numbers['images']]}", courses["images"]),
            self.trainings("images"),
        ]
        if self.runs("text"):
            parts += [described(TEXT, courses["text"], ", gradients clipped at a norm of 0.5"), self.trainings("text")]
        matrix = numbers["matrix"]
        alone = f"1/{matrix['float16']:.0f} with float16 values and 1/{matrix['float32']:.0f} with float32 values"
        parts += [COLUMNS, f"Of a ring's bytes for a matrix alone, DGC at 0.1 % sends {alone}.", papers]
        if self.speed:
            parts += ["## Time of a step", NETWORK]
            for network, name in NETWORKS.items():
                if network in self.speed:
                    rounds = len(self.speed[network]["ways"]["ring"]["step_s"])
                    parts += [f"{name[0].upper()}{name[1:]} ({rounds} rounds):", self.speeds(network)]
        if "selection" in numbers:
            share = f"{numbers['selection']:.2f} of the time of `abs` and `topk`"
            parts.append(f"Selecting the largest 0.1 % of 10 million elements takes {share}.")
        return "\n\n".join([*parts, reading]) + "\n"


NAMES = {"fashion": "Fashion-MNIST", "mnist5k": "5,000 digits of MNIST"}
TEXT = "A transformer (2 layers, width 64, 112,000 parameters) on 120,000 characters of the King James Bible"
COLUMNS = """The learning rate warms up for one epoch, and then decays quadratically to 0. It was chosen on a validation
split, from two or three values for each method, each twice the one before. "fewer bytes" is the bytes of a float32 ring
all-reduce over the bytes sent in the last epoch. "error" is the relative error of that epoch's first gradient, and
"residual" the norm of the error-feedback residual at its end. All runs have one seed; 10,000 test images give a
standard error of 0.3."""
NETWORK = """A network 784-2048-2048-2048-10 of 10 million parameters, with a local batch of 8 on each of 4 ranks. The
ranks compute and compress on shared cores, so a cluster's steps would be shorter. All methods take turns in the same
ranks; times are medians on the slowest rank. "exchange alone" is measured in separate steps, with a barrier before
every exchange. `ring` is the dense all-reduce."""


def described(what: str, course: Numbers, more: str = "") -> str:
    """What was learnt."""
    return f"{what}, {course['epochs']} epochs, batches of 4 x {course['batch']}, SGD with momentum 0.9{more}:"


def times(ratio: float) -> str:
    """A ratio, if there is one."""
    return "" if math.isnan(ratio) else f"{ratio:.3g}x"


def share(error: float) -> str:
    """In %, if there is one."""
    return "" if math.isnan(error) else f"{100 * error:.3g} %"


def write(numbers: Numbers, folder: Path) -> None:
    """The page."""
    remarks = Path(__file__).with_name("template.md").read_text(encoding="utf-8")
    (folder / "compression.md").write_text(Report(numbers).text(remarks), encoding="utf-8")
