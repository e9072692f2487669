"""hpcdl verify: prove that an algorithm is correct for some numbers of ranks, in a single process."""

import argparse
from collections.abc import Callable, Sequence
from functools import partial

from hpcdl.cli.arguments import count
from hpcdl.cli.collective_errors import Refused, complain
from hpcdl.cli.draw import NO_SCHEDULE, add_schedule, options_of
from hpcdl.cli.memory import check_memory
from hpcdl.collectives import OrderError, Schedule, ScheduleError, find, radix_schedule, schedule, verify
from hpcdl.collectives.algorithms.by_node import numbered
from hpcdl.collectives.catalogue import PAIRWISE, SCANS
from hpcdl.collectives.custom_proof import sampled_ranks

# At any of these limits a proof takes several minutes. It needs over 100 bytes per piece and 200 per message.
MOST_RANKS, MOST_PIECES, MOST_MESSAGES = 2**16, 50_000_000, 40_000_000
MOST_COMPILED_RANKS, MOST_COMPILED_ELEMENTS = 128, 2**31

LONG = 1_009, 100_003, 1_000_003, 10_000_019, 100_000_007
"""The lengths that a user's function is also tried at. They are primes, so no chunk or segment divides them."""
MANY_MESSAGES = 10_000
"""A schedule whose messages grow with the length is not tried at a longer one once it has so many."""

SERVES_WITHOUT_SAME_BITS = "It can be drawn, simulated and timed, but a program cannot reduce floats by it"


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Add the arguments of hpcdl verify to the parser."""
    parser.description = (
        "Verify an algorithm symbolically: that it cannot deadlock and counts every rank once, and whether all ranks "
        "get the same bits. Needs no MPI. Exit status 1 if it is wrong; different bits alone are no failure."
    )
    parser.epilog = (
        f"Limits: {MOST_RANKS:,} ranks, {MOST_PIECES:,} elements on all ranks together (a longer --n counts as "
        f"2 x ranks + 1), {MOST_MESSAGES:,} messages, and the memory that the machine, the cgroup and ulimit allow. "
        f"With --compiled: {MOST_COMPILED_RANKS} ranks, and {MOST_COMPILED_ELEMENTS:,} elements on all ranks together."
    )
    add_schedule(parser, also=PAIRWISE)
    parser.add_argument(
        "ranks", type=rank_counts, metavar="RANKS", help="the numbers of ranks, such as 8, 2-16 or 3,9,27"
    )
    parser.add_argument(
        "--compiled",
        action="store_true",
        help="verify the compiled code of all ranks, for host and GPU arrays, instead of the schedule. This also "
        "supports the algorithms auto and shared, and the collectives gather, scatter and all-to-all",
    )


def rank_counts(text: str) -> list[int]:
    """Parse numbers and ranges, such as 2-4,8, into ascending numbers of ranks."""
    counts = set[int]()
    for item in text.split(","):
        first_text, dash, last_text = item.partition("-")
        if dash and not (first_text and last_text):
            raise argparse.ArgumentTypeError(f"expected a positive integer or a range such as 2-16, got {item!r}")
        first = count(first_text)
        last = count(last_text) if dash else first
        if first > last:
            raise argparse.ArgumentTypeError(f"a range must ascend, such as 2-16, got {item!r}")
        if last > MOST_RANKS:
            raise argparse.ArgumentTypeError(f"verify takes at most {MOST_RANKS:,} ranks, got {last:,}")
        counts.update(range(first, last + 1))
    return sorted(counts)


def run(arguments: argparse.Namespace) -> int:
    """Verify the algorithm on each number of ranks, and print the results. Return 1 if it is wrong on any, else 0.

    A number of ranks that a built-in algorithm does not support is left out, and named. Raise Refused if that leaves
    none, if the arguments are invalid, or if a proof would be too large.
    """
    if arguments.nodes and len(arguments.ranks) > 1:
        raise Refused("--nodes describes one number of ranks: give only that")
    (check_compiled_request if arguments.compiled else check_request)(arguments, arguments.ranks[-1])
    left_out: dict[int, str] = {}
    status = 0
    for ranks in arguments.ranks:
        try:
            status |= (prove_compiled if arguments.compiled else prove_schedules)(arguments, ranks)
        except ScheduleError as error:
            complain(None, str(error))
            status = 1
        except ValueError as error:
            left_out[ranks] = str(error)
    if len(left_out) == len(arguments.ranks):
        raise Refused(left_out[arguments.ranks[0]])
    for ranks, reason in left_out.items():
        complain(None, f"left out on {ranks} ranks: {reason}")
    return status


def name_of(algorithm: str | Callable[..., object]) -> str:
    """Return the name of a built-in algorithm as it was given, or that of a user's function."""
    return algorithm if isinstance(algorithm, str) else find(algorithm).name  # type: ignore[arg-type]


