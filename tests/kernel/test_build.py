"""The kernel under the sanitizers, the package without a compiler, and jobs where only some ranks have the kernel."""

import os
import shutil
import subprocess
import sys
import sysconfig
from graphlib import TopologicalSorter
from pathlib import Path

import pytest
from limits import HANG_S
from native_kernel import CAN_COMPILE, native
from pages import ROOT

from hpcdl import kernel
from hpcdl.testing import run_ranks
from hpcdl.testing.launch import mpiexec

PROGRAM = """
import hashlib, os, sys
from mpi4py import MPI
comm = MPI.COMM_WORLD
os.environ["HPCDL_KERNEL"] = sys.argv[1][comm.rank]
sys.path.insert(0, sys.argv[2])
import numpy as np, hpcdl, hpcdl.kernel
from native_kernel import awkward
assert hpcdl.kernel.NATIVE == (sys.argv[1][comm.rank] == "1")
digest, dice = hashlib.sha256(), np.random.default_rng(comm.rank)
for dtype in "float16", "float32":
    for x in np.empty(999, dtype), np.empty(200_001, dtype), hpcdl.empty(50_001, dtype):
        values = awkward(dice, dtype, len(x))
        for algorithm in "auto", "ring", "doubling":
            for op in "mean", "min", "mean":
                x[:] = values
                digest.update(hpcdl.allreduce(x, op=op, algorithm=algorithm))
if sys.argv[3:]:
    import torch
    for n in [0, 1, 100_001] * 3 + [3] * 600:
        x = torch.ones(n, 2, dtype=torch.bfloat16)
        assert (hpcdl.iallreduce(hpcdl.broadcast(x), out=hpcdl.allreduce(x.clone())).result() == 2).all()
    assert len(hpcdl.diagnostics.record.snapshot()) == 1000
os.write(1, f"{digest.hexdigest()}\\n".encode())
"""
WITH_COUNTS = """
import numpy as np, hpcdl, hpcdl.kernel
assert hpcdl.kernel.NATIVE
rank, size, random = hpcdl.rank(), hpcdl.size(), np.random.default_rng(0)
from hpcdl.comm.channel import channel
from hpcdl.runtime.counts.shortcut import _limits
full = {name: _limits(name, channel().position)[0] for name in ("gatherv", "scatterv", "allgatherv", "alltoallv")}
for more in 0, 1:  # pieces that fill the check's room, and the next longer ones
    for name, nbytes in full.items():
        n, marks = nbytes + more, np.arange(size, dtype="u1")
        given = (marks[rank].repeat(n),) if "gather" in name else (marks.repeat(n) + rank, [n] * size)
        expected = marks[rank].repeat(n) if name == "scatterv" else marks.repeat(n) + rank * (name == "alltoallv")
        getattr(hpcdl, name)(*given, out=(out := np.zeros_like(expected)))
        assert np.array_equal(out, expected) or (name == "gatherv" and rank)
for longest in [1, 3, 40, 3000, 100_000] * 4 if size < 9 else [1, 3, 40, 3000]:
    counts, root = random.integers(longest, size=(size, size)), int(random.integers(size))
    pieces = [[random.random(n) for n in row] for row in counts]
    rows, mine = [np.concatenate(row) for row in pieces], [row[rank] for row in pieces]
    whole, column, out = np.concatenate(rows), np.concatenate(mine), [np.empty_like(each) for each in mine]
    sent, received = counts[rank].tolist(), counts[:, rank].tolist()
    places = {"displs": np.cumsum([0, *sent[:-1]]).tolist(), "out_displs": np.cumsum([0, *received[:-1]]).tolist()}
    for options in {}, {"out": np.empty_like(column), "out_counts": received, **places}:
        assert np.array_equal(hpcdl.alltoallv(rows[rank], sent, **options)[0], column)
        assert np.array_equal(hpcdl.ialltoallv(rows[rank], sent, **options).result()[0], column)
    for options in {}, {"out": np.empty_like(whole), "counts": counts.sum(1).tolist()}:
        assert np.array_equal(hpcdl.allgatherv(rows[rank], **options), whole)
        assert np.array_equal(hpcdl.gatherv(rows[rank], root=root, **options), whole if rank == root else None)
    for options in {}, {"out": out[root]}:
        assert np.array_equal(hpcdl.scatterv(rows[root], counts[root].tolist(), root=root, **options), mine[root])
    assert np.array_equal(np.concatenate(hpcdl.alltoallw(pieces[rank], out)), column)
"""


@pytest.mark.thorough
def test_ranks_with_and_without_the_kernel_share_a_job_and_get_the_same_bits():
    native()
    digests = []
    for switches in ("101", "010"):
        done = run_ranks(3, "-c", PROGRAM, switches, str(ROOT / "tests/support"), timeout_s=HANG_S)
        assert done.returncode == 0, done.stderr
        digests += done.stdout.split()
    assert digests == digests[:1] * 6


def sources(folder):
    shutil.copytree(ROOT / "src", folder / "src", ignore=shutil.ignore_patterns("*.so", "__pycache__", "*.egg-info"))
    for name in ("setup.py", "README.md"):
        shutil.copy(ROOT / name, folder)
    return folder / "src"


