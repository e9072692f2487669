"""hpcdl run in place of python, torchrun and horovodrun."""

import json
import os
import py_compile
import signal
import subprocess
import sys
import time
import zipfile

import pytest
from limits import HANG_S

from hpcdl.testing import run_ranks
from hpcdl.testing.launch import environment

pytestmark = pytest.mark.thorough

SHOW = """
import atexit, multiprocessing, os, pickle, sys, threading
class Own: pass
def late(when):
    print(when, sys.modules["__main__"].__dict__ is globals(), type(pickle.loads(pickle.dumps(Own()))), sys.argv)
if __name__ == "__main__":
    print(sorted(globals()), globals().get("__file__"), __package__, __doc__, __spec__ and __spec__.origin)
    print(type(__loader__), type(__builtins__), sys.argv, sys.orig_argv[1:], repr(sys.path[0]), "torch" in sys.modules)
    if sys.argv[1:] == ["pool"]:
        with multiprocessing.get_context("spawn").Pool(1) as pool:
            print(type(pool.apply(Own)))
    os.chdir("/")
    atexit.register(late, "atexit")
    threading.Thread(target=lambda: (threading.main_thread().join(), late("thread"))).start()
"""
FILES = {
    "real/show.py": SHOW.encode(),
    "real/__main__.py": SHOW.encode(),
    "bom.py": "print(ascii('ü'))".encode("utf-8-sig"),
    "latin.py": "# coding: latin-1\nprint(ascii('ü'))".encode("latin-1"),
    "raises.py": b"def f():\n    raise ValueError('no')\nf()\n",
    "syntax.py": b"def f(:\n",
}


def start(*words, cwd, text=""):
    done = subprocess.run(
        [sys.executable, *words], cwd=cwd, input=text, capture_output=True, text=True, timeout=HANG_S, env=environment()
    )
    return done.returncode, done.stdout, done.stderr


@pytest.mark.parametrize(
    "line",
    [
        *("./real/show.py pool", "link.py a", "-m real.show pool", "real", "show.zip", "show.pyc", "-c SHOW a", "- a"),
        *("bom.py", "latin.py", "raises.py", "-m raises", "syntax.py", "-m nothere", "-c exit('why')", "-c exit(3)"),
    ],
)
@pytest.mark.real_start
def test_the_program_runs_exactly_as_under_python(tmp_path, line):
    (tmp_path / "real").mkdir()
    for name, content in FILES.items():
        (tmp_path / name).write_bytes(content)
    (tmp_path / "link.py").symlink_to("real/show.py")
    py_compile.compile(tmp_path / "real/show.py", tmp_path / "show.pyc")
    with zipfile.ZipFile(tmp_path / "show.zip", "w") as archive:
        archive.writestr("__main__.py", SHOW)
    words = [SHOW if word == "SHOW" else word for word in line.split()]
    assert start("-m", "hpcdl", "run", *words, cwd=tmp_path, text=SHOW) == start(*words, cwd=tmp_path, text=SHOW)


VARIABLES = "import json, os, sys\nsys.stdout.write(json.dumps([dict(os.environ), sys.argv[1:]]) + '\\n')\n"


def told(output):
    return sorted((json.loads(line) for line in output.splitlines()), key=lambda each: each[0]["RANK"])


def test_the_flags_start_ranks_that_find_the_variables_of_torchrun(tmp_path):
    pytest.importorskip("torch")
    (tmp_path / "x.py").write_text(VARIABLES)
    words = ["--nproc_per_node=2", "--rdzv-id=7", "--master-port=29581", "--role=r", "x.py", "", ":", "-h", "a b"]
    ours = told(start("-m", "hpcdl.run", *words, cwd=tmp_path)[1])
    theirs = told(start("-m", "torch.distributed.run", *words, cwd=tmp_path)[1])
    assert len(ours) == len(theirs) == 2
    for (mine, arguments), (wanted, typed) in zip(ours, theirs, strict=True):
        names = [name for name in wanted if name.startswith(("TORCHELASTIC", "TORCH_NCCL", "MASTER", "ROLE"))]
        names += [name for name in wanted if name.endswith(("RANK", "WORLD_SIZE"))]
        differing = {name for name in names if mine[name] != wanted[name]}
        assert differing <= {"TORCHELASTIC_USE_AGENT_STORE", "TORCHELASTIC_ERROR_FILE"} and arguments == typed


