"""Run pytest on a small project outside this repository: as a program, or in this process if no rank has to start."""

import os
import shutil
import subprocess
import sys
import xml.etree.ElementTree as ET
from contextlib import redirect_stderr, redirect_stdout
from io import StringIO
from pathlib import Path
from typing import NamedTuple

import pytest
from limits import HANG_S
from startup import fork_server

from hpcdl.testing import run_ranks

OUTSIDE = Path(__file__).parents[1] / "outside"
JUNIT = "--junitxml=report-$PMI_RANK$PMIX_RANK.xml"  # pytest expands the variables
UNASKED = ["-o", "ranks_collect=false"]
"""The options with which no job lists the tests."""
VERDICTS = {"failure": "failed", "error": "failed", "skipped": "skipped"}


class Run(NamedTuple):
    """What a user sees of a run."""

    folder: Path
    status: int
    output: str
    verdicts: dict[str, str]
    """From the JUnit file, by names such as "TestA::test_b[np2]". A test with two has "failed failed"."""
    texts: dict[str, str]


def write(folder, **files):
    """Write Python files, named without their suffix."""
    folder.mkdir(exist_ok=True)
    for name, text in files.items():
        (folder / f"{name}.py").write_text(text)


def copy_outside(folder):
    """Return a new project with the files of tests/outside/, and no configuration."""
    return shutil.copytree(OUTSIDE, folder / "project")


def run(folder, *words, ranks=0, start=("-m", "pytest"), **variables):
    """Run pytest as a program, under mpiexec if `ranks` is given. No process is a fork, also in a module's fixture."""
    # Each process would import these plugins for longer than it runs.
    unused = ["hypothesispytest", "anyio", "huggingface_hub"]
    if not any("--cov" in str(word) for word in words):
        unused.append("pytest_cov")
    arguments = [*start, JUNIT, "--color=no", *(word for name in unused for word in ("-p", f"no:{name}")), *words]
    with pytest.MonkeyPatch.context() as patch:
        for name in (fork_server.FOLDER, "PYTEST_ADDOPTS", "CI"):  # with CI set, pytest repeats all messages
            patch.delenv(name, raising=False)
        env = os.environ | {"OMP_NUM_THREADS": "1", "COLUMNS": "120"} | variables
        if ranks:
            done = run_ranks(ranks, *arguments, cwd=folder, env=env, timeout_s=HANG_S)
        else:
            command = [sys.executable, *arguments]
            done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, timeout=HANG_S)
    return _result(folder, done.returncode, done.stdout + done.stderr)


def run_here(folder, *words, plugins=(), load=("hpcdl_plugins.pytest_plugin",)):
    """Run pytest in this process, with only these plugin objects and modules. It costs a twentieth of `run`."""
    output = StringIO()
    arguments = [JUNIT, "--assert=plain", "-p", "no:faulthandler", "-p", "no:unraisableexception"]
    arguments += [word for name in load for word in ("-p", name)]
    with pytest.MonkeyPatch.context() as patch, redirect_stdout(output), redirect_stderr(output):
        patch.chdir(folder)
        patch.setattr(sys, "path", [str(folder), *sys.path])
        patch.setattr(sys, "dont_write_bytecode", True)  # a file may be rewritten within a second
        patch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
        patch.setenv("PY_COLORS", "0")
        patch.delenv("PYTEST_ADDOPTS", raising=False)
        before = {*sys.modules}
        try:
            status = pytest.main([*arguments, *words], [*plugins])
        finally:
            for name in sys.modules.keys() - before:
                if str(getattr(sys.modules[name], "__file__", "")).startswith(str(folder)):
                    del sys.modules[name]
    return _result(folder, status, output.getvalue())


def collect(folder, *words, plugins=(), **options):
    """Collect in this process alone, and return pytest's session."""
    sessions = []

    class Keeper:
        def pytest_sessionstart(self, session):
            sessions.append(session)

    done = run_here(folder, "--collect-only", *UNASKED, *words, plugins=[Keeper(), *plugins], **options)
    assert done.status in (pytest.ExitCode.OK, pytest.ExitCode.NO_TESTS_COLLECTED), done.output
    return sessions[0]


def use_launcher(folder, monkeypatch, script):
    """Let a shell script stand in for mpiexec. Its arguments are `-n N python ...`, after any options."""
    (folder / "launcher").write_text(script)
    monkeypatch.setenv("MPIEXEC", f"sh '{folder}/launcher'")


def _result(folder, status, output):
    results = {}
    for file in folder.glob("report-*.xml"):
        for case in ET.parse(file).iter("testcase"):
            owner = case.get("classname").rpartition(".")[2]
            name = f"{owner}::{case.get('name')}" if owner.startswith("Test") else case.get("name")
            results.setdefault(name, []).extend(each for each in case if each.tag in VERDICTS)

    def verdict(element):
        return "xfailed" if element.get("type") == "pytest.xfail" else VERDICTS[element.tag]

    verdicts = {name: " ".join(map(verdict, found)) or "passed" for name, found in results.items()}
    texts = {name: "".join(each.text or "" for each in found) for name, found in results.items()}
    return Run(folder, status, output, verdicts, texts)
