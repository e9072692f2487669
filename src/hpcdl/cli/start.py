"""hpcdl start: the one command of a job script, which runs a Python program on all ranks of the job."""

from __future__ import annotations

import argparse
import os
import shlex

from hpcdl.cli.arguments import count, parse_seconds
from hpcdl.cli.collective_errors import Refused
from hpcdl.jobs.site import CONTAINER_REMEDY
from hpcdl.jobs.start import TRAIN, is_tool, start

SWITCHES = ("-h", "--help", "--dry-run", "--survive")
VALUED = ("--stop-before", "--requeue-at-limit", "--launcher-args", "--batch-per-rank", "--epilog")
REQUEUE_HELP = "queue the job again at its time limit, at most N times; for a program that saves and resumes by itself"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the options of hpcdl start."""
    parser.usage = "hpcdl start [OPTIONS] (SCRIPT | -m MODULE | -c CODE) [ARGUMENTS]"
    parser.description = (
        "In a SLURM job: run a program on all ranks, as hpcdl run does, by the launcher that suits the MPI or by "
        "$LAUNCH. The ranks get SIGUSR1 before the time limit, when the job gets it, or when the file "
        "hpcdl-JOBID.stop appears in the folder of submission. If they then exit with status 75, the job is queued "
        "again. In an array, {} in the arguments is this task's word of $VALUES. The exit status is that of the ranks, "
        "and the log's last line says how the job has ended. Options of hpcdl run, such as --tee 3, may follow these. "
        "The commands of hpcdl other than train save nothing, and so run until the limit."
    )
    option, margin = parser.add_argument, "2min, or a quarter of the limit"
    option("--dry-run", action="store_true", help="print the launch line, and do not run it")
    option("--stop-before", type=parse_seconds, metavar="TIME", help=f"time to save in ({margin}); 0s: no signal")
    option("--requeue-at-limit", type=count, metavar="N", help=REQUEUE_HELP)
    option("--epilog", metavar="COMMAND", help="bash to run after the ranks have ended, and before the requeue")
    option("--launcher-args", type=shlex.split, default=[], metavar="WORDS", help="more arguments for srun or mpiexec")
    option("--batch-per-rank", type=count, metavar="N", help="give synchronous hpcdl train a batch of N x ranks")
    option("--survive", action="store_true", help="ranks may fail (Open MPI); the program writes its status to $STATUS")


def split_words(words: list[str]) -> tuple[list[str], list[str]]:
    """Split a command line into the leading options of hpcdl start, and the user's program with its arguments.

    argparse must not interpret the latter. SWITCHES are the options without a value, and VALUED those with one.
    """
    end = 0
    while end < len(words) and words[end].partition("=")[0] in (*SWITCHES, *VALUED):
        end += 2 if words[end] in VALUED else 1
    return words[:end], words[end:]


def run(arguments: argparse.Namespace) -> int:
    """Start the ranks, and return their exit status."""
    if "SLURM_JOB_ID" not in os.environ:
        remedy = f"write one by hpcdl job > run.sbatch, or use hpcdl run; {CONTAINER_REMEDY}"
        raise Refused(f"start runs inside a SLURM job: {remedy}")
    if arguments.batch_per_rank and arguments.program[:3] != TRAIN:
        raise Refused("--batch-per-rank applies only to -m hpcdl train")
    if arguments.stop_before and arguments.survive:
        raise Refused("--stop-before excludes --survive, whose ranks do not save on a signal")
    if arguments.requeue_at_limit and arguments.survive:
        raise Refused("--requeue-at-limit excludes --survive, whose ranks are ended before the limit")
    if arguments.requeue_at_limit and is_tool(arguments.program):
        raise Refused("--requeue-at-limit needs a program that resumes, which of hpcdl's commands only train does")
    return start(arguments)