def test_the_variables_count_nodes(tmp_path):
    run = run_ranks(3, "-m", "hpcdl.run", "--nnodes=2", "-c", VARIABLES, env={"HPCDL_NODES": "2+1"}, timeout_s=HANG_S)
    found = [variables for variables, _ in told(run.stdout)]
    names = ("GROUP_RANK", "GROUP_WORLD_SIZE", "ROLE_RANK", "ROLE_WORLD_SIZE")
    assert ["".join(each[name] for name in names) for each in found] == ["0203", "0213", "1223"]
    assert len({each["TORCHELASTIC_RUN_ID"] for each in found}) == 1


def test_flags_that_contradict_the_launcher_are_refused_once():
    run = run_ranks(2, "-m", "hpcdl.run", "--nproc-per-node", "3", "-c", "print('ran')", timeout_s=HANG_S)
    assert (run.returncode, run.stdout, run.stderr.count("asks for 3 ranks")) == (2, "", 1)


def test_horovodruns_line_runs_with_pythons_options_restarts_and_returns_the_status(tmp_path):
    code = "import os; print(__debug__, os.environ['TORCHELASTIC_RESTART_COUNT']); exit(3)"
    line = ["-m", "hpcdl", "run", "-np", "2", "--max-restarts", "1", "python", "-O", "-c", code]
    status, output, _ = start(*line, cwd=tmp_path)
    assert (status, output.splitlines()) == (3, ["False 0"] * 2 + ["False 1"] * 2)


def test_another_executable_gets_the_variables(tmp_path):
    line = ["-m", "hpcdl", "run", "--nproc-per-node", "2", "--no-python", "sh", "-c", "echo $RANK of $WORLD_SIZE"]
    status, output, _ = start(*line, cwd=tmp_path)
    assert (status, sorted(output.splitlines())) == (0, ["0 of 2", "1 of 2"])


def test_a_rank_with_its_own_excepthook_still_ends_the_job():
    code = "import os, sys, time, hpcdl\nsys.excepthook = print\nif hpcdl.rank():\n    os.mkdir('.')\ntime.sleep(1e6)"
    run = run_ranks(2, "-m", "hpcdl.run", "-c", code, timeout_s=HANG_S)
    assert run.returncode == 1 and "rank 1 of 2 raised FileExistsError" in run.stderr
    assert "pass exist_ok=True" in run.stderr


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGUSR1])
@pytest.mark.real_start
def test_signals_reach_the_ranks(tmp_path, number):
    code = """
import os, signal, time
from pathlib import Path
signal.signal(signal.SIGUSR1, lambda *_: exit(5))
Path(f"{os.getpid()}.pid").touch()
time.sleep(1e6)
"""
    command = [sys.executable, "-m", "hpcdl.run", "-np", "2", "-c", code]
    with subprocess.Popen(command, cwd=tmp_path, env=environment(), stdin=subprocess.DEVNULL) as process:
        until = time.monotonic() + HANG_S
        while len(pids := [int(file.stem) for file in tmp_path.glob("*.pid")]) < 2 and time.monotonic() < until:
            time.sleep(0.05)
        process.send_signal(number)
        status = process.wait(HANG_S)
    assert len(pids) == 2 and status in ((5,) if number == signal.SIGUSR1 else (1, 143))
    while any(os.path.exists(f"/proc/{pid}/cwd") for pid in pids):
        assert time.monotonic() < until
        time.sleep(0.05)
