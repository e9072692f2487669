"""Start Python programs as forks of a process that has imported torch, which saves each rank seconds.

Inside `serving(python)`, sitecustomize.py calls `hand_over` in each new Python process. If that process is set up like
the server, it passes its descriptors, variables and arguments there, forwards signals to the fork, and exits as the
fork does. Otherwise it runs its program itself. MPI and hpcdl are loaded only in the fork.

A fork has another parent and process ID, begins with torch in its memory, and skips torch's destructors. So tests of
imports, exits, process trees and a whole process's memory take the mark `real_start`.
"""

import marshal
import os
import sys
from contextlib import ExitStack, contextmanager, suppress
from importlib.machinery import PathFinder

FOLDER = "TEST_FORK_SERVER"
"""Holds the servers' sockets, and the file `setup`."""
PRELOADED = ("pytest", "numpy", "torch._dynamo", "torch.distributed.fsdp", "torch.distributed.checkpoint", "peft")
"""Up to the first that is not installed. peft, which imports Transformers, is only there for tests/finetune."""
READ_AT_START = ("PYTHON", "TORCH_", "OMP_", "MKL_", "CUDA_", "FAKE", "HF_", "LD_", "MALLOC_", "LANG", "LC_")
"""Prefixes of the variables that the server's Python and its libraries have read already."""
ADOPTED = ("PYTHONPATH", "PYTHONUNBUFFERED", "TORCH_NCCL_ASYNC_ERROR_HANDLING")  # the last is torchrun's, and read late
IGNORED = ("PYTHONHASHSEED",)  # the plugin sets it for all ranks, while hpcdl must work with a seed for each
LOADED_FROM_PATH = ("sitecustomize", "torch", "hpcdl_backend")
HOST = ("net", "uts", "ipc", "mnt")  # the namespaces that make a host of tests/cluster
SERVERS = 2  # even and odd ranks differ in their hash seeds and addresses, as real ranks do
MAX_DESCRIPTORS = 253  # that Linux passes in one message


