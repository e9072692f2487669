"""Release 8368694's hpcdl explain --kind, and --nodes 8 for one node of 8 ranks."""

from argparse import SUPPRESS, ArgumentParser

from hpcdl.cli import explain
from hpcdl.compat._flags import also_declares
from hpcdl.compat._values import or_one_node, widen
from hpcdl.tuning.model import KINDS


@also_declares(explain)
def _old_flags(parser: ArgumentParser) -> None:
    parser.add_argument("--kind", choices=KINDS, default=SUPPRESS, help=SUPPRESS)
    widen(parser, "--nodes", or_one_node)
