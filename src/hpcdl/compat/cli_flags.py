"""Release 8368694's flags of the smaller commands. Each command passes its parser; --help shows none of them."""

from argparse import SUPPRESS, ArgumentParser, ArgumentTypeError

from hpcdl.cli.arguments import rate
from hpcdl.compat.cli_arguments import or_bare_seconds, or_one_node, widen
from hpcdl.tuning.model import HOST, KINDS


def add_old_bench_flags(parser: ArgumentParser) -> None:
    """Accept --seconds."""
    parser.add_argument("--seconds", type=rate, default=SUPPRESS, help=SUPPRESS)


def add_old_draw_flags(parser: ArgumentParser) -> None:
    """Accept --nodes 8 for one node of 8 ranks."""
    widen(parser, "--nodes", or_one_node)


def add_old_explain_flags(parser: ArgumentParser) -> None:
    """Accept --kind, and --nodes 8 for one node of 8 ranks."""
    parser.add_argument("--kind", choices=KINDS, default=SUPPRESS, help=SUPPRESS)
    widen(parser, "--nodes", or_one_node)


def add_old_selftest_flags(parser: ArgumentParser) -> None:
    """Accept --seconds, and --limit without a unit."""
    parser.add_argument("--seconds", type=rate, default=SUPPRESS, help=SUPPRESS)
    widen(parser, "--limit", or_bare_seconds)


def add_old_tune_flags(parser: ArgumentParser) -> None:
    """Accept --budget and --kinds."""
    parser.add_argument("--budget", type=rate, default=SUPPRESS, help=SUPPRESS)
    parser.add_argument("--kinds", dest="buffers", type=_buffers, default=SUPPRESS, help=SUPPRESS)


def _buffers(text: str) -> str:
    kinds = set(text.split(","))
    if not kinds <= set(HOST):
        raise ArgumentTypeError(f"{text}: the kinds that can be measured are {', '.join(HOST)}")
    return "both" if len(kinds) > 1 else kinds.pop()
