"""Generated projects on which plain pytest, in one process, is the oracle for the same tests on two ranks.

A cell is one file in one run. Where only one rank acts, the other passes, so the oracle stands for the worst rank.
"""

import os
import re
import shlex
import subprocess
import sys
import tempfile
import xml.etree.ElementTree as ET
from functools import cache
from pathlib import Path

from limits import HANG_S
from startup import fork_server

from hpcdl.testing.launch import environment, mpiexec

MODES = ("starter", "mpiexec")
HEAD = """import logging, os, sys, time, warnings, pytest
pytestmark = [pytest.mark.ranks(2), {mark}]
SAID, RANK = "said-" + __name__[5:] + "!", os.environ.get("PMI_RANK") or os.environ.get("PMIX_RANK")
def act():
    if {who!r} in ("all", RANK) or "ORACLE" in os.environ: {action}
"""
FAIL, XFAIL = "assert 0, SAID", "pytest.mark.xfail(reason='bug')"
STRICT = "pytest.mark.xfail(reason='bug', strict=True)"
ACTIONS = {
    "pass": ("pass", ""),
    "fail": (FAIL, ""),
    "error": ("raise OSError(SAID)", ""),
    "skip": ("pytest.skip(SAID, allow_module_level=True)", ""),
    "xfail": (FAIL, XFAIL),
    "xfail_strict": (FAIL, STRICT),
    "xpass": ("pass", XFAIL),
    "xpass_strict": ("pass", STRICT),
    "sys_exit": ("sys.exit(SAID)", ""),
    "warn": ("warnings.warn(SAID)", ""),
    "print": ("print(SAID)", ""),
    "log": ("logging.error(SAID)", ""),
    "pytest_exit": ("pytest.exit(SAID, 7)", ""),
    "crash": ("os._exit(7)", ""),
}
ENDING = ("pytest_exit", "crash")
"""What ends a run needs a run for each phase."""
FIXTURE = "@pytest.fixture(scope={!r})\ndef f(request): {}\ndef test_it(f): pass\n"
PHASES = {
    "collection": "act()\ndef test_it(): pass\n",
    "call": "def test_it(): act()\n",
    **{f"setup_{scope}": FIXTURE.format(scope, "act()") for scope in ("function", "class", "module", "session")},
    "finalizer": FIXTURE.format("function", "request.addfinalizer(act)"),
    **{f"teardown_{scope}": FIXTURE.format(scope, "yield; act()") for scope in ("function", "module", "session")},
}
SUITE = """@pytest.fixture(scope="session", autouse=True)
def server(): yield; time.sleep(0.2); open("out.txt", "a").write("cleaned" + "up")
def test_a(): print("pri" + "nted"); logging.warning("log" + "ged")
def test_b(): print("no" + "ise"); local = 6 * 7; assert local == 1, SAID
def test_c(): assert 0, SAID
def test_d(): pass
"""
ONE = "def test_it({}): {}\n".format
INDIRECT = (
    "@pytest.fixture\ndef f(request): return -request.param\n@pytest.mark.parametrize('f', [1, 2], indirect=True)\n"
)
FIRST = "@pytest.mark.order(0)\ndef test_first(): pass\n"
# fmt: off
OPTIONS = {
    # Arguments (after "&&" those of a second run), tests, and a pattern that the output or a written file has or lacks.
    "x": ("-x", SUITE, "cleanedup"),
    "maxfail": ("--maxfail=2", SUITE, "cleanedup"),
    "sw": ("--sw && --sw", SUITE, "cleanedup"),
    "k": ("-k 'test_a or test_d'", SUITE, "cleanedup"),
    "lf": ("-q && --lf", SUITE, "cleanedup"),
    "ff": ("-q && --ff", SUITE, "cleanedup"),
    "s": ("-s", SUITE, "printed"),
    "rA": ("-rA", SUITE, "printed"),
    "durations": ("--durations=9", SUITE, r"s teardown +test_"),
    "co": ("--co", SUITE, "test_d"),
    "tb_short": ("--tb=short", SUITE, "in test_b"),
    "tb_line": ("--tb=line", SUITE, r"\.py:\d+: Ass\w+: said"),
    "tb_no": ("--tb=no", SUITE, "said-"),
    "locals": ("-l", SUITE, "local += 42"),
    "show_capture": ("--show-capture=no", SUITE, "noise"),
    "color": ("--color=yes", SUITE, r"\x1b\[31mE "),
    "pdb": ("--pdb -k test_b", SUITE, r"\(Pdb\)"),
    "setup_show": ("--setup-show", SUITE, "SETUP +S server"),
    "setup_plan": ("--setup-plan", SUITE, "SETUP +S server"),
    "live_log": ("--log-cli-level=INFO", SUITE, "(?s)live log call.*logged"),
    "log_file": ("--log-file=out.txt -k test_a", SUITE, "logged"),
    "junit_logging": ("-o junit_logging=all", SUITE, "<system-out>[^<]*noise"),
    "W_quiet": ("-W error", ONE("", "pass"), ""),
    "W": ("-W error -v", ONE("", "warnings.warn(SAID)"), "said-"),
    "runxfail": ("--runxfail", f"@{XFAIL}\n" + ONE("", FAIL), ""),
    "doctest": ("--doctest-modules", 'def f():\n    """\n    >>> 1\n    1\n    """\n' + ONE("", "pass"), ""),
    "property": ("", ONE("record_property", "record_property('k', 3)"), 'name="k" value="3"'),
    "suite_property": ("", ONE("record_testsuite_property", "record_testsuite_property('k', 3)"), 'name="k" value="3"'),
    "caplog": ("", ONE("caplog", "logging.error('x'); assert caplog.messages == ['x']"), ""),
    "capfd": ("", ONE("capfd", "os.write(1, b'x'); assert capfd.readouterr().out == 'x'"), ""),
    "monkeypatch": ("", ONE("monkeypatch", "monkeypatch.chdir('/'); monkeypatch.setattr(time, 'sleep', None)"), ""),
    "tmp_path": ("", ONE("tmp_path", "(tmp_path / 'own').mkdir()"), ""),
    "subtests": ("-v", "def test_it(subtests):\n    with subtests.test(): pass\n", "SUBPASS"),
    "indirect": ("", INDIRECT + ONE("f", "assert f < 0"), ""),
    "asyncio": ("-p asyncio", "import asyncio\n@pytest.mark.asyncio\nasync " + ONE("", "await asyncio.sleep(0)"), ""),
    "xdist": ("-p xdist -n 2", SUITE, "cleanedup"),
    "timeout": ("-p timeout --timeout=1", ONE("", "time.sleep(1e6)"), "Timeout"),
    "timeout_thread": ("-p timeout", "@pytest.mark.timeout(900, method='thread')\n" + ONE("", "pass"), ""),
    "timeout_func": ("-p timeout --timeout=900", "@pytest.mark.timeout(func_only=True)\n" + ONE("", "pass"), ""),
    "reruns": ("-p rerunfailures --reruns=1", ONE("", "pass"), ""),
    "cov": ("-p pytest_cov --cov=.", ONE("", "pass"), "TOTAL.* 100%"),
    "benchmark": ("-p benchmark", ONE("benchmark", "benchmark.pedantic(int, rounds=3)"), "Median"),
    "repeat": ("-p repeat --count=2", ONE("", "pass"), ""),
    "order": ("-p pytest_order -v", ONE("", "pass") + FIRST, r"(?s)test_first\S* PASSED.*test_it\S* PASSED"),
    "teamcity": ("-p pytest-teamcity --teamcity -s", ONE("", "pass"), r"(?s)testStarted.*testStarted"),
}
# fmt: on


