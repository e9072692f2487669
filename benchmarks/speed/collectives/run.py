"""Measure the speed map and related costs under each MPI, and write speed.md with its pictures: `make bench`.

Each job replaces its own entry in results/speed.json, so parts can be measured separately.
The comparison with an earlier release is printed, and is not on the page.
Use an idle machine: other load slows an MPI that spins more than hpcdl, which can show as a win.
"""

from __future__ import annotations

import argparse
import json
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from itertools import product
from pathlib import Path
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[3]))
sys.path.append(str(Path(__file__).resolve().parents[3] / "tests"))

from cluster.hosts import CONGESTION, missing

from benchmarks.launching import BENCHMARKS, FOLDERS, ROOT, Measurement, machine, on_all_ranks
from benchmarks.reporting import MPIS, commit
from benchmarks.speed.collectives.picture import draw
from benchmarks.speed.collectives.report import against_release, between_hosts, of, on_fabric, page
from benchmarks.speed.collectives.rows import FABRIC, FABRIC_RUNS, HOSTS, MAP, STAND_IN
from benchmarks.speed.scale.run import sizes_of

RELEASE = "b8bc976"
PARTS = ("map", "counts", "fresh", "lengths", "memory", "fully_shard", "ranks", "once", "hosts", "counts_hosts")
PARTS += ("fabric", "over_equal", "instructions", "funneled", "spellings", "pair", "limited", "long")
AS_FABRIC = {"HPCDL_NODES": "1+1", "HPCDL_RDMA": "1"}
LAYOUTS = {
    ("2x1", "TCP"): "4MiB",
    ("2x2", "TCP"): "4MiB",
    ("4x1", "500 us"): "16KiB",
    ("3x1", "TCP"): "256KiB",
    ("6x1", "500 us"): "16KiB",
    ("2+1", "TCP"): "256KiB",
}
"""Hosts and their link, each with the longest size. The first three are drawn."""
PAIR_SIZES = ",".join(
    str(factor << power) for power in range(13, 25) for factor in (2, 3) if factor << power <= 32 << 20
)
"""Between two hosts, where MPI changes its protocol: each power of two from 16 KiB, and a size between each two."""


class Job(NamedTuple):
    """One launch of a measuring program."""

    part: str
    mpi: str
    command: str
    ranks: str = "2"
    """A number; or hosts x ranks per host, or each host's ranks."""
    code: str = "current"
    """Or "no kernel", or "release"."""
    variant: str = ""

    @property
    def key(self) -> str:
        """The name of its entry in the results."""
        return ", ".join(filter(None, (self.part, self.mpi, self.ranks, self.code, self.variant)))

    @property
    def is_on_hosts(self) -> bool:
        """Whether it needs hosts in network namespaces."""
        return not self.ranks.isdigit()

    @property
    def thread_level(self) -> str:
        """What mpi4py asks of MPI. Its default, "multiple", turns off MPICH's shared-memory collectives."""
        return "funneled" if self.part == "funneled" else "multiple"


