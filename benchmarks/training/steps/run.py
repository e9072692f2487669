"""Time training steps between hosts beside torch's DDP over gloo, and write benchmarks/results/steps.md. Needs root."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from statistics import median, quantiles
from typing import Any, NamedTuple

HERE = Path(__file__).resolve().parent
sys.path += [str(HERE.parents[2]), str(HERE.parents[2] / "tests")]

from cluster.hosts import CONGESTION, Hosts, missing  # noqa: E402

from benchmarks.launching import FOLDERS, ROOT, machine  # noqa: E402
from benchmarks.reporting import (  # noqa: E402
    MPIS,
    Summary,
    commit,
    congestion,
    summary_table,
    table,
)

GLOO = {"MASTER_ADDR": "10.77.0.1", "MASTER_PORT": "29611", "GLOO_SOCKET_IFNAME": "eth0", "OMP_NUM_THREADS": "1"}
TOLERANCE = 1e-2
"""Of the distance from gloo's parameters, relative to how far those have moved. AdamW magnifies the rounding of tiny
gradients; leaving out one rank's gradients gives more than 0.5."""
REAL = """On 2x1 the computation is real and shares the core with TCP; the batch is chosen so that a trial forward and
backward pass takes about twice as long as the all-reduce. The machine's speed varies: see the milliseconds."""
PADDED = """**On 4x1 and 2x2 the computation is padded**, as there are more ranks than cores: the batch is tiny, and
each layer sleeps in proportion to its parameters. Each layer's backward ends at a fixed time, all together after twice
the all-reduce's; forward sleeps half as long. That absorbs the processor time of hooks and of TCP, for gloo too.
Open MPI yields there, as by default. `fully_shard` is not padded, so its step there is mostly communication."""
BACKEND = "A training step of larger models, in unchanged DDP scripts / over gloo"
WRAPPER = "hpcdl's own DDP or trainer / torch's DDP over gloo"
TUNED = "hpcdl's own DDP or trainer / torch's DDP with its best bucket size"
SUMMARY = {
    BACKEND: ("backend / gloo",),
    WRAPPER: ("ddp / gloo", "train / gloo"),
    TUNED: ("ddp / best gloo", "train / best gloo"),
}
"""The rows of the summary, with the figures that each averages."""
AUTOCAST = "autocast"
"""The transformer under torch.autocast. It is not in the summary, which is of float32."""
BUCKET_WAYS = ("gloo", "backend", "gloo 2", "backend 2")
"""torch's DDP over gloo and over hpcdl, with the default buckets and with `bucket_cap_mb=2`."""


class Job(NamedTuple):
    """One launch."""

    model: str
    layout: str
    """Hosts x ranks per host. All but 2x1 have more ranks than the two cores, so their computation is padded."""
    mpi: str
    ways: str
    rounds: int
    part: str = ""
    """The name of a further launch, for the ways that do not fit in memory beside the first one's."""

    @property
    def key(self) -> str:
        """The name of its entry in the results."""
        return f"{self.model} {self.layout} {self.mpi} {self.part}".rstrip()


def jobs() -> Iterator[Job]:
    """Yield the complete set. The larger models have fewer ways, as each holds a copy."""
    ours, fully_shard = "ddp,train,sharded,backend,horovod", "fully_shard gloo,fully_shard backend"
    for mpi in "mpich", "openmpi":
        whole = f"alone,gloo,gloo 1,gloo 2,gloo 4,{ours},backend 2,{fully_shard}"
        yield Job("transformer", "2x1", mpi, whole, 21)
        yield Job(AUTOCAST, "2x1", mpi, f"alone,{','.join(BUCKET_WAYS)},ddp", 21)
        yield Job("resnet18", "2x1", mpi, f"alone,gloo,gloo 2,gloo 8,{ours},backend 2", 15)
        yield Job("distilgpt2", "2x1", mpi, "alone,gloo,gloo 8,ddp,train,sharded,backend", 7)
        for layout in "4x1", "2x2":
            yield Job("transformer", layout, mpi, f"alone,gloo,gloo 1,gloo 2,{ours},{fully_shard}", 5)
            yield Job("resnet18", layout, mpi, "alone,gloo,gloo 2,ddp,train,sharded,backend", 5)
            yield Job("distilgpt2", layout, mpi, "alone,gloo,gloo 8,ddp,train", 3)
            yield Job("distilgpt2", layout, mpi, "alone,gloo,ddp,sharded,backend", 3, "second")


