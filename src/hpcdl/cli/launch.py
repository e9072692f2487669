"""Find the user's terminal, even through an MPI launcher, and show a progress bar on it."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from itertools import islice
from pathlib import Path

LAUNCHERS = ("mpiexec", "mpirun", "prterun", "hydra", "orterun", "prte", "orted")


def terminal() -> os.terminal_size | None:
    """Return the size of the terminal that shows this process's output, or None if it goes to a file or pipe.

    isatty() is wrong under mpiexec: MPICH gives its ranks pipes even on a terminal, and Open MPI gives them
    pseudo-terminals even when it writes to a file. So under a launcher, this checks the launcher's standard output.
    """
    # Four ancestors are enough to reach mpiexec through a reporter, a wrapper shell and MPICH's proxy.
    launchers = [pid for pid, name in islice(_ancestors(), 4) if name.startswith(LAUNCHERS)]
    with suppress(OSError, ValueError):
        if not launchers:
            return os.get_terminal_size(sys.stdout.fileno())
    for pid in launchers:
        with suppress(OSError), open(f"/proc/{pid}/fd/1", "wb", opener=_open_without_side_effects) as output:
            return os.get_terminal_size(output.fileno())
    return None


def can_show_bar() -> bool:
    """Return whether the terminal can redraw a line and the optional package rich is installed."""
    return os.environ.get("TERM", "dumb") != "dumb" and find_spec("rich") is not None


@contextmanager
def progress(steps: int, *, enabled: bool) -> Iterator[Callable[[str], object]]:
    """Show a progress bar, and yield a function to call with a description before each of the `steps`.

    The function does nothing unless `enabled` is true, the output goes to a terminal, and rich is installed.
    """
    size = terminal() if enabled and can_show_bar() else None
    if size is None:
        yield lambda text: None
        return
    from rich.console import Console
    from rich.progress import Progress

    console = Console(force_terminal=True, width=size.columns or None)
    with Progress(console=console, transient=True) as bar:
        task = bar.add_task("", total=steps)
        yield lambda text: bar.update(task, description=text, advance=1)


def _open_without_side_effects(path: str, flags: int) -> int:
    """Open another process's output only to query it (an opener for `open`).

    The requested flags are ignored: this must not truncate a log, block on a pipe without a reader, or acquire a
    controlling terminal.
    """
    return os.open(path, os.O_WRONLY | os.O_NOCTTY | os.O_NONBLOCK)


def _ancestors() -> Iterator[tuple[int, str]]:
    """Yield the PID and name of this process's parent, grandparent and so on, as far as /proc shows them."""
    pid = os.getppid()
    while pid > 1:
        try:
            stat = Path(f"/proc/{pid}/stat").read_text()
        except OSError:
            return
        # pid (name) state parent ...: the name may hold spaces and parentheses.
        name = stat[stat.index("(") + 1 : stat.rindex(")")]
        rest = stat[stat.rindex(")") + 2 :]
        yield pid, name
        pid = int(rest.split()[1])
