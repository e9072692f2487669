"""Importing and using hpcdl changes what docs/reference/imports.md lists and nothing else."""

import json
import os
import platform
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pages
import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks

pytestmark = pytest.mark.real_start


PAGE = pages.ROOT / "docs" / "reference" / "imports.md"
C10D = "torch.distributed.distributed_c10d"

PROBE = """
import json, os, signal, sys, threading
import numpy, multiprocessing.forkserver, multiprocessing.spawn
{setup}

def state():
    found = dict(environ=dict(os.environ), threads=threading.enumerate())
    found["signals"] = [signal.getsignal(number) for number in signal.valid_signals()]
    found["sys.meta_path"] = list(sys.meta_path)
    for name, module in modules.items():
        for key, value in list(vars(module).items()):
            if callable(value) or (name.startswith("torch") and isinstance(value, (set, frozenset))):
                found[f"{{name}}.{{key}}"] = id(value) if callable(value) else set(value)
    return found

modules = {{name: module for name, module in sys.modules.items() if name != "__main__" and hasattr(module, "__dict__")}}
before = state()
{action}
after = state()
print(json.dumps([name for name in before if before[name] != after[name]]))
"""


def changes(action, setup="", **variables):
    """Return the names of the functions, sets, finders, handlers and variables that the code replaces."""
    environ = {"PYTHONPATH": os.pathsep.join([str(pages.ROOT / "src"), variables.pop("path", "")]), **variables}
    environ |= {name: os.environ[name] for name in ("HOME", "PATH", "LD_LIBRARY_PATH") if name in os.environ}
    command = [sys.executable, "-c", PROBE.format(setup=setup, action=action)]
    done = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0, done.stderr
    return {name.replace(C10D, "c10d") for name in json.loads(done.stdout)}


def rows(heading):
    """Return each name in a section's table, with its row's condition."""
    section = PAGE.read_text().partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    cells = [line.split(" | ") for line in section.splitlines() if line.startswith("| `")]
    return [(name, when) for what, when, _ in cells for name in re.findall("`(.+?)`", what)]


def listed(heading, *conditions):
    """Return the names in the rows of a section whose condition begins with one of these."""
    return {name for name, when in rows(f"`{heading}`") if when.startswith(conditions)}


@pytest.mark.parametrize(
    ("variables", "conditions"),
    [
        ({"COMPILER": "cc"}, ["always"]),
        ({"PMI_PORT": "node:1"}, ["always", "with a variable"]),
        ({"PMI_RANK": "0", "PMI_SIZE": "2"}, ["always", "with a variable", "under an MPI launcher"]),
    ],
    ids=["alone", "unknown_launcher", "rank"],
)
@pytest.mark.thorough
def test_importing_hpcdl_changes_what_the_page_lists(variables, conditions):
    assert changes("import hpcdl", **variables) == listed("import hpcdl", *conditions)


def test_the_pages_lines_undo_it():
    (block,) = pages.blocks(PAGE)
    assert changes(block.text, PMI_RANK="0", PMI_SIZE="2") == set()


@pytest.mark.thorough
@pytest.mark.parametrize("has_lightning", [False, True])
@pytest.mark.exhaustive(only="True")
def test_torchs_plugin_changes_what_the_page_lists(has_lightning, tmp_path):
    torch = pytest.importorskip("torch")
    conditions = ["always"]
    if not hasattr(torch.distributed, "set_timeout"):
        conditions.append("if torch lacks")
    if hasattr(torch.distributed.distributed_c10d, "_FR_SELF_RECORDING_BACKENDS"):
        conditions.append("if torch has it")
    if has_lightning:
        (tmp_path / "lightning.py").touch()
        conditions.append("if Lightning")
    setup = "import torch"
    if not has_lightning:
        setup += "; sys.modules['lightning'] = sys.modules['lightning_fabric'] = None"
    action = "import hpcdl_backend; hpcdl_backend.register(); assert 'hpcdl' not in sys.modules"
    found = changes(action, setup, path=str(tmp_path), TORCH_DEVICE_BACKEND_AUTOLOAD="0")
    assert found == listed("import torch", *conditions)


CONDITIONS_MET = (
    *("always", "on rank 0", "under an MPI launcher", "in a node's"),
    *("with `join()`", "with an optimiser", "on a CPU", "at `hvd.init`"),
)
"""How the conditions of the rows begin that apply to process_snapshots.py."""


@pytest.mark.exhaustive
@pytest.mark.parametrize(("way", "stages"), [("library", 6), ("run", 1)])
def test_each_later_stage_changes_what_the_page_lists(way, stages, tmp_path):
    pytest.importorskip("torch")
    done = run_ranks(2, str(Path(__file__).with_name("process_snapshots.py")), way, str(tmp_path), timeout_s=HANG_S)
    assert done.returncode == 0, done.stderr
    first, second = (json.loads((tmp_path / f"{rank}.json").read_text()) for rank in (0, 1))
    assert len(first) == stages
    for heading in first:
        found = Counter(first[heading]) | Counter(second[heading])  # each handler has a row of its own
        expected = Counter(name for name, when in rows(heading) if when.startswith(CONDITIONS_MET))
        assert found == expected, heading


@pytest.mark.thorough
def test_a_ranks_workers_ignore_the_warning_of_a_time_limit():
    action = (
        "import hpcdl\n"
        "for method in 'spawn', 'forkserver':\n"
        "    with multiprocessing.get_context(method).Pool(1) as pool:\n"
        "        assert pool.apply(signal.getsignal, [signal.SIGUSR1]) == signal.SIG_IGN"
    )
    assert "signals" not in changes(action, PMI_RANK="0", PMI_SIZE="2")


HEAP = """
import ctypes, resource, sys
from hpcdl.torch import memory

libc = ctypes.CDLL(None)
libc.malloc.restype, libc.free.argtypes = ctypes.c_void_p, [ctypes.c_void_p]
getattr(memory, sys.argv[1])()
for _ in range(3):
    before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    blocks = [libc.malloc(1 << 20) for _ in range(int(sys.argv[2]))]
    for block in blocks:
        ctypes.memset(block, 1, 1 << 20)
    for block in blocks:
        libc.free(block)
print((resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before) / len(blocks))
"""


@pytest.mark.exhaustive
@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="mallopt is glibc's")
@pytest.mark.parametrize(("function", "blocks"), [("keep_freed_memory", 100), ("return_freed_memory", 1)])
def test_mallopt_decides_whether_freed_memory_is_faulted_in_again(function, blocks):
    """By itself glibc would return 100 blocks of 1 MiB to the system, and keep one."""
    pytest.importorskip("torch")
    command = [sys.executable, "-c", HEAP, function, str(blocks)]
    faults_per_block = float(subprocess.run(command, capture_output=True, check=True, timeout=HANG_S).stdout)
    assert (faults_per_block < 0.1) == (function == "keep_freed_memory")