def output(*command, cwd=ROOT, **variables):
    variables = os.environ | {"HPCDL_KERNEL": "1"} | variables
    done = subprocess.run(command, cwd=cwd, env=variables, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]
    return done.stdout.strip()


@pytest.mark.exhaustive
def test_without_a_compiler_the_package_builds_and_says_that_it_runs_on_numpy(tmp_path):
    pytest.importorskip("setuptools", reason="setuptools is not installed")
    sources(tmp_path)
    output(sys.executable, "setup.py", "build", "--build-lib", "built", cwd=tmp_path, CC="no-such-compiler")
    done = run_ranks(
        2, "-m", "hpcdl", "doctor", "--quick", env={"PYTHONPATH": str(tmp_path / "built")}, timeout_s=HANG_S
    )
    assert "NumPy (the C kernel was not built)" in " ".join(done.stdout.split()), done.stdout + done.stderr


@pytest.fixture(scope="module")
def sanitized(tmp_path_factory):
    """The variables with which Python takes a kernel that is built with the sanitizers. Its objects lie beside it."""
    if not CAN_COMPILE:
        pytest.skip("there is no C compiler, or no Python.h")
    runtime = output("cc", "-print-file-name=libasan.so")
    if not Path(runtime).exists():
        pytest.skip("the compiler has no libasan.so")
    folder = (source := sources(tmp_path_factory.mktemp("sanitized"))) / "hpcdl/kernel"
    flags = ["-O0", "-std=gnu11", "-ffp-contract=off", "-fsanitize=address,undefined", "-fno-sanitize-recover=all"]
    output("cc", *flags, "-c", "-fPIC", f"-I{sysconfig.get_path('include')}", *folder.glob("*.c"), cwd=folder)
    output("cc", *flags, "-shared", *folder.glob("*.o"), "-o", folder / "_native.so")
    variables = {"LD_PRELOAD": runtime, "ASAN_OPTIONS": "detect_leaks=0", "PYTHONMALLOC": "malloc"}
    return variables | {"PYTHONPATH": str(source), "UCX_MEM_EVENTS": "no"}  # UCX would hook malloc too


def on_ranks(nodes, variables, *program):
    settings = [f"{name}={value}" for name, value in (variables | {"HPCDL_NODES": nodes}).items()]
    return output(*mpiexec(), "-n", str(sum(map(int, nodes.split("+")))), "env", *settings, sys.executable, *program)


@pytest.mark.exhaustive
def test_the_kernel_is_clean_under_the_address_and_undefined_behaviour_sanitizers(sanitized):
    tests = ["tests/kernel/test_arithmetic.py", "tests/kernel/test_queue.py", "-k", "not torch", "-s"]
    program = "import sys, pytest, hpcdl.kernel._native as kernel; print(kernel.__file__); sys.exit(pytest.main())"
    said = output(sys.executable, "-c", program, *tests, "-pno:cacheprovider", **sanitized)
    assert said.startswith(sanitized["PYTHONPATH"])
    said = on_ranks("2", sanitized, "-c", PROGRAM, "11", ROOT / "tests/support", "torch")
    assert len(said.split()) == 2 and len(set(said.split())) == 1
    for nodes in ("3", "2+1"):
        on_ranks(nodes, sanitized, "-c", WITH_COUNTS)


RANDOM_PROGRAMS = """
import os, runpy, sys
from mpi4py import MPI
if str(MPI.COMM_WORLD.rank) in sys.argv.pop().split():
    os.environ["HPCDL_KERNEL"] = "0"
sys.path.append("tests/support")
runpy.run_module("random_programs", run_name="__main__")
"""


@pytest.mark.thorough
@pytest.mark.exhaustive(but="fabric")
@pytest.mark.parametrize(
    ("nodes", "without_kernel"),
    [("1+1", ""), ("17", ""), ("8+9", ""), ("3+2+1+2+2+1+1+4+1", ""), ("+".join("1" * 17), ""), ("8+8+1", "3 16")],
    ids=["fabric", "one node", "two nodes", "nine nodes", "a node each", "some without the kernel"],
)
def test_random_programs_are_clean_under_the_sanitizers(sanitized, nodes, without_kernel):
    program = RANDOM_PROGRAMS if without_kernel else WITH_COUNTS + RANDOM_PROGRAMS
    options = "--seeds", "20:22", "--also", "cold,block,free,swap", without_kernel
    assert on_ranks(nodes, sanitized | {"HPCDL_RDMA": "1"}, "-c", program, *options).startswith("0 wrong")


@pytest.mark.thorough
def test_no_files_of_the_kernel_use_each_other_in_a_circle(sanitized):
    files = [*Path(sanitized["PYTHONPATH"]).rglob("*.o")]
    defined, used = (
        {file.stem: {line.split()[-1] for line in output("nm", "-g", which, file).splitlines()} for file in files}
        for which in ("--defined-only", "--undefined-only")
    )
    uses = {name: {other for other in defined if defined[other] & used[name]} for name in used}
    assert [*TopologicalSorter(uses).static_order()][-1] == "module"


def test_without_the_gil_the_kernel_is_not_loaded(monkeypatch):
    monkeypatch.setattr(sys, "_is_gil_enabled", lambda: False, raising=False)
    module, why = kernel._load()
    assert module.__name__.endswith("twin") and "PYTHON_GIL=1" in why