def check_request(arguments: argparse.Namespace, ranks: int) -> None:
    """Raise Refused if there is no schedule to verify, or if its vectors on so many ranks would be too large."""
    algorithm = arguments.algorithm
    if arguments.collective in PAIRWISE:  # gather, scatter and all-to-all have no schedule
        raise Refused(f"--collective {arguments.collective} requires --compiled")
    if algorithm in ("auto", "shared"):
        raise Refused(
            f"{algorithm} has no schedule of messages: {NO_SCHEDULE[algorithm]}; --compiled proves what it runs"
        )
    if (pieces := estimated_pieces(ranks, arguments.n)) > MOST_PIECES:
        remedy = "use fewer ranks or a smaller --n"
        raise Refused(f"verify takes at most {MOST_PIECES:,} elements on all ranks, got {pieces:,}: {remedy}")


def estimated_pieces(ranks: int, n: int | None) -> int:
    """Return about how many values a proof holds. The elements between two ends of messages count as one."""
    return ranks * (2 * ranks + 1 if n is None else min(n, 2 * ranks + 1))


def lengths_to_try(arguments: argparse.Namespace, ranks: int) -> Sequence[int]:
    """Return --n, or else a few elements for each rank and long, odd lengths. A user's function gets more of them."""
    if arguments.n is not None:
        return [arguments.n]
    return [2 * ranks + 1, 1, *LONG] if callable(arguments.algorithm) else [2 * ranks + 1, LONG[-2]]


def prove_schedules(arguments: argparse.Namespace, ranks: int) -> int:
    """Verify the schedule at each length to try, print the verdicts, and return 0. Raise ScheduleError if it is wrong.

    Raise ValueError if there is no schedule for these ranks.
    """
    algorithm = arguments.algorithm
    make_schedule = radix_schedule if algorithm == "radix" else partial(schedule, algorithm)
    message_counts: dict[int, int] = {}
    disorder = ""
    for n in lengths_to_try(arguments, ranks):
        requested = make_schedule(ranks, n, **options_of(arguments, ranks))
        messages = checked_messages(requested)
        try:
            verify(requested)
        except OrderError as error:
            disorder = disorder or str(error)
        grows = messages > 2 * max(message_counts.values(), default=messages)
        message_counts[n] = messages
        if grows and messages > MANY_MESSAGES:
            break
    subject = f"{name_of(algorithm)} on {ranks} ranks"
    if arguments.collective in SCANS:
        on_itself = " and on itself" * (arguments.collective == "scan")
        print(f"{subject} is right: no deadlock, every rank counted once on each later rank{on_itself}")
    elif disorder:
        print(f"{subject}: no deadlock, every rank counted once, but not the same bits on all ranks")
        print(f"  {disorder}\n  {SERVES_WITHOUT_SAME_BITS}")
    else:
        print(f"{subject} is right: no deadlock, every rank counted once, the same bits on all ranks")
    print(f"  lengths: {' '.join(map(str, sorted(message_counts)))}", flush=True)
    return 0


