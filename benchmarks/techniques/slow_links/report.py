"""The page and the plot of run.py's numbers."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import mean
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[3]))

from benchmarks.reporting import table

UNLIMITED, NEAR, FAR, SLOW = "unlimited", "100 Mbit/s", "100 Mbit/s, 50 ms", "10 Mbit/s, 50 ms"
LINKS = {UNLIMITED: ("100gbit", 0.0), NEAR: ("100mbit", 0.0), FAR: ("100mbit", 0.05), SLOW: ("10mbit", 0.05)}
"""The rate of each host in both directions, and the time of a round trip."""
ONE_NODE = "one node"
SYNC, DILOCO, POWERSGD = "synchronous", "DiLoCo", "PowerSGD"
BLOCKING, UNCOMPRESSED = "DiLoCo, `--delay 0`", "DiLoCo, uncompressed"
WITHIN = 0.02
"""Runs are timed until their loss is at most so much above the synchronous run's last."""
HOSTS = (
    "Four hosts in network namespaces run one rank each, with MPICH over TCP. A link is a host's rate and round trip."
)
OF_RECIPE = ("max_steps", "batch_size", "warmup_steps", "schedule", "lr", "momentum", "seed")

Links = Mapping[str, Mapping[str, Any]]


def computing(run: Mapping[str, Any]) -> float:
    """Return the fraction of a run's time that its padded steps account for."""
    return float(run["steps"] * run["step_s"] / run["seconds"])


def losses(links: Links) -> dict[str, list[float]]:
    """Return each method's final loss for each seed."""
    found: dict[str, list[float]] = {}
    for name, run in links[ONE_NODE].items():
        found.setdefault(name.rpartition("/")[0], []).append(run["points"][-1][2])
    return found


def timed_loss(numbers: Mapping[str, Any]) -> float:
    """Return the loss that the timed runs are to reach, which have the first seed."""
    return (1 + WITHIN) * losses(numbers["loss"]["links"])[SYNC][0]


def time_to(run: Mapping[str, Any], loss: float) -> float | None:
    """Return the time of the first point at or below a loss, if there is one."""
    return next((seconds for _, seconds, reached in run["points"] if reached <= loss), None)


def shown_time(run: Mapping[str, Any], loss: float) -> str:
    """Return that time in words."""
    seconds = time_to(run, loss)
    return f"not reached in {run['points'][-1][1]:.0f} s" if seconds is None else f"{seconds:.1f} s"


def flags(options: Mapping[str, Any]) -> str:
    """Return options as they are typed."""
    return " ".join(f"--{name.replace('_', '-')} {value}" for name, value in options.items())


def described(run: Mapping[str, Any]) -> str:
    """Return a run's model in words."""
    context, width, _, layers = run["model"]
    return f"transformer of {run['parameters']:,} parameters (depth {layers}, width {width}, context {context})"


def share_rows(links: Links) -> list[Sequence[str]]:
    """Return a row for each run, and one for a synchronous step on each link."""
    rows: list[Sequence[str]] = []
    for link, runs in links.items():
        for name, run in runs.items():
            cells = str(run["steps"]), f"{computing(run):.1%}", f"{run['bytes'] / run['steps'] / 1e3:,.0f}"
            rows.append([link, name, *cells, f"{run['settle_s']:.1f} s" if "settle_s" in run else ""])
        own = runs[DILOCO]
        share, sent = own["step_s"] / (own["step_s"] + own["settle_s"]), 6 * own["parameters"] / 1e3
        rows.append([link, f"{SYNC} (computed from the final mean)", "", f"{share:.1%}", f"{sent:,.0f}", ""])
    return rows


def share_section(numbers: Mapping[str, Any]) -> str:
    """Return the section on the time spent computing."""
    links = numbers["share"]["links"]
    run = links[FAR][DILOCO]
    return f"""## Time spent computing

{HOSTS}
A {described(run)} trains on random tokens, in a loop with `hpcdl.sgd.DiLoCo`.
**Forward, backward and AdamW are padded to {1e3 * run["step_s"]:.0f} ms by sleeping**, as the ranks share cores. So
the exchange's thread finds idle time, as it would beside a GPU. All time beyond the padded steps counts as lost. The
final mean is not included: it sends the whole model uncompressed, as does each evaluation or checkpoint.

{table(["link", "", "steps", "computing", "kB sent a step", "final mean"], share_rows(links))}
"""


