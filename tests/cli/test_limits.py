"""Sizes past a command's limit are refused with status 2 before anything is allocated."""

import subprocess
import sys
import tracemalloc

import pytest
from limits import HANG_S

from hpcdl.cli import memory, verify
from hpcdl.cli.collective_errors import Refused
from hpcdl.cli.main import main, parse

GIB = 1 << 30
TOO_LARGE = {
    "verify ring 1000000": "at most 65,536 ranks",
    "verify ring 20000": "at most 50,000,000 elements",
    "verify ring 4 --n 10000000000": "at most 50,000,000 elements",
    "verify ring 60000 --n 1": "at most 40,000,000 messages",
    "verify ring 4 --nodes 1000x8": "1000 nodes, more than the 4 ranks",
    "draw ring 5000": "draw at most 64",
    "simulate --nodes 1000000000x8": "at most 1,048,576",
    "simulate --nodes 2x1000000000": "up to 16,777,216 ranks",
    "simulate --ranks 1000000000000 --latency 1us": "up to 16,777,216 ranks",
    "simulate --model vgg16 --gpus 10000000": "on 1,048,576 nodes",
    "simulate --model vgg16 --speed 1e-320": "--speed must be from",
    "simulate --model vgg16 --speed 1e400": "finite number, got",
    f"simulate --model vgg16 --batch {10**400}": "--batch must be at most",
    "simulate --latency-jitter nan": "finite number, got",
    "explain --bytes 1e400": "expected a size",
    f"explain --bytes {10**400}": "expected a size",
    "explain --bytes 8 --ranks 1000000000000": "up to 16,777,216 ranks",
}


@pytest.mark.parametrize(("line", "why"), TOO_LARGE.items(), ids=[line[:50] for line in TOO_LARGE])
@pytest.mark.thorough
def test_what_is_too_large_is_refused_without_allocating(line, why, capsys, monkeypatch):
    monkeypatch.setenv("HPCDL_DETECT", "0")
    with pytest.raises(SystemExit):
        parse([line.split()[0], "--help"])  # imports the command
    tracemalloc.start()
    try:
        status, (_, peak) = main(line.split()), tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert status == 2 and why in capsys.readouterr().err and peak < 16 << 20


@pytest.mark.ranks(2)
@pytest.mark.parametrize(
    "line", ["bench --max 1000TB", "tune --max 1000TB --output {}/t", "selftest --only ring,float64,999999999999"]
)
def test_arrays_that_do_not_fit_are_refused_on_all_ranks(command, folder, line):
    done = command(*line.format(folder).split())
    assert done.returncode == 2 and "GiB of memory on each of 2 ranks of a host" in done.stderr


@pytest.mark.parametrize(
    "files",
    [
        {"proc/meminfo": f"MemAvailable: {2 << 20} kB\nSwapFree: {1 << 20} kB"},
        {
            "proc/self/cgroup": "0::/job/step",
            "sys/fs/cgroup/job/step/memory.max": "max",
            "sys/fs/cgroup/job/memory.max": f"{4 * GIB}\n",
            "sys/fs/cgroup/job/memory.stat": f"anon {GIB}\nfile {3 * GIB}",
        },
        {"proc/self/cgroup": "4:cpu:/\n3:memory:/docker/abc", "sys/fs/cgroup/memory/memory.limit_in_bytes": 3 * GIB},
    ],
)
def test_the_tightest_limit_of_machine_and_cgroups_counts(files, tmp_path, monkeypatch):
    for name, text in ({"proc/meminfo": f"MemAvailable: {64 << 20} kB"} | files).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(str(text))
    monkeypatch.setattr(memory, "ROOT", tmp_path)
    memory.check_memory("it", 3 * GIB, "ask for less")
    with pytest.raises(Refused, match="leaves 3 GiB: ask for less"):
        memory.check_memory("it", 3 * GIB + 1, "ask for less")


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has a limit on the address space")
@pytest.mark.real_start
@pytest.mark.thorough
def test_ulimit_counts():
    line = 'ulimit -v 1200000; OPENBLAS_NUM_THREADS=1 exec "$0" -m hpcdl verify ring 4000'
    done = subprocess.run(["sh", "-c", line, sys.executable], capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 2 and "but ulimit -v leaves" in done.stderr


def test_running_out_of_memory_within_the_limits_is_one_line(capsys, monkeypatch):
    monkeypatch.setattr(verify, "verify", lambda schedule: bytearray(1 << 60))
    assert main(["verify", "ring", "4"]) == 2
    assert capsys.readouterr().err == "hpcdl: verify ran out of memory: ask for smaller sizes, or raise the limit\n"
