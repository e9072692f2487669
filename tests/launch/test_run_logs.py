"""torchrun's `--` and log options under hpcdl run, against torchrun's own parser and log layout."""

import os
import shlex
import subprocess
import sys

import pytest
from limits import HANG_S

from hpcdl.launch.options import UsageError, escape, parse
from hpcdl.launch.torchrun import tee
from hpcdl.launch.torchrun.logs import new_run_folder
from hpcdl.testing import run_ranks
from hpcdl.testing.launch import environment

NANOCHAT = "--standalone --nproc_per_node=2 -m scripts.base_train -- --depth=26 --fp8 --run=dummy"
TORCHTITAN = (
    "--nproc_per_node=2 --rdzv_backend c10d --rdzv_endpoint=localhost:0 --local-ranks-filter 0 --role rank --tee 3 "
    "-m torchtitan.train --module llama3 --config llama3_debugmodel"
)


def on_a_rank(line):
    return parse(["--attempt=0", *escape(parse(shlex.split(line)).words())])


@pytest.mark.parametrize(
    "line",
    [
        *(NANOCHAT, TORCHTITAN, "x.py --", "x.py -- -- a", "x.py a -- b", "-- x.py -- a", "-m -- x -- a"),
        *("--no-python sh -- -c :", "--no-python python x.py -- a", "-t3 -r 0:1,1:2 --local_ranks_filter=0,1 x.py"),
        "--log_dir logs --tee=1 --duplicate_stdout_filters a,,b,c x.py",
    ],
)
def test_a_line_means_what_it_means_to_torchrun(line):
    run = pytest.importorskip("torch.distributed.run")
    theirs, ours = run.parse_args(line.split()), on_a_rank(line)
    program = [theirs.training_script, *theirs.training_script_args]
    assert ours.program == program[program[0] == "python" :]
    for text, by_rank in ((theirs.tee, ours.logs.tee), (theirs.redirects, ours.logs.redirects)):
        value = run.Std.from_str(text)
        assert by_rank == (value if isinstance(value, dict) else {None: value})
    assert ours.logs.local_ranks == {int(each) for each in theirs.local_ranks_filter.split(",") if each}
    assert ours.logs.dir == (theirs.log_dir or "")
    assert ours.logs.filters.get("stdout", []) == getattr(theirs, "duplicate_stdout_filters", [])


@pytest.mark.parametrize("line", ["-np 2 python x.py -- a", "-np 2 sh -- a", "-c pass -- a"])
def test_a_command_keeps_its_double_dash(line):
    assert on_a_rank(line).program[1:] == ["--", "a"]


@pytest.mark.parametrize(
    ("line", "says"),
    [
        ("--tee 4 x.py", "--tee must be .* got '4'"),
        ("-r 0:1, x.py", "--redirects must be"),
        ("--local-ranks-filter 0,a x.py", "--local-ranks-filter must be .* got 'a'"),
        ("--logs-specs mine x.py", "--logs-specs must be default"),
        ("--tee 1 --duplicate-stderr-filters a x.py", "add --tee 2"),
        (f"--log-dir {shlex.quote(__file__)} x.py", "give --log-dir a writable directory"),
    ],
)
def test_a_wrong_log_option_is_refused(line, says):
    with pytest.raises(UsageError, match=says):
        new_run_folder(parse(shlex.split(line)))


def test_a_line_gets_one_prefix_and_a_full_log_costs_one_warning(capfd):
    copier = tee.Copier(tee.Stream(-1, "/dev/full", 1, "[r0]:", "", []))
    for data in (b"one\ntw", b"o\n10%\r20%\rwait"):
        copier.take(data)
    copier.show()
    copier.take(b"ing\n")
    out, err = capfd.readouterr()
    assert out == "[r0]:one\n[r0]:two\n[r0]:10%\r[r0]:20%\r[r0]:waiting\n"
    assert err == "hpcdl run: /dev/full: No space left on device; this log ends here\n"


PRINTS = """
import os, sys
from mpi4py import MPI
rank = os.environ["RANK"]
print("out", rank)
os.system(f"echo err {rank} >&2")
MPI.COMM_WORLD.Barrier()
if rank == "1" and os.environ["TORCHELASTIC_RESTART_COUNT"] == sys.argv[1]:
    raise ValueError("rank 1 has had enough")
MPI.COMM_WORLD.Barrier()
"""


def logs_in(folder):
    return {str(file.relative_to(folder)): file.read_text() for file in folder.rglob("*.log")}


@pytest.mark.thorough
def test_a_filtered_rank_is_logged_in_each_attempt_and_its_failure_is_shown(tmp_path):
    (tmp_path / "torchtitan").mkdir()
    (tmp_path / "torchtitan" / "train.py").write_text(PRINTS)
    line = f"--max-restarts 1 --log-dir logs --duplicate-stdout-filters out {TORCHTITAN.partition(' --module')[0]} -- 0"
    command = [sys.executable, "-m", "hpcdl.run", *line.split()]
    done = subprocess.run(command, cwd=tmp_path, env=environment({}), capture_output=True, text=True, timeout=HANG_S)
    assert done.returncode == 0, done.stderr
    assert [each for each in done.stdout.splitlines() if "out " in each] == ["[rank0]:out 0"] * 2
    assert done.stderr.count("[rank0]:err 0\n") == 2 and "err 1" not in done.stderr
    (run,) = (tmp_path / "logs").iterdir()
    assert "ValueError: rank 1 has had enough" in done.stderr and f"{run}/attempt_0/1/stderr.log" in done.stderr
    assert "has had enough" in (run / "attempt_0/1/stderr.log").read_text()
    expected = {f"{rank}/std{name}.log": f"{name} {rank}\n" for rank in range(2) for name in ("out", "err")}
    assert logs_in(run / "attempt_1") == expected | {"filtered_stdout.log": "[rank0]:out 0\n"}


@pytest.mark.thorough
def test_under_mpiexec_each_node_has_its_logs_by_local_rank(tmp_path):
    options = f"--log-dir {tmp_path} --rdzv-id job --redirects 0:1 --tee 0:2 --local-ranks-filter 0".split()
    env = {"HPCDL_NODES": "2+1", "MASTER_ADDR": "127.0.0.1", "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE": "${rank}> "}
    done = run_ranks(3, "-m", "hpcdl.run", *options, "-c", PRINTS, "never", env=env, timeout_s=HANG_S)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    assert sorted(done.stderr.splitlines()) == ["0> err 0", "2> err 2"]
    found = sorted(sorted(logs_in(each / "attempt_0").items()) for each in tmp_path.glob("job_*"))
    assert found == [[("0/stderr.log", f"err {rank}\n"), ("0/stdout.log", f"out {rank}\n")] for rank in (0, 2)]


@pytest.mark.thorough
def test_the_option_for_the_prefix_overrules_the_variable_and_knows_the_host(tmp_path):
    options = "--log-dir", str(tmp_path), "--tee", "2", "--log-line-prefix-template", "${hostname}:${rank}> "
    env = {"TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE": "other"}
    done = run_ranks(1, "-m", "hpcdl.run", *options, "-c", PRINTS, "never", env=env, timeout_s=HANG_S)
    assert done.stderr == f"{os.uname().nodename}:0> err 0\n"
