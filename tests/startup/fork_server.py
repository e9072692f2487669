"""Start Python programs as forks of a process that has imported torch, which saves each rank seconds.

Inside `serving(python)`, sitecustomize.py calls `hand_over` in each new process of that Python. The process passes its
descriptors, variables and arguments to the server, forwards signals to the fork, and exits as the fork does. MPI and
hpcdl are loaded only in the fork.

A fork has another parent, and the server's hash seed, and torch has read its variables already. So tests of launchers,
import order, memory use and process clean-up need real starts.
"""

import marshal
import os
import signal
import socket
import sys
from contextlib import contextmanager, suppress

SOCKET, PREFIX = "TEST_FORK_SERVER", "TEST_FORK_PREFIX"
FORWARDED = signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGCONT
MAX_DESCRIPTORS = 253  # that Linux passes in one message


@contextmanager
def serving(python):
    """Run a server of that Python, and yield the variables with which processes use it."""
    import subprocess
    import tempfile

    env = {name: value for name, value in os.environ.items() if name != SOCKET} | {"OMP_NUM_THREADS": "1"}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        tempfile.TemporaryDirectory(prefix="forks-", dir="/tmp") as folder,  # a socket's path must be short
        subprocess.Popen([python, __file__, f"{folder}/socket"], env=env, **pipes) as server,
    ):
        try:
            prefix = server.stdout.readline().rstrip("\n")
            assert prefix, "the fork server did not start"
            yield {SOCKET: f"{folder}/socket", PREFIX: prefix}
        finally:
            server.kill()


def hand_over():
    """Run this process's program in a fork, and exit with it. Return if the server's Python is not like this one."""
    first = sys.orig_argv[1] if sys.orig_argv[1:] else "-"
    is_plain = first in ("-m", "-c") or os.path.isfile(first)
    if not is_plain or os.environ[PREFIX] != sys.prefix or os.environ.get("OMP_NUM_THREADS") != "1":
        return
    fds = [int(fd) for fd in os.listdir("/proc/self/fd") if os.path.lexists(f"/proc/self/fd/{fd}")]
    line = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    line.connect(os.environ[SOCKET])
    program = fds, dict(os.environ), os.getcwd(), sys.orig_argv, sys.path, os.sched_getaffinity(0), os.getppid()
    socket.send_fds(line, [marshal.dumps(program)], fds)
    for each in FORWARDED:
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


def accept(path):
    """Serve until standard input ends. Return each connection in a fork of its own."""
    import gc
    import select
    from importlib import import_module

    with suppress(ModuleNotFoundError):
        for name in ("numpy", "torch._dynamo", "torch.distributed.fsdp", "torch.distributed.checkpoint"):
            import_module(name)
    assert not {"mpi4py", "hpcdl"} & sys.modules.keys()
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.bind(path)
        server.listen()
        print(sys.prefix, flush=True)
        while select.select([server, 0], [], [])[0] == [server]:
            line, _ = server.accept()
            if not os.fork():
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                os.setpgid(0, 0)  # Ctrl-C must not end the process that cleans up
                return line
            line.close()
    os._exit(0)


def supervise(pid, line):
    """Pass signals to the fork and its status back. Kill it and its children when the original process is gone."""
    import threading

    def report():
        ended = os.waitid(os.P_PID, pid, os.WEXITED)
        with suppress(OSError):
            line.send(b"%d" % (ended.si_status if ended.si_code == os.CLD_EXITED else -ended.si_status))

    threading.Thread(target=report).start()
    with suppress(OSError):
        while number := line.recv(1):
            with suppress(ProcessLookupError):
                os.kill(pid, number[0])
    os.killpg(0, signal.SIGKILL)


def adopt(program, received):
    """Take over the descriptors and the settings of the original process."""
    import fcntl

    fds, env, cwd, sys.orig_argv, sys.path[:], cores, parent = marshal.loads(program)
    copies = [fcntl.fcntl(fd, fcntl.F_DUPFD, max(fds) + 1) for fd in received]
    for fd in received:
        os.close(fd)
    for fd, copy in zip(fds, copies, strict=True):
        os.dup2(copy, fd)
        os.close(copy)
    os.environ.clear()
    os.environ.update(env)
    os.chdir(cwd)
    os.sched_setaffinity(0, cores)
    me, real = os.getpid(), os.getppid
    os.getppid = lambda: parent if os.getpid() == me else real()  # by which hpcdl finds its launcher
    sys.stdout.reconfigure(line_buffering=os.isatty(1))
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if "torch" in sys.modules:  # else ranks would begin with the same weights by accident
        sys.modules["torch"].default_generator.seed()
    if "numpy.random" in sys.modules:
        sys.modules["numpy.random"].seed()


def run(first, *rest):
    """Do what `python FIRST REST` does."""
    import runpy

    main = sys.modules["__main__"] = type(sys)("__main__")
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
    with accept(sys.argv[1]) as connection:
        message, descriptors, _, _ = socket.recv_fds(connection, 1 << 18, MAX_DESCRIPTORS)
        if child := os.fork():
            for descriptor in descriptors:
                os.close(descriptor)
            supervise(child, connection)
    adopt(message, descriptors)
    run(*sys.orig_argv[1:])
