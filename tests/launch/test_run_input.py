"""hpcdl run leaves its standard input to the program, as torchrun does, and its arguments as they are."""

import hashlib
import subprocess
import sys

import pytest
from limits import HANG_S

from hpcdl.launch.options import ESCAPED, escape, parse
from hpcdl.testing.launch import environment

PROGRAM = """
import os, sys
if os.environ["RANK"] == "0":
    print(sys.argv[1:], os.read(0, 2))
"""
SWEEP = 'while read rate; do "$0" -m hpcdl.run --nproc-per-node 2 program.py "$rate" : touch marker; done'


@pytest.mark.thorough
@pytest.mark.exhaustive(only="pipe")
@pytest.mark.parametrize("line", [f"{SWEEP} < lines", f"cat lines | {SWEEP}"], ids=["file", "pipe"])
def test_a_sweep_keeps_the_input_that_rank_0_does_not_read(tmp_path, line):
    (tmp_path / "program.py").write_text(PROGRAM)
    (tmp_path / "lines").write_text("0.1\na\n0.2\nb\n")
    command = ["bash", "-ec", line, sys.executable]
    output = subprocess.check_output(command, cwd=tmp_path, env=environment(), text=True, timeout=HANG_S)
    runs = [("0.1", b"a\n"), ("0.2", b"b\n")]
    assert output.splitlines() == [f"{[rate, ':', 'touch', 'marker']} {data}" for rate, data in runs]
    assert not (tmp_path / "marker").exists()


ELSEWHERE = """
import hashlib, sys
from hpcdl.launch.torchrun import stdin
stdin.withhold(is_rank_0_here=False)
print(hashlib.md5(sys.stdin.buffer.read()).hexdigest())
"""


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("line", "lines", "stays"),
    [
        ("seq 3 > lines; {} < lines", 3, True),
        ("seq 3 | {}", 3, True),
        ("seq 50000 | {}", 50000, True),
        ("seq 500000 | {}", 500000, False),
    ],
    ids=["file", "pipe", "long_pipe", "full_pipe"],
)
def test_a_rank_0_on_another_host_gets_a_copy_of_the_input(tmp_path, line, lines, stays):
    command = ["bash", "-ec", line.format('{ "$0" -c "$1"; wc -l; }'), sys.executable, ELSEWHERE]
    done = subprocess.run(command, cwd=tmp_path, env=environment(), capture_output=True, text=True, timeout=HANG_S)
    data = "".join(f"{number + 1}\n" for number in range(lines)).encode()
    assert done.stdout.split() == [hashlib.md5(data).hexdigest(), str(lines * stays)], done.stderr
    assert ("none stays" in done.stderr) != stays


def test_an_argument_may_look_like_the_mark_of_escaped_words():
    program = ["train.py", ESCAPED, "+a", ":", ""]
    assert parse(program).program == program
    assert parse(["--attempt=0", *escape(parse(program).words())]).program == program
