"""large-batch.md and its plots, from the numbers of run.py."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import mean, stdev
from textwrap import fill
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.reporting import table

type Numbers = dict[str, Any]
type Points = Sequence[tuple[float, float]]

PLOTS = "large-batch-plots"


class Report:
    """What was found, by the questions that were asked."""

    def __init__(self, numbers: Numbers) -> None:
        self.numbers, self.runs, self.found = numbers, numbers["runs"], numbers["found"]
        self.batches: list[int] = numbers["plan"]["batches"]
        self.large: int = numbers["plan"]["large"]
        self.methods: dict[str, dict[str, list[int]]] = self.found["methods"]
        self.questions: dict[str, dict[str, list[int]]] = self.found["questions"]

    def accuracies(self, runs: Sequence[int]) -> list[float]:
        """Of all seeds."""
        return [self.runs[run]["accuracies"][-1] for run in runs]

    def mean(self, runs: Sequence[int]) -> float:
        """The seeds' mean accuracy."""
        return mean(self.accuracies(runs))

    def shown(self, runs: Sequence[int]) -> str:
        """The accuracy with its spread over the seeds."""
        every = self.accuracies(runs)
        return f"{mean(every):.2f}" + (f" +- {stdev(every):.2f}" if len(every) > 1 else "")

    def of(self, method: str, batch: int) -> list[int]:
        """The runs of a method at a batch."""
        return self.methods[method][str(batch)]

    def _updates(self, runs: Sequence[int]) -> int:
        updates: int = self.runs[runs[0]]["updates"]
        return updates

    # ---- tables --------------------------------------------------------------------------------------------------

    def methods_table(self) -> str:
        """Accuracy and rate by method and batch."""

        def cell(method: str, batch: int) -> str:
            runs = self.methods[method].get(str(batch))
            return f"{self.shown(runs)} (lr {self.runs[runs[0]]['lr']:.3g})" if runs else ""

        head = ["", *(f"{batch:,}" for batch in self.batches)]
        return table(head, ([method, *(cell(method, batch) for batch in self.batches)] for method in self.methods))

    def updates_line(self) -> str:
        """How few updates large batches leave."""
        each = [f"{self._updates(self.of('LARS, tuned', batch)):,} at {batch:,}" for batch in self.batches]
        return f"Updates in all {self.runs[0]['epochs']} epochs: {', '.join(each)}."

    def question_table(self, question: str, columns: dict[str, Callable[[Sequence[int]], str]]) -> str:
        """One line an answer."""
        answers = self.questions[question]
        rows = ([name, *(column(runs) for column in columns.values())] for name, runs in answers.items())
        return table(["", *columns], rows)

    def tried_table(self) -> str:
        """All rates that were looked at, on held-out training images."""
        rows = []
        for method, batches in self.found["tried"].items():
            for batch, runs in batches.items():
                found = [self.runs[run] for each in runs for run in each]
                rates = ", ".join(f"{run['lr']:.3g}: {run['accuracies'][-1]:.2f}" for run in found)
                rows.append([method, f"{int(batch):,}", rates])
        return table(["", "batch", "learning rate: validation accuracy (%)"], rows)

    def reached(self, runs: Sequence[int], target: float) -> str:
        """The first epoch whose accuracy is at least that."""
        for epoch, accuracy in enumerate(self.runs[runs[0]]["accuracies"], 1):
            if accuracy >= target:
                return str(epoch)
        return "never"

    def wire(self) -> str:
        """Bytes sent, as counted."""
        rows = []
        for ranks in (2, 4):
            full, half = (self.numbers["wire"][f"{name} {ranks}"] for name in ("fp32", "bf16"))
            rows.append([str(ranks), f"{full:,}", f"{half:,}", f"{half / full:.3f}"])
        return table(["ranks, each a node", "fp32", "bf16", "ratio"], rows)

    # ---- the page ------------------------------------------------------------------------------------------------

    def text(self, reading: str, papers: str) -> str:
        """The whole page."""
        numbers, runs = self.numbers, self.runs
        down = self.questions["cycles"]["step decay"]
        target = round(self.mean(down) - 0.3, 1)
        fp32, fp16 = (runs[self.questions["fp16"][name][0]] for name in ("fp32", "fp16"))
        epochs = runs[down[0]]["epochs"]
        parts = [
            "# Large batches on a small network",
            fill(
                f"Measured by `make bench NAME=large-batch` at commit {numbers['commit']}, {numbers['date']}: "
                f"{len(runs)} runs on "
                f"one core each, in {numbers['minutes']:.0f} minutes; {numbers['machine']}.",
                120,
            ),
            fill(
                f"An MLP 784-128-10 on {numbers['data']}, {epochs} epochs, momentum 0.9, no weight decay. By default "
                "the learning rate decays quadratically to 0. Accuracies are on the test set, in %: of one seed, or "
                "the mean and standard deviation of three. 10,000 test images give a standard error of 0.3. Learning "
                "rates were chosen for each method and batch size on a sixth of the training images, with seed 0.",
                120,
            ),
            "## Four ways to a large batch",
            self.methods_table(),
            self.updates_line() + " Linear scaling starts from the smallest batch; warm-up is 5 epochs.",
            f"![accuracy by batch]({PLOTS}/batches.svg)",
            f"The learning rate of biases under LARS at {self.large:,}, as a fraction of the weights':",
            self.question_table("biases", {"accuracy": self.shown}),
            "## Batch growth or learning-rate decay",
            fill(
                f"At epochs {numbers['milestones']} the learning rate falls to a fifth, or the batch grows fivefold, "
                f"from {self.batches[0]} to at most {numbers['plan']['limit']:,}; beyond that the learning rate falls.",
                120,
            ),
            self.question_table("growth", {"accuracy": self.shown, "updates": lambda runs: f"{self._updates(runs):,}"}),
            f"![accuracy by epoch]({PLOTS}/growth.svg)",
            "## One cycle or step decay",
            self.question_table(
                "cycles",
                {
                    "lr": lambda runs: f"{self.runs[runs[0]]['lr']:g}",
                    "accuracy": self.shown,
                    f"epochs to {target} %": lambda runs: self.reached(runs, target),
                },
            ),
            f"![accuracy by epoch]({PLOTS}/cycles.svg)",
            "## 16 bits",
            self.question_table(
                "precision",
                {
                    f"accuracy, LARS at {self.large:,}": self.shown,
                    "seconds a run": lambda runs: f"{mean(self.runs[run]['seconds'] for run in runs):.0f}",
                },
            ),
            "Bytes that all ranks send in 4 updates and an evaluation of `hpcdl train`'s MLP (203,530 parameters), "
            "counted where\nthey are sent (`hpcdl.sent_bytes`):",
            self.wire(),
            fill(
                f"fp16, one epoch at batch {fp16['batch']:,}, lr {fp16['lr']:g}: {fp16['accuracies'][-1]:.2f} % in "
                f"{fp16['seconds']:.0f} s, {fp16['skipped']} of {fp16['updates']} updates skipped; fp32 "
                f"{fp32['accuracies'][-1]:.2f} % in {fp32['seconds']:.1f} s. This CPU has no fp16 arithmetic, "
                "and nothing was measured on a GPU.",
                120,
            ),
            "## What the papers report, for ImageNet",
            papers.strip(),
            "## How to read this",
            reading.strip(),
            "## The search for learning rates",
            self.tried_table(),
        ]
        return "\n\n".join(parts) + "\n"