@contextmanager
def serving(python):
    """Run the servers of that Python, and yield the variables with which processes use them."""
    import subprocess
    import tempfile

    env = {name: value for name, value in os.environ.items() if name not in (FOLDER, "PYTHONUNBUFFERED")}
    options = {"env": env | {"OMP_NUM_THREADS": "1"}, "stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="forks-", dir="/tmp"))  # a short socket path
        for number in range(SERVERS):
            server = stack.enter_context(subprocess.Popen([python, __file__, folder, str(number)], **options))
            stack.callback(server.kill)
            assert server.stdout.readline(), "the fork server did not start"
        yield {FOLDER: folder}


def variables():
    """Return those of this process's variables that ranks in a bare environment need to become forks."""
    return {name: value for name, value in os.environ.items() if name == FOLDER or name.startswith(READ_AT_START)}


def namespaces(names):
    return [os.readlink(f"/proc/self/ns/{name}") for name in names]


def setup():
    """Describe what a fork cannot take over from another process."""
    import resource

    read = {name: value for name, value in sorted(variables().items()) if name not in (*ADOPTED, *IGNORED, FOLDER)}
    libraries = {*read.pop("LD_LIBRARY_PATH", "").split(":")} - {
        "",
        f"{sys.prefix}/lib",
    }  # Open MPI's mpiexec adds that
    path = [each for each in sys.path if each != os.path.dirname(__file__)]
    modules = [getattr(PathFinder.find_spec(name, path), "origin", None) for name in LOADED_FROM_PATH]
    user = os.getuid(), namespaces(["pid", "user"])
    limits = [resource.getrlimit(each) for each in (resource.RLIMIT_AS, resource.RLIMIT_FSIZE)]
    return ascii([sys.prefix, sys.flags, sys.warnoptions, read, sorted(libraries), modules, user, limits])


def hand_over():
    """Run this process's program in a fork, and exit with it. Return if a fork cannot stand in for this process."""
    first = "".join(program_words()[:1])
    if first not in ("-m", "-c") and not os.path.isfile(first):
        return
    if program_words()[:2] == ["-m", "coverage"]:  # it inspects the loaded modules, and fails on torch.ops
        return
    try:
        with open(f"{os.environ[FOLDER]}/setup") as file:
            expected, host = file.read().splitlines()
    except OSError:  # another user's server
        return
    # On another host only ranks move: SLURM must find a job's launchers among its own descendants.
    is_rank = {"PMI_RANK", "PMIX_RANK", "LOCAL_RANK"} & os.environ.keys()
    if setup() != expected or not (is_rank or str(namespaces(HOST)) == host):
        return

    import signal
    import socket

    fds = [int(fd) for fd in os.listdir("/proc/self/fd") if os.path.lexists(f"/proc/self/fd/{fd}")]
    number = int(os.environ.get("PMI_RANK") or os.environ.get("PMIX_RANK") or 0) % SERVERS
    line = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    line.connect(f"{os.environ[FOLDER]}/{number}")
    alarm_s = signal.alarm(0)  # one that has survived exec moves to the fork, whose program may cancel it
    program = fds, dict(os.environ), os.getcwd(), sys.orig_argv, sys.path, os.getpid(), os.getppid(), alarm_s
    socket.send_fds(line, [marshal.dumps(program)], fds)
    for each in signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCONT:
        signal.signal(each, lambda number, _: line.send(bytes([number])))
    for fd in fds:  # so that peers see it when the fork closes one
        if fd > 2:
            os.close(fd)
    status = int(line.recv(32) or 1)
    if status < 0:
        with suppress(OSError):  # SIGKILL has no handler
            signal.signal(-status, signal.SIG_DFL)
        os.kill(os.getpid(), -status)
    os._exit(status)


def program_words():
    """Return Python's arguments without a leading -u, which torchrun adds."""
    return sys.orig_argv[1 + (sys.orig_argv[1:2] == ["-u"]) :]


def preload():
    """Import the large libraries, and let forks exit without taking them down, which takes most of a second."""
    import atexit
    import ctypes
    import gc
    import weakref

    before, libraries = {*sys.modules}, {}
    atexit.register(lambda: [sys.modules.pop(name, None) for name in libraries])  # runs last
    with suppress(ModuleNotFoundError):
        for name in PRELOADED:
            __import__(name)
    assert not {"mpi4py", "hpcdl"} & sys.modules.keys()
    libraries.update({name: module for name, module in sys.modules.items() if name not in before})
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(libraries))
    for finalizer in [*weakref.finalize._registry]:  # they unregister torch's operators
        finalizer.atexit = False
    gc.freeze()
    libc = ctypes.CDLL(None)
    if hasattr(libc, "on_exit"):  # Python's finalisation, and the destructors of libraries loaded later, come first
        libc.on_exit(libc._exit, None)


def accept(folder, number):
    """Serve until standard input ends. Return each connection in a fork of its own."""
    import select
    import socket

    os.setpgid(0, 0)  # Ctrl-C is for the tests
    with open(f"{folder}/setup", "w") as file:
        file.write(f"{setup()}\n{namespaces(HOST)}")
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.bind(f"{folder}/{number}")
        server.listen()
        print("ready", flush=True)
        if select.select([server, 0], [], [])[0] == [server]:  # a run that starts no program imports nothing
            preload()
        while select.select([server, 0], [], [])[0] == [server]:
            line, _ = server.accept()
            if not os.fork():
                os.setpgid(0, 0)  # the group that `supervise` kills
                return line
            line.close()
            with suppress(ChildProcessError):  # ignoring SIGCHLD would lose their CPU time
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass
    os._exit(0)


