"""hpcdl verify: prove an algorithm for a number of ranks, in one process."""

import argparse

from hpcdl.cli.agreed import Refused, complain
from hpcdl.cli.draw import add_schedule, options_of
from hpcdl.collectives import ScheduleError, find, schedule, verify


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """What hpcdl verify can be told."""
    parser.description = "Prove an algorithm by playing its messages on paper. Needs no MPI. Status 1 if it is wrong."
    add_schedule(parser)


def run(arguments: argparse.Namespace) -> int:
    """Say that it is right, or where it is not."""
    algorithm, ranks = arguments.algorithm, arguments.ranks
    try:
        verify(schedule(algorithm, ranks, arguments.n, **options_of(arguments)))
    except ScheduleError as error:
        complain(None, str(error))
        return 1
    except ValueError as error:
        raise Refused(str(error)) from error
    name = algorithm if isinstance(algorithm, str) else find(algorithm).name
    print(f"{name} on {ranks} ranks is right: no deadlock, every rank counted once, the same bits on all ranks")
    return 0
