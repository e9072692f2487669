"""Importing hpcdl, or torch beside it, changes what docs/reference/imports.md lists and nothing else."""

import json
import os
import re
import subprocess
import sys

import pages
import pytest
from limits import HANG_S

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


def listed(heading, *conditions):
    """Return the names in the rows of a section whose condition begins with one of these."""
    section = PAGE.read_text().partition(f"## `{heading}`")[2].partition("\n## ")[0]
    rows = [line.split(" | ") for line in section.splitlines() if line.startswith("| `")]
    return {name for what, when, _ in rows if when.startswith(conditions) for name in re.findall("`(.+?)`", what)}


@pytest.mark.parametrize(
    ("variables", "conditions"),
    [
        ({"COMPILER": "cc"}, ["always"]),
        ({"PMI_PORT": "node:1"}, ["always", "with a variable"]),
        ({"PMI_RANK": "0", "PMI_SIZE": "2"}, [""]),
    ],
    ids=["alone", "unknown_launcher", "rank"],
)
@pytest.mark.thorough(only="rank")
def test_importing_hpcdl_changes_what_the_page_lists(variables, conditions):
    assert changes("import hpcdl", **variables) == listed("import hpcdl", *conditions)


def test_the_pages_lines_undo_it():
    (block,) = pages.blocks(PAGE)
    assert changes(block.text, PMI_RANK="0", PMI_SIZE="2") == set()


@pytest.mark.thorough
@pytest.mark.parametrize("has_lightning", [False, True])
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