def supervise(pid, line):
    """Pass signals to the fork and its status back. Kill it and its children when the original process is gone."""
    import signal
    import threading

    def report():
        ended = os.waitid(os.P_PID, pid, os.WEXITED)
        with suppress(OSError):
            line.send(b"%d" % (ended.si_status if ended.si_code == os.CLD_EXITED else -ended.si_status))

    signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
    threading.Thread(target=report).start()
    with suppress(OSError):
        while number := line.recv(1):
            with suppress(ProcessLookupError, FileNotFoundError), open(f"/proc/{pid}/comm") as name:
                # A reporter leaves it to mpiexec to signal its rank too, as a member of the group.
                os.kill(0 if name.read() == "hpcdl-reporter\n" else pid, number[0])
    os.killpg(0, signal.SIGKILL)


def enter_host_of(pid):
    """Move this process into the namespaces of another."""
    import ctypes

    libc = ctypes.CDLL(None, use_errno=True)
    for name, current in zip(HOST, namespaces(HOST), strict=True):
        if os.readlink(path := f"/proc/{pid}/ns/{name}") != current:
            with open(path) as namespace:
                if libc.setns(namespace.fileno(), 0):
                    raise OSError(ctypes.get_errno(), f"cannot enter {path}")


def adopt(program, received):
    """Take over the descriptors and the settings of the original process."""
    import fcntl
    import io
    import signal
    import tempfile

    fds, env, cwd, sys.orig_argv, sys.path[:], original, parent, alarm_s = marshal.loads(program)
    signal.alarm(alarm_s)
    enter_host_of(original)
    copies = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(fds) + 1) for fd in received]
    for fd in received:
        os.close(fd)
    for fd, copy in zip(fds, copies, strict=True):
        os.dup2(copy, fd)
        os.close(copy)
    os.environ.clear()
    os.environ.update(env)
    os.chdir(cwd)
    os.sched_setaffinity(0, os.sched_getaffinity(original))
    tempfile.tempdir = None
    me, real = os.getpid(), os.getppid
    os.getppid = lambda: parent if os.getpid() == me else real()  # by which hpcdl finds its launcher
    sys.stdout.reconfigure(line_buffering=os.isatty(1))
    if sys.orig_argv[1] == "-u" or env.get("PYTHONUNBUFFERED"):
        for name, old in ("stdout", sys.stdout), ("stderr", sys.stderr):
            raw = io.FileIO(old.fileno(), "w", closefd=False)
            setattr(sys, name, io.TextIOWrapper(raw, old.encoding, old.errors, write_through=True))
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if "torch" in sys.modules:  # else ranks would begin with the same weights by accident
        sys.modules["torch"].default_generator.seed()
        sys.modules["multiprocessing.process"].ORIGINAL_DIR = cwd
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()


def run(first, *rest):
    """Do what `python FIRST REST` does."""
    import builtins
    import runpy

    main = sys.modules["__main__"] = sys.modules["__mp_main__"] = type(sys)("__main__")
    main.__builtins__ = builtins
    if first == "-m":
        sys.argv = [first, *rest[1:]]
        sys.path.insert(0, os.getcwd())
        runpy._run_module_as_main(rest[0])
    elif first == "-c":
        sys.argv = [first, *rest[1:]]
        sys.path.insert(0, "")
        exec(rest[0], vars(main))
    else:
        sys.argv, main.__file__ = [first, *rest], os.path.abspath(first)
        sys.path.insert(0, os.path.dirname(os.path.realpath(first)))
        with open(first, "rb") as file:
            code = compile(file.read(), main.__file__, "exec")
        exec(code, vars(main))


if __name__ == "__main__":
    import socket

    with accept(*sys.argv[1:]) as connection:
        message, descriptors, _, _ = socket.recv_fds(connection, 1 << 18, MAX_DESCRIPTORS)
        if child := os.fork():
            for descriptor in descriptors:
                os.close(descriptor)
            supervise(child, connection)
    adopt(message, descriptors)
    run(*program_words())
