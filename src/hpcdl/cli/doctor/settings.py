"""The doctor's checks of the HPCDL_ variables and the tuning table."""

from __future__ import annotations

import difflib
import os
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from hpcdl.cli.doctor.report import ERROR, NOTE, OK, WARNING, Finding
from hpcdl.utils.switches import truth


def refused(environ: Mapping[str, str]) -> Iterator[Finding]:
    """Yield a finding for each HPCDL_ variable that is invalid or unknown, and for an unwritable trace folder.

    An invalid value is also removed from this process's environment or settings, so that the other checks can run.
    """
    # Importing the settings raises on the first invalid variable, so retry until all of those are removed.
    while True:
        try:
            from hpcdl import settings

            break
        except ValueError as error:
            name = str(error).partition("=")[0]
            yield Finding(ERROR, "settings", str(error), "hpcdl refuses to start with it", f"unset {name}")
            del os.environ[name]
    from hpcdl.diagnostics.addresses import addresses

    try:
        # This raises if no network interface that HPCDL_INTERFACE names has an address.
        addresses()
    except ValueError as error:
        yield Finding(ERROR, "settings", str(error), "hpcdl refuses to start with it", "unset HPCDL_INTERFACE")
        settings.INTERFACE = ""
    for name in sorted(name for name in environ if name.startswith("HPCDL_") and name not in settings.VARIABLES):
        known = [each.removeprefix("HPCDL_") for each in settings.VARIABLES]  # the prefix would make all names similar
        near = difflib.get_close_matches(name.removeprefix("HPCDL_"), known, 1)
        do = f"Is HPCDL_{near[0]} meant?" if near else f"The known variables are {', '.join(settings.VARIABLES)}"
        yield Finding(WARNING, "settings", f"unknown variable {name}", do)
    folder = Path(environ.get("HPCDL_TRACE") or "trace.json").absolute().parent
    if environ.get("HPCDL_TRACE") and truth(environ["HPCDL_TRACE"]) is not False and not os.access(folder, os.W_OK):
        yield Finding(ERROR, "settings", f"HPCDL_TRACE: nothing can be written in {folder}")


def compare_ranks(ranks: Sequence[Mapping[str, str]]) -> Iterator[Finding]:
    """Report versions and variables that differ between ranks, and describe the variables that are set on all of them.

    `ranks` has each rank's values by name.
    """
    from hpcdl.settings import VARIABLES

    for name in {name: None for of_rank in ranks for name in of_rank}:
        values = [of_rank.get(name, "unset") for of_rank in ranks]
        other = next((rank for rank, value in enumerate(values) if value != values[0]), None)
        if other is not None:
            observation = f"{name} is {values[0]} on rank 0, but {values[other]} on rank {other}"
            level = WARNING if name in ("Python", "NumPy", "mpi4py", "HPCDL_KERNEL") else ERROR
            yield Finding(
                level, "ranks differ", observation, "Use one environment on all nodes; mpiexec can pass it on"
            )
        elif description := VARIABLES.get(name):
            yield Finding(NOTE, "settings", f"{name}={values[0]} is set. {description[0].upper()}{description[1:]}")


def about_torch(contradictions: Sequence[str | None]) -> Iterator[Finding]:
    """Warn if RANK or WORLD_SIZE disagrees with MPI on some rank, given each rank's message or None."""
    if wrong := next(filter(None, contradictions), None):
        do = "Harmless for hpcdl; torch.distributed would wait for ranks that never come"
        yield Finding(WARNING, "RANK", wrong, do, "unset RANK WORLD_SIZE")


def about_tuning() -> Iterator[Finding]:
    """Report which tuning table algorithm="auto" uses, or that there is none."""
    from hpcdl.tuning import table as tuning

    none = "no table: auto uses built-in costs; mpiexec -n 4 hpcdl tune measures"
    yield Finding(OK, "tuning", str(tuning.current_table() or none))
