"""Find the listed algorithms that can run on these ranks, so that one list serves a sweep over several layouts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from hpcdl.arrays.host import ITEMSIZES
from hpcdl.cli.bench.gpu import ON_GPU
from hpcdl.cli.bench.host_cases import BenchOptions, timed_algorithm
from hpcdl.cli.collective_errors import Refused
from hpcdl.collectives.catalogue import AUTO, entry_of
from hpcdl.collectives.custom_file import names_file
from hpcdl.comm.errors import any_problem
from hpcdl.comm.waits import watched
from hpcdl.errors import HpcdlError

if TYPE_CHECKING:
    from mpi4py import MPI


def check_names(names: Sequence[str]) -> None:
    """Raise Refused for a name that is no algorithm's."""
    for name in (name for name in names if name != AUTO and not names_file(name)):
        try:
            entry_of(name)
        except ValueError as error:
            raise Refused(f"--algorithms {name}: {error}") from error


def serving(comm: MPI.Intracomm, options: BenchOptions, sizes: Sequence[int]) -> tuple[BenchOptions, dict[str, str]]:
    """Return the options with only the algorithms that serve at all sizes, and why each other is left out.

    This is a collective call, in which a user's function is proved at each size.
    """
    reasons = {name: _why_not(comm, options, name, sizes) for name in options.algorithms}
    left_out = {name: reason for name, reason in reasons.items() if reason}
    return options._replace(algorithms=[name for name in options.algorithms if name not in left_out]), left_out


def refusal(left_out: Mapping[str, str]) -> Refused:
    """Return the error for a list in which nothing can run."""
    return Refused("; ".join(f"--algorithms {name}: {reason}" for name, reason in left_out.items()))


def _why_not(comm: MPI.Intracomm, options: BenchOptions, name: str, sizes: Sequence[int]) -> str | None:
    """Return why a call by this algorithm would be refused, or None. All ranks get the same."""
    from hpcdl.comm.channel import channel
    from hpcdl.runtime.compile.selection import requested_algorithm
    from hpcdl.runtime.compile.signature import Signature

    kind = "device" if options.buffers in ON_GPU else "private"
    position = channel(comm).position
    compared_names = []
    problem = None
    try:
        for nbytes in sizes:
            shape = (nbytes // ITEMSIZES[options.dtype],)
            call = Signature("allreduce", options.dtype, shape, None, options.op, timed_algorithm(name), 0, None, kind)
            compared_names.append(requested_algorithm(call, position)[1])
    except (ValueError, HpcdlError) as error:
        problem = " ".join(str(error).split())
    if problem := any_problem(comm, problem):
        return problem
    if any(other != compared_names for other in watched(comm).allgather(compared_names)):
        return "its schedule differs between the ranks"
    return None
