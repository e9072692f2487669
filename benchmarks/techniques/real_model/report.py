"""The page of run.py, from the stored runs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from benchmarks.reporting import table

START, DENSE, SECOND_SEED, SGD = "not fine-tuned", "dense", "dense, second seed", "dense SGD"
ORDER = (START, DENSE, SECOND_SEED, "16 bits", "PowerSGD", "DiLoCo", SGD, "DGC")
LAST_STEPS = 30
"""Two of DiLoCo's intervals, long after DGC's warm-up."""
Runs = dict[str, dict[str, Any]]


def flags(options: dict[str, Any]) -> str:
    """Return options as hpcdl train takes them."""
    return " ".join(f"--{name.replace('_', '-')} {value}" for name, value in options.items())


def row(name: str, runs: Runs) -> list[str]:
    """Return a run's figures, beside those of the dense run with its optimiser."""
    run, start = runs[name], runs[START]["loss"]
    if name == START:
        return [name, "", f"{start:.4f}", "", "", "", ""]
    own = {key: value for key, value in run["options"].items() if runs[DENSE]["options"].get(key) != value}
    head = [name, f"`{flags(own)}`" if own else ""]
    if "problem" in run:
        return [*head, f"failed: {run['problem']}", "", "", "", ""]
    dense = runs[SGD if "optimizer" in own else DENSE]
    compared = ["", ""]
    if dense is not run and "loss" in dense:
        compared = [f"{run['loss'] - dense['loss']:+.4f}", f"{(start - run['loss']) / (start - dense['loss']):.1%}"]
    *steps, in_all = [0, *run["sent"]]
    last = steps[-LAST_STEPS - 1 :]
    step_bytes = (last[-1] - last[0]) / (len(last) - 1)
    return [*head, f"{run['loss']:.4f}", *compared, f"{in_all / 1e6:,.0f}", f"{step_bytes / 1e6:.2f}"]


def page(runs: Runs) -> str:
    """Return the page, with the runs that there are."""
    start = runs[START]
    size = start["size"]
    head = ["run", "options", "held-out loss", "above dense", "of dense's gain", "MB in all", "MB a step at the end"]
    template = Path(__file__).with_name("template.md").read_text()
    return template.format(
        **size,
        table=table(head, [row(name, runs) for name in ORDER if name in runs]),
        millions=round(start["parameters"] / 1e6),
        tokens=size["steps"] * size["batch_size"] * size["block_size"],
        common=flags(runs[DENSE]["options"]) if DENSE in runs else "",
        last_steps=LAST_STEPS,
        core_minutes=round(sum(run["core_seconds"] for run in runs.values()) / 60),
        **{key: "; ".join(dict.fromkeys(run[key] for run in runs.values())) for key in ("machine", "date", "commit")},
    )