def write(numbers: Numbers, folder: Path) -> None:
    """The page and its plots."""
    report = Report(numbers)
    remarks = Path(__file__).with_name("template.md").read_text(encoding="utf-8")
    papers, reading = (part.strip() for part in remarks.split("\n---\n"))
    (folder / "large-batch.md").write_text(report.text(reading, papers), encoding="utf-8")
    plots = folder / PLOTS
    plots.mkdir(exist_ok=True)
    lines = {
        method: [(int(batch), report.mean(runs)) for batch, runs in batches.items()]
        for method, batches in report.methods.items()
    }
    draw(lines, "global batch", plots / "batches.svg", batches=report.batches)
    for question in ("growth", "cycles"):
        curves: dict[str, Points] = {}
        for name, runs in report.questions[question].items():
            curves[name] = list(enumerate(report.runs[runs[0]]["accuracies"], 1))
        draw(curves, "epoch", plots / f"{question}.svg")


def draw(lines: dict[str, Points], across: str, file: Path, *, batches: Sequence[int] = ()) -> None:
    """Accuracies, one line each: SVG, the same for the same numbers."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    with rc_context({"svg.hashsalt": "hpcdl", "svg.fonttype": "none"}):
        figure = Figure(figsize=(8, 4.5), layout="constrained")
        panel = figure.subplots()
        if batches:
            panel.set_xscale("log", base=2)
            panel.set_xticks(batches, [f"{batch:,}" for batch in batches])
        for number, (name, points) in enumerate(lines.items()):
            x, y = zip(*points, strict=True)
            panel.plot(x, y, marker="osv^D"[number % 5], label=name, alpha=0.8)
        panel.set(xlabel=across, ylabel="test accuracy (%)")
        low = max(70.0, min(y for points in lines.values() for _, y in points) - 1)
        panel.set_ylim(low, None)
        panel.grid(alpha=0.3)
        panel.legend()
        figure.savefig(file, format="svg", metadata={"Date": None, "Creator": None})
