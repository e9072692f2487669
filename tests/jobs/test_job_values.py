"""Every value that `hpcdl job` writes arrives as the same text, or is refused."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from random import Random

import pytest
from limits import HANG_S

from hpcdl.cli import job
from hpcdl.cli.main import main

pytestmark = pytest.mark.real_start


PIECES = [
    *" '\"\\#$`%-*{}&;:=!é日",
    "a",
    "$(touch ran)",
    "`touch ran`",
    "${MODULES-}",
    "${PYTHON:-python3}",
    "{}",
    "%j",
]
PIECES += ["#SBATCH --nodes=2                 ", 'start "$@"', "\\1"]
NOT_TEXT = ["a\nb", "a\r", "a\tb", "\x1b[0m", "a\u2028b", os.fsdecode(b"caf\xe9")]


@pytest.fixture(autouse=True)
def without_slurm(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(job, "partitions", list)
    monkeypatch.delenv("LOADEDMODULES", raising=False)


def options_of(text: str) -> dict[str, str]:
    """The options in a job; for double quotes and comments, sbatch's rules are those of shlex."""
    lines = re.findall(r"^#SBATCH (.*)", text, re.MULTILINE)
    return dict(word.split("=", 1) for line in lines for word in shlex.split(line, comments=True) if "=" in word)


@pytest.mark.skipif(not shutil.which("bash"), reason="there is no bash")
@pytest.mark.parametrize("seed", range(30))
def test_values_stay_text(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    random = Random(seed)
    account, partition, python, name, module = ("".join(random.choices(PIECES, k=5)) for _ in range(5))
    module = "m" + re.sub(r"[\s*:]", "", module)
    (program := tmp_path / name).touch()
    monkeypatch.setattr(sys, "executable", python)
    monkeypatch.setenv("LOADEDMODULES", f"{module}:gcc/13")
    assert main(["job", f"--account={account}", f"--partition={partition}", "--nodes=3x1", str(program)]) == 0
    text = capsys.readouterr().out
    found = options_of(text)
    assert (found["--account"], found["--partition"], found["--nodes"]) == (account, partition, "3")

    lines = re.findall(r"^(?:MODULES=|PYTHON=|\[ \$# -gt 0 \]).*", text, re.MULTILINE)
    script = "\n".join([*lines, 'printf "%s\\n" "$PYTHON" "$@" $MODULES'])
    done = subprocess.run(
        [shutil.which("bash"), "-c", script], env={}, cwd=tmp_path, capture_output=True, timeout=HANG_S
    )
    assert os.fsdecode(done.stdout).splitlines() == [python, str(program.resolve()), module, "gcc/13"], done.stderr
    assert os.listdir(tmp_path) == [name]


@pytest.mark.parametrize("value", NOT_TEXT, ids=ascii)
@pytest.mark.parametrize("where", ["--account", "--partition", "program", "Python", "module"])
def test_what_no_line_can_hold_is_refused(where: str, value: str, tmp_path: Path, monkeypatch, capsys) -> None:
    words = [where, value] if where.startswith("--") else []
    if where == "program":
        (tmp_path / value).touch()
        words = [str(tmp_path / value)]
    elif where == "Python":
        monkeypatch.setattr(sys, "executable", value)
    elif where == "module":
        monkeypatch.setenv("LOADEDMODULES", value)
    assert main(["job", *words]) == 2
    out, err = capsys.readouterr()
    assert not out and where in err and "must be one line of text" in err


@pytest.mark.parametrize("module", ["my tools", "gcc/*", "--force"])
def test_a_module_that_the_shell_would_change_is_refused(module: str, monkeypatch: pytest.MonkeyPatch, capsys) -> None:
    monkeypatch.setenv("LOADEDMODULES", module)
    assert main(["job"]) == 2
    assert repr(module) in capsys.readouterr().err


def test_an_empty_account_is_refused_and_an_empty_variable_is_unset(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SBATCH_PARTITION", "")
    assert (main(["job"]), main(["job", "--account", ""])) == (0, 2)


@pytest.mark.parametrize(
    ("given", "written"),
    [("01:00:00", "01:00:00"), ("1-12:00:00", "36:00:00"), ("30:00", "00:30:00"), ("90", "01:30:00")],
)
def test_a_time_limit_means_what_it_means_to_sbatch(given: str, written: str, capsys) -> None:
    assert main(["job", "--time", given]) == 0
    assert options_of(capsys.readouterr().out)["--time"] == written
