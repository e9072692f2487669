"""hpcdl verify: prove that an algorithm is correct for a number of ranks, in a single process."""

import argparse
from functools import partial

from hpcdl.cli.collective_errors import Refused, complain
from hpcdl.cli.draw import NO_SCHEDULE, add_schedule, options_of
from hpcdl.cli.memory import check_memory
from hpcdl.collectives import Schedule, ScheduleError, find, radix_schedule, schedule, verify
from hpcdl.collectives.algorithms.by_node import numbered
from hpcdl.collectives.catalogue import PAIRWISE, SCANS

# At any of these limits a proof takes several minutes. It needs over 100 bytes per element and 200 per message.
MOST_RANKS, MOST_ELEMENTS, MOST_MESSAGES = 2**16, 50_000_000, 40_000_000
MOST_COMPILED_RANKS, MOST_COMPILED_ELEMENTS = 128, 2**31


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of hpcdl verify to the parser."""
    parser.description = "Verify an algorithm symbolically. Needs no MPI. Exit status 1 if it is wrong."
    parser.epilog = (
        f"Limits: {MOST_RANKS:,} ranks, {MOST_ELEMENTS:,} elements on all ranks together, {MOST_MESSAGES:,} messages, "
        f"and the memory that the machine, the cgroup and ulimit allow. With --compiled: "
        f"{MOST_COMPILED_RANKS} ranks, and {MOST_COMPILED_ELEMENTS:,} elements on all ranks together."
    )
    add_schedule(parser, also=PAIRWISE)
    parser.add_argument(
        "--compiled",
        action="store_true",
        help="verify the compiled code of all ranks, for host and GPU arrays, instead of the schedule. This also "
        "supports the algorithms auto and shared, and the collectives gather, scatter and all-to-all",
    )


def run(arguments: argparse.Namespace) -> int:
    """Verify the algorithm's schedule symbolically, and print the result. Return 0 if it is correct and 1 if not.

    Raise Refused if the arguments are invalid or the proof would be too large.
    """
    algorithm = arguments.algorithm
    ranks = arguments.ranks
    if arguments.compiled:
        return run_compiled(arguments)
    if arguments.collective in PAIRWISE:  # gather, scatter and all-to-all have no schedule
        raise Refused(f"--collective {arguments.collective} requires --compiled")
    if algorithm in ("auto", "shared"):
        raise Refused(
            f"{algorithm} has no schedule of messages: {NO_SCHEDULE[algorithm]}; --compiled proves what it runs"
        )
    if ranks > MOST_RANKS:
        raise Refused(f"verify takes at most {MOST_RANKS:,} ranks, got {ranks:,}")
    elements = ranks * (2 * ranks + 1 if arguments.n is None else arguments.n)  # by default each rank has 2 * ranks + 1
    if elements > MOST_ELEMENTS:
        remedy = "use fewer ranks or a smaller --n"
        raise Refused(f"verify takes at most {MOST_ELEMENTS:,} elements on all ranks, got {elements:,}: {remedy}")
    try:
        make_schedule = radix_schedule if algorithm == "radix" else partial(schedule, algorithm)
        requested = make_schedule(ranks, arguments.n, **options_of(arguments))
        check_size(requested)
        verify(requested)
    except ScheduleError as error:
        complain(None, str(error))
        return 1
    except ValueError as error:
        raise Refused(str(error)) from error
    name = algorithm if isinstance(algorithm, str) else find(algorithm).name
    properties = "every rank counted once, the same bits on all ranks"
    if arguments.collective in SCANS:
        properties = f"every rank counted once on each later rank{' and on itself' * (arguments.collective == 'scan')}"
    print(f"{name} on {ranks} ranks is right: no deadlock, {properties}")
    return 0


def run_compiled(arguments: argparse.Namespace) -> int:
    """Run hpcdl verify --compiled: verify the code that an algorithm is compiled to, instead of its schedule.

    Print what was proved, with a count for each compiled form. Return 0 if the code is correct and 1 if not. Raise
    Refused if the arguments are invalid or too large.
    """
    from hpcdl.runtime.compile.signature import ROOTED
    from hpcdl.runtime.proof.cases import WITH_COUNTS, has_other_choice, prove_algorithm
    from hpcdl.runtime.proof.symbols import ProofError

    algorithm = arguments.algorithm
    ranks = arguments.ranks
    collective = arguments.collective
    sizes = arguments.nodes or (ranks,)
    if ranks > MOST_COMPILED_RANKS:
        raise Refused(f"verify --compiled takes at most {MOST_COMPILED_RANKS} ranks, got {ranks:,}")
    if (elements := ranks * (arguments.n or 0)) > MOST_COMPILED_ELEMENTS:
        raise Refused(
            f"verify --compiled takes at most {MOST_COMPILED_ELEMENTS:,} elements on all ranks, got {elements:,}: "
            "use fewer ranks or a smaller --n"
        )
    if sum(sizes) != ranks:
        raise Refused(f"--nodes holds {sum(sizes)} ranks, not {ranks}")
    if arguments.root and collective not in ROOTED:
        raise Refused(f"--root requires a collective with a root: {', '.join(ROOTED)}")
    try:
        proved_forms = prove_algorithm(algorithm, collective, numbered(sizes), arguments.n, arguments.root)
    except (ProofError, ScheduleError) as error:
        complain(None, str(error))
        return 1
    except (ValueError, TypeError) as error:
        raise Refused(str(error)) from error
    name = algorithm if isinstance(algorithm, str) else find(algorithm).name
    properties = "every term once and in order, no data race, no deadlock"
    if collective in WITH_COUNTS:  # alltoallv and the other collectives with a count for each rank
        print(f"a call of {collective} on host arrays is not proved: it can take a fast path that runs no script")
        print(f"the scripts of {name} on {ranks} ranks, which its plans and GPU arrays run, have {properties}")
    elif name == "auto" and has_other_choice():
        print("auto is not proved here: a tuning table or HPCDL_TOPOLOGY changes its choice, so name the algorithm")
        print(f"the scripts of its built-in choice on {ranks} ranks have {properties}")
    else:
        print(f"{name} on {ranks} ranks is compiled right: {properties}")
    print(*(f"{count:4} x {form}" for form, count in proved_forms.items()), sep="\n")
    return 0


def check_size(requested: Schedule) -> None:
    """Estimate a schedule's number of messages, and raise Refused if the proof would be too slow or too large."""
    what = f"{requested.algorithm.name} on {requested.size:,} ranks"
    size = requested.size
    if requested.algorithm.own:  # a user's function has no cost formula, so extrapolate from a few ranks
        sampled_ranks = requested.group[:: max(1, size // 4)]
        sends_and_receives = sum(len(steps) for rank in sampled_ranks for steps in requested.rounds(rank))
        messages = size * sends_and_receives // (2 * len(sampled_ranks))
    else:
        messages = size * requested.algorithm.cost(size, 1).messages
        # That formula is for an all-reduce. Other collectives run half of it, unless whole vectors are exchanged.
        if requested.collective != "allreduce" and not requested.algorithm.whole:
            messages //= 2
    if messages > MOST_MESSAGES:
        raise Refused(f"verify takes at most {MOST_MESSAGES:,} messages, but {what} sends about {messages:,}")
    # Estimate 100 bytes for each element on each rank, and 200 for each message.
    check_memory(f"the proof of {what}", 100 * size * requested.n + 200 * messages, "use fewer ranks or a smaller --n")
