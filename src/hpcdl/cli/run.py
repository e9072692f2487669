"""hpcdl run: python -m hpcdl.run, to which `main` hands all words as they are."""

import argparse

import hpcdl.launch


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """For its help."""
    parser.usage = "hpcdl run [OPTIONS] (SCRIPT | -m MODULE | -c CODE) [ARGUMENTS]"
    parser.description = hpcdl.launch.__doc__
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.set_defaults(more=[])
