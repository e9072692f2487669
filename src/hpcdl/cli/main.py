"""hpcdl COMMAND: parse the arguments, run the command, and end on all ranks alike.

Exit status: 0 all is well; 1 it ran and failed; 2 it could not begin (a wrong argument, no data, no torch).
"""

from __future__ import annotations

import argparse
import os
import sys
import traceback
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, NoReturn

import hpcdl
from hpcdl.cli.agreed import Refused, complain, refuse_if
from hpcdl.cli.launch import terminal
from hpcdl.comm import errors as verdict
from hpcdl.comm.launch import classify, under_launcher
from hpcdl.diagnostics.ends import report, wait_until_read
from hpcdl.errors import VariableError
from hpcdl.logs import speaker

if TYPE_CHECKING:
    from mpi4py import MPI

# Each is a module of this package with add_arguments(parser) and run(arguments) -> exit status, and
# before_mpi(arguments) if it has a say in how MPI starts.
COMMANDS = {
    "run": "run a PyTorch or Horovod program as it is, over hpcdl",
    "job": "print a SLURM job for any program, fitted to this cluster",
    "train": "train the model of a task file, or a built-in one, on all ranks",
    "evaluate": "print a task's metrics, and write its predictions, for a checkpoint or a trained model",
    "curves": "plot the losses and accuracies of training runs",
    "bench": "time the all-reduce algorithms against MPI's own, with every result checked",
    "tune": "measure which all-reduce is the fastest here, and save it in the tuning table",
    "explain": "show which algorithm auto chooses for a size, and why",
    "draw": "show an algorithm round by round: as text, a picture, or a page to step through",
    "verify": "prove that an algorithm is right for a number of ranks",
    "simulate": "predict all-reduce times and training steps on a simulated cluster",
    "doctor": "diagnose this machine, the launch and the settings, and suggest fixes",
    "selftest": "check every algorithm, type, operation and layout on these ranks, and print what passed",
    "trace": "summarise a trace recorded with HPCDL_TRACE, and name the slowest rank",
}
ALONE = ("curves", "draw", "job", "simulate", "trace", "verify")
"""What one process can answer: of several it is rank 0."""


class UsageError(Exception):
    """A wrong argument, in one line."""


class Parser(argparse.ArgumentParser):
    """An argument parser that leaves it to main to say what is wrong, once for all ranks."""

    def error(self, message: str) -> NoReturn:
        raise UsageError(f"{message} (see {self.prog} --help)")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command that argv names; give the exit status."""
    words = [*(sys.argv[1:] if argv is None else argv)]
    if words[:1] == ["run"] and words[1:2] not in (["-h"], ["--help"]):
        import_module("hpcdl.launch").main(words[1:])
        return 0
    try:
        arguments = parse(words)
    except VariableError as error:  # importing a command reads the settings
        if several():
            from mpi4py import MPI  # the other ranks wait in its start
        return die(error)
    except UsageError as error:
        line = str(error)
        if several():
            from mpi4py import MPI

            # The ranks whose arguments are right ask for it in `run`.
            line = verdict.any_problem(MPI.COMM_WORLD, line) or line
        complain(world(), line)
        return 2
    try:
        status: int = arguments.run(arguments)
        return status
    except BrokenPipeError as error:  # as in hpcdl explain | head
        if several():
            return die(error)
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except BaseException as error:
        return die(error)


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Parse with the arguments of the named command only: the other commands' modules are not imported."""
    parser = Parser("hpcdl", description="Distributed deep-learning training over MPI.", allow_abbrev=False)
    parser.add_argument("--version", action="version", version=f"hpcdl {hpcdl.__version__}")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    named, speaker = next((word for word in argv if not word.startswith("-")), None), parser
    for name, purpose in COMMANDS.items():
        command = commands.add_parser(name, help=purpose, allow_abbrev=False)
        if name == named:
            module = import_module(f"hpcdl.cli.{name}")
            module.add_arguments(command)
            command.set_defaults(run=partial(run, name))
            speaker = command
    arguments, unknown = parser.parse_known_args(argv)
    if hasattr(arguments, "more"):  # a program has options of its own
        arguments.more = unknown
    elif unknown:
        speaker.error(f"unrecognised argument {' '.join(unknown)}")
    return arguments


def run(name: str, arguments: argparse.Namespace) -> int:
    """Run a command, unless a rank was given a wrong argument; what is refused is said once for all ranks."""
    command = import_module(f"hpcdl.cli.{name}")
    if hasattr(command, "before_mpi"):
        command.before_mpi(arguments)
    try:
        if name != "doctor" and several():  # the doctor sees first whether MPI starts, and asks then
            from mpi4py import MPI

            refuse_if(MPI.COMM_WORLD, None)
            if name in ALONE and MPI.COMM_WORLD.rank:
                return 0
        status: int = command.run(arguments)
        return status
    except Refused as refusal:
        complain(world(), str(refusal))
        return 2
    except MemoryError as error:
        if name in ("train", "evaluate"):  # where the user's own code asked for it, the traceback is the answer
            raise
        detail = f" ({error})" if str(error) else ""
    # Only here, outside the handler, is the memory of the failed command free again.
    line = f"{name} ran out of memory{detail}: ask for smaller sizes, or raise the limit"
    comm = world()
    if comm is None or comm.size == 1 or name in ALONE:
        complain(None, line)
    else:  # the other ranks may be waiting for this one
        complain(None, f"{speaker(comm)}{line}")
        wait_until_read()
        comm.Abort(2)
    return 2


def several() -> bool:
    """Has a launcher started other processes beside this one? The shell that srun gives is alone."""
    return under_launcher() and classify().size != 1


def world() -> MPI.Intracomm | None:
    """All ranks; what never started MPI has no others."""
    MPI = sys.modules.get("mpi4py.MPI")
    return MPI.COMM_WORLD if MPI and MPI.Is_initialized() and not MPI.Is_finalized() else None


def die(error: BaseException) -> int:
    """Take the whole job down: the other ranks would wait for this one for ever."""
    comm = world()
    who = speaker(comm) if comm else ""
    if watch := sys.modules.get("hpcdl.diagnostics.watch"):
        watch.flush()
    if isinstance(error, KeyboardInterrupt):
        text, status = "interrupted", 130
    elif isinstance(error, VariableError):
        text, status = f"hpcdl: {error}", 2
    else:
        text, status = "".join(traceback.format_exception(error)), 1
    # In one write, each line with its rank and host in front: other ranks may be printing theirs.
    report("".join(f"{who}{line}\n" for line in text.splitlines()))
    if comm and comm.size > 1:
        if terminal():
            # Rank 0, if it is another, cannot show the cursor again that its progress bar has hidden.
            sys.stderr.write("\033[?25h")
            sys.stderr.flush()
        wait_until_read()
        comm.Abort(status)
    return status
