"""hpcdl COMMAND: parse the arguments, run the command, and exit with the same status on all ranks.

Exit status: 0 on success; 1 if the command ran and failed; 2 if it could not start (a wrong argument, no data, no
torch).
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
from hpcdl.cli.collective_errors import Refused, complain, refuse_if
from hpcdl.cli.inputs import command_problem
from hpcdl.cli.launch import terminal
from hpcdl.comm import errors as verdict
from hpcdl.comm.launch import classify, under_launcher
from hpcdl.diagnostics.job_abort import abort_job, report
from hpcdl.errors import VariableError
from hpcdl.jobs.job_report import report_failure
from hpcdl.utils.logs import speaker
from hpcdl.utils.redaction import remember_words

if TYPE_CHECKING:
    from mpi4py import MPI

# Each command is a module of this package with add_arguments(parser) and run(arguments) -> exit status. It may also
# have before_mpi(arguments), to configure how MPI starts, and split_words(words) if a program follows its options.
COMMANDS = {
    "run": "run an unmodified PyTorch or Horovod program over hpcdl",
    "job": "print a SLURM job script for any program, adapted to this cluster",
    "start": "in a SLURM job, run a program on all ranks, and requeue it at the time limit",
    "train": "train the model of a task file, or a built-in one, on all ranks",
    "evaluate": "print a task's metrics, and write its predictions, for a checkpoint or a trained model",
    "curves": "plot the losses and accuracies of training runs",
    "bench": "time the all-reduce algorithms against MPI_Allreduce, and check every result",
    "tune": "measure which all-reduce is the fastest here, and save it in the tuning table",
    "explain": "show which algorithm auto chooses for a size, and why",
    "draw": "show an algorithm round by round: as text, a picture, or a page to step through",
    "verify": "prove that an algorithm is correct for a number of ranks",
    "simulate": "predict all-reduce times and training steps on a simulated cluster",
    "doctor": "diagnose this machine, the launch and the settings, and suggest fixes",
    "selftest": "check every algorithm, type, operation and layout on these ranks, and print what passed",
    "trace": "summarise a trace recorded with HPCDL_TRACE, and name the slowest rank",
}
SINGLE_PROCESS_COMMANDS = ("curves", "draw", "job", "simulate", "trace", "verify")
"""The commands that need only one process. Under a launcher, only rank 0 runs them."""


class UsageError(Exception):
    """An invalid command line, described in one line."""


class Parser(argparse.ArgumentParser):
    """An argument parser that raises UsageError instead of exiting, so that `main` reports it once for all ranks."""

    def error(self, message: str) -> NoReturn:
        """Raise UsageError with argparse's message and a pointer to --help."""
        raise UsageError(f"{message} (see {self.prog} --help)")


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command named in `argv` (by default sys.argv), and return the exit status.

    `run` and `start` launch a user's program, and handle their own errors. For other commands, a usage error is printed
    once for all ranks, and an unexpected exception aborts them all.
    """
    words = [*(sys.argv[1:] if argv is None else argv)]
    if words[:1] == ["run"] and words[1:2] not in (["-h"], ["--help"]):
        import_module("hpcdl.launch").main(words[1:])
        return 0
    remember_words(words)
    if words[:1] == ["start"]:
        return _start(words)
    try:
        arguments = parse(words)
    except VariableError as error:  # importing a command reads the settings
        if is_multi_rank():
            from mpi4py import MPI  # the other ranks are waiting in MPI_Init
        return die(error)
    except UsageError as error:
        line = str(error)
        if is_multi_rank():
            from mpi4py import MPI

            # Ranks with valid arguments make the matching collective call in `run`.
            line = verdict.any_problem(MPI.COMM_WORLD, line) or line
        complain(world(), line)
        return 2
    try:
        status: int = arguments.run(arguments)
        return status
    except BrokenPipeError as error:  # as in hpcdl explain | head
        if is_multi_rank():
            return die(error)
        # Python flushes standard output at exit, which would fail again.
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
        return 1
    except BaseException as error:
        return die(error)


def _start(words: Sequence[str]) -> int:
    """Run hpcdl start, which launches the ranks of a SLURM job, and return the exit status.

    This process is never a rank, even if the job has inherited the variables of one. So errors are printed without MPI.
    """
    try:
        status: int = import_module("hpcdl.cli.start").run(parse(words))
    except (UsageError, Refused, VariableError) as error:
        complain(None, str(error))
        return 2
    return status


def parse(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the command line. Only the named command's module is imported, to keep the start fast."""
    parser = Parser("hpcdl", description="Distributed deep-learning training over MPI.", allow_abbrev=False)
    parser.add_argument("--version", action="version", version=f"hpcdl {hpcdl.__version__}")
    commands = parser.add_subparsers(metavar="COMMAND", required=True)
    command_name = next((word for word in argv if not word.startswith("-")), None)
    active_parser = parser
    for name, purpose in COMMANDS.items():
        command = commands.add_parser(name, help=purpose, allow_abbrev=False)
        if name == command_name:
            module = import_module(f"hpcdl.cli.{name}")
            module.add_arguments(command)
            command.set_defaults(run=partial(run, name))
            active_parser = command
            # A user's program may follow the command's options. Keep its words away from argparse.
            if hasattr(module, "split_words") and argv[0] == name:
                options, program = module.split_words([*argv[1:]])
                command.set_defaults(program=program)
                argv = [name, *options]
    arguments, unknown = parser.parse_known_args(argv)
    if hasattr(arguments, "more"):  # the command handles unknown words itself
        arguments.more = unknown
    elif unknown:
        active_parser.error(f"unrecognised argument {' '.join(unknown)}")
    if problem := command_problem(str(command_name), arguments):
        raise UsageError(problem)
    return arguments