def measure(job: Job) -> dict[str, Any]:
    """Run a job. Raise RuntimeError if it fails, or if a way has trained other parameters than gloo."""
    count, each = map(int, job.layout.split("x"))
    folder = ROOT / FOLDERS[job.mpi] / "bin"
    with tempfile.TemporaryDirectory() as scratch, Hosts(count) as hosts:
        output = Path(scratch, "result.json")
        words = [str(folder / "python"), "-m", "mpi4py", str(HERE / "ranks.py"), job.model, job.ways, str(output)]
        words += ["--rounds", str(job.rounds), *["--padded"] * (job.layout != "2x1")]
        unbound = ["--bind-to", "none"] if job.mpi == "openmpi" else []
        # Linux shares the cores by session, and Open MPI leaves rank 0 in its caller's.
        command = hosts.mpiexec(job.mpi, folder, each, words, GLOO, unbound, own_cores=job.layout == "2x1")
        done = subprocess.run(command, timeout=1800, start_new_session=True)
        if done.returncode:
            raise RuntimeError(f"{job.key}: status {done.returncode}")
        found: dict[str, Any] = json.loads(output.read_text())
    if wrong := {name: each for name, each in found["differences"].items() if not each < TOLERANCE}:
        raise RuntimeError(f"{job.key}: the parameters differ from gloo's: {wrong}")
    return found | {"commit": commit(), "machine": machine(), "congestion": CONGESTION}


def figures(seconds: dict[str, list[float]]) -> dict[str, float]:
    """Return the ratios of a job's median times."""
    times = {name: median(each) for name, each in seconds.items()}
    if len(gloos := [each for name, each in times.items() if name.startswith("gloo")]) > 1:
        times["best gloo"] = min(gloos)
    pairs = [(way, peer) for way in ("ddp", "train") for peer in ("gloo", "best gloo")]
    pairs += [("sharded", "ddp"), ("backend", "gloo"), ("horovod", "gloo"), ("fully_shard backend", "fully_shard gloo")]
    found = {f"{way} / {peer}": times[way] / times[peer] for way, peer in pairs if {way, peer} <= times.keys()}
    for way in {"ddp", "train", "sharded"} & times.keys():
        found[f"hidden {way}"] = 1 - (times[way] - times["alone"]) / times["allreduce"]
    low, _, high = quantiles(seconds["gloo"] * 2, method="inclusive")  # doubled, so that one round is enough
    found["spread ms"] = 1e3 * (high - low)
    found["rounds"] = len(seconds["gloo"])
    return found | {f"{name} ms": 1e3 * times[name] for name in ("alone", "allreduce", "gloo")}


def summary_cases(entries: dict[str, Any], label: str, layout: str) -> Iterator[tuple[str, float]]:
    """Yield the model and the ratio of each case of one layout in a row of the summary."""
    for key, entry in entries.items():
        model, its_layout, *_ = key.split()
        if its_layout == layout and model != AUTOCAST:
            ratios = figures(entry["seconds"])
            yield from ((model, ratios[name]) for name in SUMMARY[label] if name in ratios)


def summary_ratios(entries: dict[str, Any]) -> Summary:
    """Return the ratios of each row of the summary, all of which were measured on two nodes."""

    def ratios(label: str, layout: str) -> list[float]:
        return [ratio for _, ratio in summary_cases(entries, label, layout)]

    return {label: ([], ratios(label, "2x1"), ratios(label, "2x2")) for label in SUMMARY}