def loss_section(numbers: Mapping[str, Any]) -> str:
    """Return the section on the final loss."""
    runs, final = numbers["loss"]["links"][ONE_NODE], losses(numbers["loss"]["links"])
    run, rows = runs[f"{DILOCO}/0"], []
    for name, own in final.items():
        options = runs[f"{name}/0"]["options"]
        rates, gap = f"{options['lr']:g}, {options.get('momentum', 0.9):g}", mean(own) / mean(final[SYNC]) - 1
        rows.append([name, rates, *(f"{each:.4f}" for each in (*own, mean(own))), f"{gap:+.2%}"])
    seeds, options = [f"seed {number}" for number in range(len(final[SYNC]))], run["options"]
    return f"""## Loss after as many tokens

A {described(run)} learns the characters of the Bible with `hpcdl.train`:
{options["max_steps"]:,} steps of {options["batch_size"]} windows over all four ranks, by AdamW with \
{options["warmup_steps"]} warm-up steps and a linear decay.
The loss is that of the held-out tenth. These runs are on one node.

{table(["", "learning rate, beta1", *seeds, "mean", "against synchronous"], rows)}
"""


def time_section(numbers: Mapping[str, Any]) -> str:
    """Return the section on the time to the loss."""
    links, loss = numbers["time"]["links"], timed_loss(numbers)
    options = links[FAR][POWERSGD]["options"]
    rows = [
        [link, name, shown_time(run, loss), str(steps), f"{1e3 * seconds / steps:.0f}", f"{last:.4f}"]
        for link, runs in links.items()
        for name, run in runs.items()
        for steps, seconds, last in run["points"][-1:]
    ]
    return f"""## Time to that loss

{HOSTS}
The same training with seed 0, to a loss of {loss:.4f}: {WITHIN:.0%} above the synchronous run's with that seed.
**Forward and backward are padded to {1e3 * options["step_time"]:.0f} ms** in all runs. PowerSGD is torch's DDP over
gloo with its hook at rank {options["powersgd"]}, from the third step on. Slow runs are stopped early. The points are
rank 0's own model, evaluated afterwards; the last is the mean of all ranks, and includes the time for that.
PowerSGD has the synchronous learning rate, and its rank was not tuned. The padded step is long for this model's bytes:
a faster processor would make every method wait for more of the time, and DiLoCo would need a longer delay.

![Held-out loss against time on two links](slow-links.svg)

{table(["link", "", "time to the loss", "steps", "ms a step", "last loss"], rows)}
"""


SECTIONS = {"share": share_section, "loss": loss_section, "time": time_section}
TIMED = {"share": "the share of time spent computing on slow links", "time": "the time to a loss"}


def page(numbers: Mapping[str, Any]) -> str:
    """Return slow-links.md, with the parts that were measured."""
    options = numbers["loss"]["links"][ONE_NODE][f"{DILOCO}/0"]["options"]
    sections = "\n".join(section(numbers) for part, section in SECTIONS.items() if part in numbers)
    parts = [[name, each["date"], each["commit"]] for name, each in numbers.items()]
    missing = " and ".join(words for part, words in TIMED.items() if part not in numbers)
    return f"""# DiLoCo on slow links

Measured by `make bench NAME=slow-links` on one machine: {numbers["loss"]["machine"]}.
{f"**Not measured: {missing}.** " * bool(missing)}DiLoCo has these settings throughout:

`{flags({name: value for name, value in options.items() if name not in OF_RECIPE})}`

{sections}
{Path(__file__).with_name("template.md").read_text()}
{table(["part", "date", "commit"], parts)}
"""


def plot(links: Links, loss: float, file: Path) -> None:
    """Draw the loss against time, one panel for each link of 100 Mbit/s."""
    from matplotlib import rc_context
    from matplotlib.figure import Figure

    colours = {name: f"C{number}" for number, name in enumerate(links[NEAR])}
    with rc_context({"svg.hashsalt": "hpcdl", "svg.fonttype": "none"}):
        figure = Figure(figsize=(9, 4.4), layout="constrained")
        titles = {NEAR: NEAR, FAR: f"{FAR} round trip"}
        for panel, (link, title) in zip(figure.subplots(1, 2, sharex=True, sharey=True), titles.items(), strict=True):
            lines = [(name, run, {"color": colours[name]}) for name, run in links[link].items()]
            lines.append((f"{DILOCO}, unlimited link", links[UNLIMITED][DILOCO], {"color": "black", "ls": ":"}))
            for name, run, style in lines:
                _, seconds, reached = zip(*run["points"], strict=True)
                panel.plot(seconds, reached, label=name, marker="o", markevery=[-1], markersize=4, **style)
            panel.axhline(loss, color="grey", lw=1, ls="--", label=f"{SYNC} final loss + {WITHIN:.0%}")
            panel.set(title=title, xlabel="seconds", xlim=(0, None))
            panel.grid(alpha=0.3)
        figure.axes[0].set(ylabel="held-out loss")
        figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False)
        figure.savefig(file, format="svg", metadata={"Date": None, "Creator": None})


def write(numbers: Mapping[str, Any], folder: Path) -> None:
    """Write the page and the plot."""
    (folder / "slow-links.md").write_text(page(numbers))
    if "time" in numbers:
        plot(numbers["time"]["links"], timed_loss(numbers), folder / "slow-links.svg")
