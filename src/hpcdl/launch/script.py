"""Run a program as `__main__`, the way python does."""

from __future__ import annotations

import builtins
import os
import pkgutil
import runpy
import shutil
import signal
import subprocess
import sys
from importlib.machinery import BuiltinImporter, SourceFileLoader, SourcelessFileLoader
from importlib.util import MAGIC_NUMBER
from types import ModuleType

from hpcdl.comm.launch import SRUN, classify
from hpcdl.jobs.job_report import REQUESTS, rank_destination
from hpcdl.launch.options import Options
from hpcdl.preemption import note_request

_replaced_main: list[ModuleType] = []
"""The earlier __main__, whose code is still running."""


def missing(options: Options) -> str | None:
    """Return an error message if this host lacks the program's file, else None."""
    host = os.uname().nodename
    if options.kind == "executable" and not shutil.which(options.program[0]):
        return f"{host} has no executable {options.program[0]}"
    if options.kind == "path" and not os.path.exists(path := options.program[0]) and not pkgutil.get_importer(path):
        return f"{host} has no file {os.path.abspath(path)}{_command_hint(path)}"
    return None


def _command_hint(name: str) -> str:
    """Return advice if the supposed script is a launcher or another command, else an empty string."""
    if name in ("torchrun", "horovodrun"):
        return f": hpcdl run replaces {name} and takes its options, as in hpcdl run --nproc-per-node 4 train.py"
    if name in ("mpiexec", "mpirun", "srun"):
        return f": {name} goes first, as in {name} -n 4 hpcdl run train.py"
    if name in ("accelerate", "deepspeed"):
        return f": hpcdl run replaces the launcher of {name}, as in hpcdl run --nproc-per-node 4 train.py"
    return f": to run the command {name}, put --no-python before it" if shutil.which(name) else ""


def run(options: Options) -> None:
    """Run the program. Its module remains `__main__` afterwards, for its threads and atexit handlers."""
    kind = options.kind
    target, *arguments = options.program
    if kind == "executable":
        target = shutil.which(target) or target
        if not _is_python_script(target):
            _run_executable([target, *arguments])
            return
    main = ModuleType("__main__")
    vars(main).update(__builtins__=builtins, __loader__=BuiltinImporter)
    _replaced_main.append(sys.modules["__main__"])
    sys.modules["__main__"] = sys.modules["__mp_main__"] = main  # multiprocessing has made the alias for the old one
    flag = {"module": "-m", "code": "-c"}.get(kind)
    sys.argv = [flag or target, *arguments]
    interpreter = []
    if _replaced_main[0].__spec__ and "-m" in sys.orig_argv:
        interpreter = sys.orig_argv[: sys.orig_argv.index("-m")]
    sys.orig_argv = [*(interpreter or [sys.executable]), *filter(None, [flag]), target, *arguments]
    run_module_as_main = vars(runpy)["_run_module_as_main"]  # what python calls; the public functions restore __main__
    if kind == "module":
        _set_first_import_path(os.getcwd())
        run_module_as_main(target)
    elif kind in ("code", "stdin"):
        _set_first_import_path("")
        if kind == "stdin":
            vars(main).update(__file__="<stdin>", __cached__=None)
        source, name = (target, "<string>") if kind == "code" else (options.source, "<stdin>")
        exec(compile(source, name, "exec", dont_inherit=True), vars(main))
    else:
        path = os.getcwd() if target == "." else os.path.join(os.getcwd(), target)  # python does not normalise it
        if pkgutil.get_importer(path):  # a directory or a zip file
            _set_first_import_path(path, always=True)
            run_module_as_main("__main__", False)
        else:
            _set_first_import_path(os.path.dirname(os.path.realpath(path)))
            _run_file(path, main)


def _set_first_import_path(folder: str, always: bool = False) -> None:
    """Replace the entry of sys.path that python has added for hpcdl run itself."""
    if not sys.flags.safe_path:
        sys.path[0] = folder
    elif always:
        sys.path.insert(0, folder)


def _run_file(path: str, main: ModuleType) -> None:
    """Execute a source or .pyc file in the module `main`, with the attributes that python would set."""
    with open(path, "rb") as file:
        source = file.read()
    compiled = path.endswith(".pyc") or source.startswith(MAGIC_NUMBER)
    loader = (SourcelessFileLoader if compiled else SourceFileLoader)("__main__", path)
    vars(main).update(__file__=path, __cached__=None, __loader__=loader)
    code = loader.get_code("__main__") if compiled else compile(source, path, "exec", dont_inherit=True)
    assert code is not None
    exec(code, vars(main))


def _is_python_script(path: str) -> bool:
    """Return whether an executable is a script for this interpreter, such as a console script of this environment."""
    with open(path, "rb") as file:
        line = os.fsdecode(file.readline(4096))
    words = line[2:].split() if line.startswith("#!") else []
    if len(words) == 2 and os.path.basename(words[0]) == "env":
        return words[1] in ("python", "python3")
    folder, name = os.path.split(words[0]) if len(words) == 1 else ("", "")
    return name.startswith("python") and folder == os.path.dirname(sys.executable)


def _run_executable(command: list[str]) -> None:
    """Run another executable as a child process, and exit with its status."""
    if os.environ["RANK"] == "0":
        print(f"hpcdl: {command[0]} gets torchrun's variables, but its collectives are torch's own", file=sys.stderr)
    process = subprocess.Popen(command)
    signal.signal(signal.SIGINT, lambda *_: None)
    # mpiexec signals a rank's whole process group. srun and a job's reporter, as its parent, signal only this process.
    if sys.platform == "linux" and (rank_destination() or classify().by == SRUN):
        _forward_parents_signals(process)
    else:
        for signum in REQUESTS:
            signal.signal(signum, lambda *_: None)
    status = process.wait()
    sys.exit(128 - status if status < 0 else status)


def _forward_parents_signals(process: subprocess.Popen[bytes]) -> None:
    """Pass this process's signals from its parent on to the child, until that has ended."""
    for signum in REQUESTS:  # one that another thread takes has no known sender, and must not be lost
        signal.signal(signum, lambda number, _: process.send_signal(number))
    awaited = {*REQUESTS, signal.SIGCHLD}
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, awaited)
    while process.poll() is None:
        arrived = signal.sigtimedwait(awaited, 1.0)  # between two waits, another thread may take a signal
        if arrived and arrived.si_signo in REQUESTS:
            note_request(arrived.si_signo)
            if arrived.si_pid == os.getppid():
                process.send_signal(arrived.si_signo)
    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