def jobs() -> Iterator[Job]:
    """Yield the complete set. The release runs right after the current code, to meet similar load."""
    yield Job("funneled", "mpich", "map.py")
    for mpi in MPIS:
        yield Job("map", mpi, "map.py")
        yield Job("counts", mpi, "map.py --rows counts --sizes 64,256,1KiB,4KiB,16KiB,64KiB,256KiB,1MiB,4MiB")
        yield Job("fresh", mpi, "map.py --rows fresh/kept", code="no kernel")
        yield Job("spellings", mpi, "spellings.py")
        yield Job("once", mpi, "used_once.py")
        yield Job("fully_shard", mpi, "fully_shard_step.py")
    for mpi, code in [*product(MPIS, ["current"]), ("mpich", "no kernel")]:
        yield Job("lengths", mpi, "new_lengths.py", code=code)
        for algorithm in ("auto", "ring"):
            yield Job("memory", mpi, f"bfloat16_memory.py --algorithm {algorithm}", code=code, variant=algorithm)
    # On shared cores and slow links, 32 MiB would take longer than all other sizes together.
    short = "map.py --rows map --sizes 16,1KiB,16KiB,256KiB,4MiB --seconds 0.08"
    for ranks, mpi, code in product("34", ("mpich", "openmpi"), ("current", "release")):
        yield Job("ranks", mpi, short, ranks, code)
    sizes = ["16", "1KiB", "16KiB", "256KiB", "4MiB"]
    for ((ranks, link), longest), mpi in product(LAYOUTS.items(), MPIS):
        command = f"map.py --rows hosts --sizes {','.join(sizes[: sizes.index(longest) + 1])} --seconds 0.25"
        yield Job("hosts", mpi, command, ranks, variant=link)
    for mpi in MPIS:
        yield Job("counts_hosts", mpi, "map.py --rows counts --sizes 64,4KiB,64KiB,1MiB,4MiB", "2x1", variant="TCP")
        yield Job("pair", mpi, f"map.py --rows allreduce,ring --sizes {PAIR_SIZES} --seconds 1", "2x1", variant="TCP")
    for ranks, mpi in product(("2x1", "4x1"), MPIS):
        command = "map.py --rows ring,fresh_halving,binary_blocks --sizes 4MiB,25MiB --seconds 1"
        yield Job("limited", mpi, command, ranks, variant="1 Gbit/s")
    for ranks, mpi in product(("2x1", "2x2"), MPIS):
        yield Job("long", mpi, "map.py --rows long --sizes 768KiB,6MiB,24MiB --seconds 1", ranks, variant="1 Gbit/s")
    for run, mpi in product(range(FABRIC_RUNS), ("mpich", "openmpi")):
        command = f"map.py --rows fabric --sizes {','.join(sizes)} --seconds 0.1"
        yield Job("fabric", mpi, command, variant=f"{STAND_IN}, run {run + 1}")
    for (ranks, link), mpi in product([("2", ""), ("2", STAND_IN), *[*LAYOUTS][:3]], ("mpich", "openmpi")):
        yield Job(
            "over_equal", mpi, "map.py --rows over_equal --sizes 64,4KiB,32KiB --seconds 0.25", ranks, variant=link
        )
        if ranks == "2":
            yield Job("instructions", mpi, "instructions.py", variant=link)


def unavailable(job: Job) -> str:
    """Return why this machine cannot run the job; empty if it can."""
    if not (ROOT / FOLDERS[job.mpi] / "bin" / "mpiexec").exists():
        return f"{MPIS[job.mpi]} is not installed (make venv MPI={job.mpi})"
    if job.part == "instructions" and not shutil.which("valgrind"):
        return "valgrind is not installed"
    return missing() if job.is_on_hosts else ""


def unpack(revision: str, folder: Path) -> Path:
    """Extract the library of a git revision, and return its import path. Raise RuntimeError if git does not have it."""
    archive = subprocess.run(["git", "archive", revision, "src", "collectives"], cwd=ROOT, capture_output=True)
    if archive.returncode:
        raise RuntimeError(f"git archive {revision}: {archive.stderr.decode().strip()}")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
    return folder / "src"