def checked_messages(requested: Schedule) -> int:
    """Return an estimate of a schedule's messages. Raise Refused if the proof would be too slow or too large."""
    what = f"{requested.algorithm.name} on {requested.size:,} ranks"
    size = requested.size
    if requested.algorithm.own:  # a user's function has no cost formula, so extrapolate from a few ranks
        sample = sampled_ranks(requested.group)
        sends_and_receives = sum(len(steps) for rank in sample for steps in requested.rounds(rank))
        messages = size * sends_and_receives // (2 * len(sample))
    else:
        messages = size * requested.algorithm.cost(size, 1).messages
        # That formula is for an all-reduce. Other collectives run half of it, unless whole vectors are exchanged.
        if requested.collective != "allreduce" and not requested.algorithm.whole:
            messages //= 2
    if messages > MOST_MESSAGES:
        raise Refused(f"verify takes at most {MOST_MESSAGES:,} messages, but {what} sends about {messages:,}")
    needed = 100 * estimated_pieces(size, requested.n) + 200 * messages
    check_memory(f"the proof of {what}", needed, "use fewer ranks or a smaller --n")
    return messages


def check_compiled_request(arguments: argparse.Namespace, ranks: int) -> None:
    """Raise Refused if the arguments of --compiled are invalid, or too large on so many ranks."""
    from hpcdl.runtime.compile.signature import ROOTED

    if ranks > MOST_COMPILED_RANKS:
        raise Refused(f"verify --compiled takes at most {MOST_COMPILED_RANKS} ranks, got {ranks:,}")
    if (elements := ranks * (arguments.n or 0)) > MOST_COMPILED_ELEMENTS:
        raise Refused(
            f"verify --compiled takes at most {MOST_COMPILED_ELEMENTS:,} elements on all ranks, got {elements:,}: "
            "use fewer ranks or a smaller --n"
        )
    if arguments.nodes and sum(arguments.nodes) != ranks:
        raise Refused(f"--nodes holds {sum(arguments.nodes)} ranks, not {ranks}")
    if arguments.root and arguments.collective not in ROOTED:
        raise Refused(f"--root requires a collective with a root: {', '.join(ROOTED)}")


def prove_compiled(arguments: argparse.Namespace, ranks: int) -> int:
    """Verify the code that an algorithm is compiled to, instead of its schedule. Return 0 if it is correct, else 1.

    Print what was proved, with a count for each compiled form. Raise ScheduleError if the schedule is wrong, and
    ValueError if there is none for these ranks.
    """
    from hpcdl.runtime.compile.selection import AnyOrder
    from hpcdl.runtime.proof.cases import WITH_COUNTS, has_other_choice, prove_algorithm
    from hpcdl.runtime.proof.symbols import ProofError

    algorithm = arguments.algorithm
    collective = arguments.collective
    call = collective, numbered(arguments.nodes or (ranks,)), arguments.n, arguments.root
    has_same_bits = True
    try:
        try:
            proved_forms = prove_algorithm(algorithm, *call)
        except OrderError:
            has_same_bits = False
            proved_forms = prove_algorithm(AnyOrder(algorithm), *call)
    except ProofError as error:
        complain(None, str(error))
        return 1
    except TypeError as error:
        raise Refused(str(error)) from error
    name = name_of(algorithm)
    properties = "every term once and in order, no data race, no deadlock"
    if collective in WITH_COUNTS:  # alltoallv and the other collectives with a count for each rank
        print(f"a call of {collective} on host arrays is not proved: it can take a fast path that runs no script")
        print(f"the scripts of {name} on {ranks} ranks, which its plans and GPU arrays run, have {properties}")
    elif name == "auto" and has_other_choice():
        print("auto is not proved here: a tuning table or HPCDL_TOPOLOGY changes its choice, so name the algorithm")
        print(f"the scripts of its built-in choice on {ranks} ranks have {properties}")
    elif has_same_bits:
        print(f"{name} on {ranks} ranks is compiled right: {properties}")
    else:
        print(f"{name} on {ranks} ranks is compiled right: {properties}, but not the same bits on all ranks")
        print(f"  {SERVES_WITHOUT_SAME_BITS}")
    print(*(f"{count:4} x {form}" for form, count in proved_forms.items()), sep="\n", flush=True)
    return 0
