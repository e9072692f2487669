"""Release 8368694's hpcdl tune --budget and --kinds."""

from argparse import SUPPRESS, ArgumentParser, ArgumentTypeError

from hpcdl.cli import tune
from hpcdl.cli.arguments import rate
from hpcdl.compat._flags import also_declares
from hpcdl.tuning.model import HOST


def _buffers(text: str) -> str:
    kinds = set(text.split(","))
    if not kinds <= set(HOST):
        raise ArgumentTypeError(f"{text}: the kinds that can be measured are {', '.join(HOST)}")
    return "both" if len(kinds) > 1 else kinds.pop()


@also_declares(tune)
def _old_flags(parser: ArgumentParser) -> None:
    parser.add_argument("--budget", type=rate, default=SUPPRESS, help=SUPPRESS)
    parser.add_argument("--kinds", dest="buffers", type=_buffers, default=SUPPRESS, help=SUPPRESS)