def source(action="pass", who="all", body=""):
    """Return a file in which the rank `who` does the action wherever the body calls `act()`."""
    statement, mark = ACTIONS[action]
    return HEAD.format(mark=mark, who=who, action=statement) + body


def actors(action):
    """A skip on some ranks is a failure by design, and an action that does nothing is the same on all."""
    return ("all",) if ACTIONS[action][0] == "pass" or action == "skip" else ("all", "0", "1")


def all_pairs():
    """Without what would disturb the next test, as SystemExit in a teardown does in plain pytest, too."""
    files = {}
    for row, action in enumerate(each for each in ACTIONS if each not in (*ENDING, "sys_exit")):
        for column, phase in enumerate([*PHASES][1:-1]):
            who = actors(action)[(row + column) % len(actors(action))]
            files[f"{action}_{phase}_{who}"] = source(action, who, PHASES[phase])
    return files


def run(mode, files, options, pattern=""):
    """Return pytest's output, and for each file its status, outcomes and messages, and whether its text was shown."""
    env = {name: value for name, value in environment().items() if name not in ("CI", "PYTEST_ADDOPTS")}
    env |= {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "COLUMNS": "200"} | ({"ORACLE": "1"} if mode == "plain" else {})
    env.pop(fork_server.FOLDER, None)
    command = [*([*mpiexec(), "-n", "2"] if mode == "mpiexec" else []), sys.executable, "-m", "pytest"]
    command += [*["-p", "hpcdl"] * (mode != "plain"), "--junitxml=out.xml", *(f"test_{name}.py" for name in files)]
    with tempfile.TemporaryDirectory() as folder:
        for name, text in files.items():
            Path(folder, f"test_{name}.py").write_text(text)
        setting = "markers = ranks" if mode == "plain" else f"ranks_timeout = {HANG_S}"
        Path(folder, "pytest.ini").write_text(f"[pytest]\n{setting}")
        for words in options.split("&&"):
            streams = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            done = subprocess.run(command + shlex.split(words), cwd=folder, env=env, timeout=HANG_S, **streams)
        output, xml = os.fsdecode(done.stdout).replace("from hpcdl.", "from pytest-timeout."), Path(folder, "out.xml")
        text = xml.read_text().replace("from hpcdl.", "from pytest-timeout.") if xml.exists() else "<none/>"
        cases = [*ET.fromstring(text).iter("testcase")]
        everything = output + "".join(file.read_text() for file in Path(folder).glob("out.*"))
    cells = {}
    for name in files:
        said = f"said-{name}!"
        mine = [case for case in cases if f"test_{name}" in (case.get("classname"), case.get("name"))]
        results = [each for case in mine for each in case if each.tag in ("failure", "error", "skipped")]
        words = re.findall(rf"(?m)^([A-Z]+) (?:\[\d\] )?test_{name}\.py", output)
        summary = re.findall(rf"(?m)^([A-Z]+) test_{name}\.py\S* - (.*)", output)
        cells[name] = {
            "status": done.returncode,
            "outcome": (len(mine), sorted(each.tag + each.get("type", "") for each in results), sorted(words)),
            "message": (sorted(summary), sorted(each.get("message", "").partition("\n")[0] for each in results)),
            "shown": bool(re.search(pattern, everything)) if pattern else said in output,
        }
    return output, cells


@cache
def oracle(files, options, pattern):
    return run("plain", dict(files), options, pattern)[1]
