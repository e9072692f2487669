"""No command writes over a file that it reads, however the path is spelt."""

import os

import pytest

from hpcdl.cli.main import main

SOURCE = "from hpcdl.collectives.algorithms.ring import ring as mine\n"


@pytest.mark.thorough
@pytest.mark.parametrize(
    "line",
    [
        "draw {0}/read.py:mine 2 --svg",
        "simulate --algorithms ring,{0}/read.py:mine --csv",
        "simulate --model read.py --plot",
        "bench --algorithms {0}/read.py:mine --output",
        "bench --join read.py --plot",
        "doctor --report",
    ],
)
def test_an_output_that_is_an_input_is_refused(tmp_path, monkeypatch, capsys, line):
    monkeypatch.chdir(tmp_path)
    if line.startswith("doctor"):
        monkeypatch.setenv("HPCDL_TUNING", "read.py")
    (tmp_path / "read.py").write_text(SOURCE)
    os.symlink("read.py", "soft")
    os.link("read.py", "hard")
    for spelling in ("read.py", f"{tmp_path}/new/../read.py", "soft", "hard"):
        assert main([*line.format(tmp_path).split(), spelling]) == 2
        assert "would overwrite" in capsys.readouterr().err
    assert (tmp_path / "read.py").read_text() == SOURCE