def measure(job: Job, map_options: Sequence[str], scratch: Path) -> dict[str, Any]:
    """Run the job and return its entry, which has either results or a problem."""
    program, *arguments = job.command.split()
    arguments += map_options if program == "map.py" else []
    entry = job._asdict() | {"command": " ".join([program, *arguments]), "machine": machine(), "commit": commit()}
    entry |= {"congestion": CONGESTION} if job.is_on_hosts else {}
    try:
        source = unpack(RELEASE, scratch) if job.code == "release" else ROOT / "src"
        variables = {"PYTHONPATH": str(source)} | ({"HPCDL_KERNEL": "0"} if job.code == "no kernel" else {})
        variables["MPI4PY_RC_THREAD_LEVEL"] = job.thread_level
        variables |= AS_FABRIC if job.variant.startswith(STAND_IN) else {}
        words = [str(Path(__file__).resolve().with_name(program)), *arguments]
        measurement = Measurement(job.is_on_hosts, job.mpi, job.ranks, words, job.variant)
        problem, found = on_all_ranks(measurement, ROOT / FOLDERS[job.mpi] / "bin", variables)
        if not problem and not all(Path(file).is_relative_to(source) for file in found.pop("sources")):
            problem = "a rank imported another copy of hpcdl than the one to be measured"
        if not problem and (level := found["header"]["thread_level"]) != job.thread_level:
            problem = f"MPI ran at the thread level {level}, not {job.thread_level}"
        placed = found["header"].get("ranks_per_host", {})
        if not problem and job.is_on_hosts and (*placed.values(),) != sizes_of(job.ranks):
            problem = f"the launcher has placed the ranks as {placed}"
    except (OSError, RuntimeError, ValueError) as error:
        problem = " ".join(str(error).split())
    return entry | ({"problem": problem} if problem else found)


def main(argv: Sequence[str] | None = None) -> int:
    """Measure the chosen parts, then write the page and the picture. Return 1 if a job failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    option = parser.add_argument
    option("--only", nargs="+", choices=PARTS, default=PARTS, help="the parts to measure")
    option("--mpi", nargs="+", choices=MPIS, default=MPIS)
    option("--ranks", nargs="+", help="measure only these layouts, as in: 2 2x1 2x2")
    option("--sizes", help="passed to map.py")
    option("--seconds", help="passed to map.py")
    option("--report", action="store_true", help="measure nothing; write the page and the picture from the JSON")
    option("--folder", type=Path, default=BENCHMARKS / "results", help="where to write (benchmarks/results)")
    options = parser.parse_args(argv)
    map_options = [f"--{name}={value}" for name in ("sizes", "seconds") if (value := getattr(options, name))]
    file = options.folder / "speed.json"
    if options.report and not file.exists():
        parser.error(f"--report needs {file}")
    file.parent.mkdir(parents=True, exist_ok=True)
    entries = json.loads(file.read_text()) if file.exists() else {}

    failed = False
    with tempfile.TemporaryDirectory() as scratch:
        for job in jobs():
            if options.report or job.part not in options.only or job.mpi not in options.mpi:
                continue
            if options.ranks and job.ranks not in options.ranks:
                continue
            if reason := unavailable(job):
                print(f"{job.key}: skipped, {reason}", flush=True)
                continue
            began = time.monotonic()
            entries[job.key] = entry = measure(job, map_options, Path(scratch))
            failed |= "problem" in entry
            lines = (f"{json.dumps(key)}: {json.dumps(value)}" for key, value in sorted(entries.items()))
            file.write_text("{\n" + ",\n".join(lines) + "\n}\n")
            print(f"{job.key}: {time.monotonic() - began:.0f} s {entry.get('problem', '')}", flush=True)

    known = [entries[job.key] for job in jobs() if job.key in entries]
    if maps := [(MPIS[each["mpi"]], each["results"]) for each in of(known, "map")]:
        draw([("", maps)], MAP, "on 2 ranks", file.with_name("speed-map.svg"))
    if bands := [band for layout in [*LAYOUTS][:3] if (band := between_hosts(known, *layout))[1]]:
        draw(bands, HOSTS, "between hosts", file.with_name("speed-hosts.svg"))
    if maps := on_fabric(known):
        draw([("", maps)], FABRIC, "on the stand-in", file.with_name("speed-fabric.svg"))
    (options.folder / "speed.md").write_text(page(known), encoding="utf-8")
    for line in against_release(known):
        print(line)
    print(f"wrote {options.folder / 'speed.md'}")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
