"""How studies start their ranks: under which MPI, on which hosts, with a time limit, and leaving nothing behind."""

from __future__ import annotations

import json
import os
import platform
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NamedTuple

sys.path.append(str(Path(__file__).resolve().parents[1] / "tests"))

from cluster.hosts import Hosts

from benchmarks.speed.scale.run import sizes_of
from hpcdl.testing.launch import left_over, marked_pids

BENCHMARKS = Path(__file__).resolve().parent
ROOT = BENCHMARKS.parent
RESULTS = BENCHMARKS / "results"
FOLDERS = {"mpich": ".venv", "openmpi": ".venv-openmpi", "impi": ".venv-impi"}
RATE = "1gbit"
LIMIT_S = 400
NOTHING: dict[str, Any] = {"header": {}, "results": []}


class Measurement(NamedTuple):
    """A command that all ranks run, and where."""

    on_hosts: bool
    mpi: str
    ranks: str
    """How many; on hosts how many hosts and how many on each."""
    words: Sequence[str]
    variant: str = ""


def on_all_ranks(measurement: Measurement, bin_dir: Path, extra: Mapping[str, str]) -> tuple[str, dict[str, Any]]:
    """What went wrong, empty if nothing did, and what was found; the ranks get the extra variables."""
    on_hosts, mpi, ranks, words, _ = measurement
    with ExitStack() as stack:
        output = Path(stack.enter_context(tempfile.TemporaryDirectory())) / "found.json"
        line = [str(bin_dir / "python"), *words, "--output", str(output)]
        if on_hosts:
            sizes, link = sizes_of(ranks), measurement.variant
            delay_s = int(link.removesuffix(" us")) / 1e6 if link.endswith(" us") else 0
            hosts = stack.enter_context(Hosts(len(sizes), RATE if link == "1 Gbit/s" else "", delay_s))
            # The hosts share the cores, and each would bind its ranks to the same ones.
            line = hosts.mpiexec(mpi, bin_dir, sizes, line, extra=["--bind-to", "none"] * (mpi == "openmpi"))
        else:
            line = [str(bin_dir / "mpiexec"), "-n", ranks, *line]
        problem = run(line, {**variables(mpi), **extra})
        return problem, NOTHING if problem else json.loads(output.read_text())


def variables(mpi: str) -> dict[str, str]:
    """What the ranks are started with: nobody's tuning table, and what Open MPI wants before it starts here."""
    ours = {"OMP_NUM_THREADS": "1", "HPCDL_TUNING": "0"}
    if mpi == "openmpi":
        ours |= {"PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe", "OMPI_MCA_osc": "^ucx"}
        if os.geteuid() == 0:
            ours |= {"OMPI_ALLOW_RUN_AS_ROOT": "1", "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1"}
    return ours


def run(line: Sequence[str], variables: Mapping[str, str], limit_s: float = LIMIT_S) -> str:
    """Run a command to its end and say what went wrong, empty if nothing did; nothing that it started outlives it."""
    mark, began = uuid.uuid4().hex, time.time()
    with tempfile.TemporaryFile() as output, ExitStack() as after:
        process = subprocess.Popen(
            line,
            env=os.environ | variables | {"HPCDL_BENCH_RUN": mark},
            cwd=ROOT,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        after.callback(end, process, f"HPCDL_BENCH_RUN={mark}", began)
        try:
            status = process.wait(limit_s)
        except subprocess.TimeoutExpired:
            return f"still running after {limit_s:g} s"
        output.seek(0)
        said = [text for text in output.read().decode(errors="replace").splitlines() if text.strip(" \0")]
    if status == 0:
        return ""
    last = next((text for text in reversed(said) if "hpcdl: " in text or "Error" in text), said[-1] if said else "")
    return f"exit status {status}: {last.strip()}".rstrip(".: ")


def end(process: subprocess.Popen[bytes], mark: str, began: float) -> None:
    """Kill what is left of a command, wherever it went, and remove the shared memory that killed ranks leave."""
    while pids := marked_pids(mark):
        for pid in pids:
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.poll()  # else it stays a zombie
        time.sleep(0.01)
    if process.wait() != 0:
        for file in left_over(began):
            file.unlink(missing_ok=True)


def machine() -> str:
    """What a reader must know of it to place the numbers."""
    cores = len(os.sched_getaffinity(0))
    known = dict(text.split(":", 1) for text in Path("/proc/meminfo").read_text().splitlines())
    memory = int(known["MemTotal"].split()[0]) >> 20
    models = [text for text in Path("/proc/cpuinfo").read_text().splitlines() if text.startswith("model name")]
    model = f" ({models[0].partition(':')[2].strip()})" if models else ""
    return f"{cores} cores{model}, {memory} GiB of memory, {platform.system()} on {platform.machine()}"
