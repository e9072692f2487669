"""Time sums of real gradients with the lossless code, and write results/coding.md. Needs root.

Each job replaces its own entry in results/coding.json, so jobs can be measured separately.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from itertools import product
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parents[2]))

from benchmarks.reporting import commit, table  # noqa: E402
from benchmarks.speed.standard.report import MPIS  # noqa: E402
from benchmarks.speed.standard.run import FOLDERS, ROOT, Hosts, machine_with_hosts, missing, run, variables  # noqa: E402
from benchmarks.training.steps.run import GLOO  # noqa: E402

MODELS = {"resnet18": "ResNet-18", "distilgpt2": "distilgpt2"}
COLUMNS = [*product(MODELS, ("mpich", "openmpi"))]


class Setting(NamedTuple):
    """Where a job runs, and what."""

    hosts: int
    ranks_per_host: int
    rate: str
    runs: dict[str, str]
    """For each model, the arguments of ranks.py."""


def _both(words: str, *rounds: int) -> dict[str, str]:
    return {model: f"{words} --rounds {count}" for model, count in zip(MODELS, rounds, strict=True)}


SETTINGS = {
    "2-hosts": Setting(2, 1, "1gbit", _both("autocast float32", 3, 3)),
    "4-hosts": Setting(4, 1, "1gbit", _both("autocast", 3, 3)),
    "unshaped": Setting(2, 1, "", _both("autocast --peer uncoded", 61, 15)),
    "random": Setting(2, 1, "1gbit", {"resnet18": "random --rounds 3"}),
    "one-node": Setting(1, 2, "", _both("autocast --peer uncoded", 61, 15)),
}


class Row(NamedTuple):
    """One comparison of hpcdl's all-reduce with a peer's."""

    title: str
    setting: str
    case: str
    peer: str


ROWS = [
    Row("all-reduce of autocast gradients, 2 hosts, 1 Gbit/s", "2-hosts", "autocast", "gloo"),
    Row("the same on 4 hosts", "4-hosts", "autocast", "gloo"),
    Row("all-reduce of float32 gradients, 2 hosts, 1 Gbit/s", "2-hosts", "float32", "gloo"),
    Row("autocast gradients, 2 hosts, unshaped links", "unshaped", "autocast", "uncoded"),
    Row("random bits, 2 hosts, 1 Gbit/s", "random", "random", "uncoded"),
    Row("autocast gradients, 2 ranks on one node", "one-node", "autocast", "uncoded"),
]


def keys() -> list[str]:
    """Return the names of all jobs."""
    return [f"{model} {name} {mpi}" for model, mpi in COLUMNS for name in SETTINGS if model in SETTINGS[name].runs]


def measure(key: str, more: list[str]) -> dict[str, Any]:
    """Run one job, and return its entry. Raise RuntimeError if it fails."""
    model, name, mpi = key.split()
    setting, bin_dir = SETTINGS[name], ROOT / FOLDERS[mpi] / "bin"
    with tempfile.TemporaryDirectory() as folder, Hosts(setting.hosts, setting.rate, both_ways=True) as hosts:
        output = Path(folder) / "found.json"
        line = [str(bin_dir / "python"), "-m", "mpi4py", str(HERE / "ranks.py"), model, *setting.runs[model].split()]
        line += [f"--output={output}", *more]
        unbound = ["--bind-to", "none"] * (mpi == "openmpi")
        line = hosts.mpiexec(mpi, bin_dir, setting.ranks_per_host, line, extra=unbound, own_cores=setting.hosts < 4)
        if problem := run(line, variables(mpi) | GLOO | {"PYTHONPATH": str(ROOT / "src"), "HF_HUB_OFFLINE": "1"}):
            raise RuntimeError(f"{key}: {problem}")
        return {"machine": machine_with_hosts(), "commit": commit(), "cases": json.loads(output.read_text())}


def download(chosen: list[str]) -> None:
    """Download the models of these jobs, since the hosts reach no model hub."""
    from benchmarks.training.coding import workloads

    for model in {key.split()[0] for key in chosen}:
        workloads.make(model)
        workloads.batch(model, 0)


def ratio(row: Row, found: dict[str, Any]) -> str:
    """Format our median time over the peer's."""
    times = {name: median(each) for name, each in found["seconds"].items()}
    ours, theirs = times["hpcdl"], times[row.peer]
    return f"**{ours / theirs:.2f}** ({1e3 * ours:,.0f} / {1e3 * theirs:,.0f}, n={len(found['seconds']['hpcdl'])})"


