"""What a command line of hpcdl train asks for, without ranks or torch."""

import shlex

from hpcdl.cli.main import parse
from hpcdl.cli.train.resolve import resolve
from hpcdl.compat.cli_train import translate
from hpcdl.train.task.options import task_options


def request(words, ranks=4, **functions):
    """The task has these functions."""
    line = parse(["train", *shlex.split(words)]).line
    translate(line, lambda: ranks)
    return resolve(line, task_options(functions))
