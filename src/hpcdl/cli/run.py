"""The help of hpcdl run. `main` passes the command's arguments to `hpcdl.launch` without parsing them."""

import argparse

import hpcdl.launch


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Set the text of hpcdl run --help. No options are added, since `hpcdl.launch` parses them itself."""
    parser.usage = "hpcdl run [OPTIONS] (SCRIPT | -m MODULE | -c CODE) [ARGUMENTS]"
    parser.description = hpcdl.launch.__doc__
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    # If the arguments have an attribute `more`, hpcdl's main parser puts unknown words there instead of rejecting them.
    parser.set_defaults(more=[])