def has_same_bits(entry: dict[str, Any]) -> bool:
    """Return whether every timed call of a job has given the uncoded one's bits on all ranks."""
    return all(found["same_bits"] for found in entry["cases"].values())


def page(entries: dict[str, Any]) -> str:
    """Fill the template."""
    head = [f"{MODELS[model]}, {MPIS[mpi]}" for model, mpi in COLUMNS]

    def cells(row: Row, show: Any) -> list[str]:
        found = (entries.get(f"{model} {row.setting} {mpi}") for model, mpi in COLUMNS)
        return [show(row, each["cases"][row.case]) if each else "" for each in found]

    def ratios(peer: str) -> str:
        rows = [[row.title, *cells(row, ratio)] for row in ROWS if row.peer == peer]
        return table(["case", *head], rows)

    left = [[row.title, *cells(row, lambda row, found: f"{1 - found['saved']['hpcdl']:.2f}")] for row in ROWS]
    facts = [["zeros among the gradients", *cells(ROWS[0], lambda _, found: f"{found['zeros']:.0%}")]]
    wrong = ", ".join(key for key, entry in entries.items() if not has_same_bits(entry))
    return (
        (HERE / "template.md")
        .read_text()
        .format(
            gloo=ratios("gloo"),
            uncoded=ratios("uncoded"),
            left=table(["case", *head], left),
            facts=table(["workload", *head], facts),
            bits=f"**They differed in: {wrong}.**" if wrong else "They were equal in every case.",
            machine=", ".join(sorted({each["machine"] for each in entries.values()})),
            commits=", ".join(sorted({each["commit"] for each in entries.values()})),
        )
    )


def main() -> int:
    """Measure the chosen jobs and write the page. Return 1 if any result has other bits than the uncoded one."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "words", nargs="*", help="measure only the jobs that have all of these, as in: resnet18 2-hosts"
    )
    parser.add_argument("--rounds", type=int, help="another number of timed calls")
    parser.add_argument("--folder", type=Path, default=HERE.parents[1] / "results", help="where the results are kept")
    options = parser.parse_args()
    if not (chosen := [key for key in keys() if {*options.words} <= {*key.split()}]):
        parser.error(f"no job has all of {options.words}; the jobs are: {', '.join(keys())}")
    if options.rounds is not None and options.rounds < 1:
        parser.error(f"--rounds must be at least 1, got {options.rounds}")
    if reason := missing():
        parser.error(reason)
    download(chosen)
    options.folder.mkdir(parents=True, exist_ok=True)
    file = options.folder / "coding.json"
    entries = json.loads(file.read_text()) if file.exists() else {}
    for key in chosen:
        entries[key] = entry = measure(key, [f"--rounds={options.rounds}"] if options.rounds else [])
        shown = [f"{row.case} {ratio(row, entry['cases'][row.case])}" for row in ROWS if row.setting in key.split()]
        print(f"{key}: {'; '.join(shown)}{'' if has_same_bits(entry) else '; THE BITS DIFFER'}", flush=True)
        lines = (f"{json.dumps(key)}: {json.dumps(value)}" for key, value in sorted(entries.items()))
        file.write_text("{\n" + ",\n".join(lines) + "\n}\n")
        file.with_suffix(".md").write_text(page(entries), encoding="utf-8")
    return int(not all(map(has_same_bits, entries.values())))


if __name__ == "__main__":
    sys.exit(main())