def buckets_table(entries: dict[str, Any]) -> str:
    """Return the steps and bytes of torch's DDP with both bucket sizes, for the launches that have timed them."""
    rows = []
    for job in jobs():
        entry = entries.get(job.key, {})
        if job.layout == "2x1" and {*BUCKET_WAYS} <= {*entry.get("sent_bytes", ())}:
            times = [median(entry["seconds"][way]) for way in BUCKET_WAYS]
            ratios = [f"{seconds / times[0]:.2f}" for seconds in times[1:]]
            megabytes = [f"{entry['sent_bytes'][way] / 1e6:.1f}" for way in ("gloo", "backend", "backend 2")]
            rows.append([job.model, MPIS[job.mpi], *ratios, *megabytes])
    steps = ["backend", "gloo, 2 MiB", "backend, 2 MiB"]
    return table(["model", "MPI", *steps, "MB by gloo", "MB by backend", "MB by backend, 2 MiB"], rows)


def page(entries: dict[str, Any]) -> str:
    """Fill the template."""
    known = [(job, figures(entries[job.key]["seconds"])) for job in jobs() if job.key in entries]
    known.sort(key=lambda each: (each[0].layout != "2x1", each[0].layout, entries[each[0].key]["parameters"]))

    def rows(columns: dict[str, str], form: str) -> str:
        cells = [
            [job.model, job.layout, MPIS[job.mpi], *(format(found[c], form) if c in found else "" for c in columns)]
            for job, found in known
            if found.keys() & columns
        ]
        return table(["model", "hosts x ranks", "MPI", *columns.values()], cells)

    ours = {"ddp": "DDP", "train": "trainer"}
    against = {f"{way} / {peer}": f"{name} / {peer}" for peer in ("gloo", "best gloo") for way, name in ours.items()}
    against |= {
        "sharded / ddp": "sharded / DDP",
        "backend / gloo": "backend / gloo",
        "horovod / gloo": "Horovod / gloo",
    }
    against |= {"fully_shard backend / fully_shard gloo": "fully_shard: backend / gloo"}
    times = {"alone ms": "no communication", "allreduce ms": "all-reduce", "gloo ms": "gloo", "spread ms": "its spread"}
    return (
        (HERE / "template.md")
        .read_text()
        .format(
            summary=summary_table(summary_ratios(entries)),
            ratios=rows(against, ".2f"),
            buckets=buckets_table(entries),
            hidden=rows({f"hidden {way}": name for way, name in (ours | {"sharded": "sharded"}).items()}, ".0%"),
            times=rows(times | {"rounds": "rounds"}, ",.0f"),
            machine=", ".join(sorted({each["machine"] for each in entries.values()})),
            commits=", ".join(sorted({each["commit"] for each in entries.values()})),
            congestion=congestion(entries.values()),
            tolerance=TOLERANCE,
            computation="\n\n".join(dict.fromkeys(REAL if job.layout == "2x1" else PADDED for job, _ in known)),
        )
    )


def main() -> int:
    """Measure the chosen jobs, and write the page."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("words", nargs="*", help="measure only the jobs that have all of these, as in: resnet18 2x1")
    parser.add_argument("--ways", help="other ways than the job's, with commas; must begin with alone,gloo")
    parser.add_argument("--rounds", type=int, help="another number of rounds")
    parser.add_argument("--folder", type=Path, default=HERE.parents[1] / "results", help="where the results are kept")
    parser.add_argument("--report", action="store_true", help="only write the page, from the results that are there")
    options = parser.parse_args()
    chosen = [] if options.report else [job for job in jobs() if {*options.words} <= {*job.key.split()}]
    if problem := "" if options.report else missing() if chosen else f"no job has all of {options.words}":
        parser.error(problem)
    file = options.folder / "steps.json"
    if options.report and not file.exists():
        parser.error(f"there is no {file} to report on: measure first, or name another --folder")
    options.folder.mkdir(parents=True, exist_ok=True)
    entries = json.loads(file.read_text()) if file.exists() else {}
    for job in chosen:
        entries[job.key] = measure(job._replace(ways=options.ways or job.ways, rounds=options.rounds or job.rounds))
        found = figures(entries[job.key]["seconds"])
        print(f"{job.key}: {', '.join(f'{name} {value:.2f}' for name, value in found.items())}", flush=True)
        file.write_text(json.dumps(entries, indent=1) + "\n")
    file.with_suffix(".md").write_text(page(entries), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