def run(name: str, arguments: argparse.Namespace) -> int:
    """Run a command and return its exit status, unless another rank was given an invalid argument.

    Refused and MemoryError become a one-line message and status 2.
    """
    command = import_module(f"hpcdl.cli.{name}")
    if hasattr(command, "before_mpi"):
        command.before_mpi(arguments)
    try:
        if name != "doctor" and is_multi_rank():  # the doctor first checks that MPI starts, and makes this call later
            from mpi4py import MPI

            # This matches the collective call by which a rank with invalid arguments reports them in `main`.
            refuse_if(MPI.COMM_WORLD, None)
            # These commands need only one process, so rank 0 runs them.
            if name in SINGLE_PROCESS_COMMANDS and MPI.COMM_WORLD.rank:
                return 0
        status: int = command.run(arguments)
        return status
    except Refused as refusal:
        complain(world(), str(refusal))
        return 2
    except MemoryError as error:
        if name in ("train", "evaluate"):  # the user's code ran out of memory, so its traceback is useful
            raise
        detail = f" ({error})" if str(error) else ""
    # The failed command's memory is only freed here, after the handler has dropped the traceback.
    line = f"{name} ran out of memory{detail}: ask for smaller sizes, or raise the limit"
    comm = world()
    if comm is None or comm.size == 1 or name in SINGLE_PROCESS_COMMANDS:
        complain(None, line)
    else:  # the other ranks may be waiting for this one
        complain(None, f"{speaker(comm)}{line}")
        abort_job(comm, 2)
    return 2


def is_multi_rank() -> bool:
    """Return whether a launcher has started other processes with this one. An interactive srun shell is alone."""
    return under_launcher() and classify().size != 1


def world() -> MPI.Intracomm | None:
    """Return COMM_WORLD, or None if MPI is not running. This never starts MPI."""
    MPI = sys.modules.get("mpi4py.MPI")
    return MPI.COMM_WORLD if MPI and MPI.Is_initialized() and not MPI.Is_finalized() else None


def die(error: BaseException) -> int:
    """Report an unexpected error and abort all ranks, which would otherwise wait for this one forever.

    With a single process, return the exit status instead.
    """
    comm = world()
    prefix = speaker(comm) if comm else ""
    if watch := sys.modules.get("hpcdl.diagnostics.watch"):
        watch.flush()  # write the buffered HPCDL_TRACE events, which an abort would lose
    if isinstance(error, KeyboardInterrupt):
        text, status = "interrupted", 130
    elif isinstance(error, VariableError):
        text, status = f"hpcdl: {error}", 2
    else:
        text = "".join(traceback.format_exception(error))
        status = 1
    # In one write, each line with its rank and host in front: other ranks may be printing theirs.
    report("".join(f"{prefix}{line}\n" for line in text.splitlines()))
    if comm and comm.size > 1:
        if terminal():
            # Show the cursor again: rank 0's progress bar may have hidden it, and rank 0 is about to be killed.
            sys.stderr.write("\033[?25h")
            sys.stderr.flush()
        abort_job(comm, status)
    report_failure(status)
    return status
