"""Compare the arguments and errors of a call that is made of several collectives, quickly if all is well."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

from hpcdl.comm.errors import raise_on_all_ranks, require_equal
from hpcdl.errors import MismatchError

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.comm.channel import Channel


@cache
def _runtime() -> tuple[Any, Any, Any]:
    """Import on first use: that starts MPI, which a data loader's worker must not."""
    from hpcdl.comm.agreement import agree
    from hpcdl.comm.channel import channel
    from hpcdl.runtime.plan import finish

    return channel, agree, finish


class Agreement:
    """The ranks in one call. Each method is collective, and costs one check if all is well."""

    def __init__(self, comm: MPI.Comm | None, call: str) -> None:
        channel, self._agree, self._finish = _runtime()
        self.channel: Channel = channel(comm)
        self._prefix = f"{call} with "

    def are_equal(self, arguments: str) -> bool:
        """Return whether all ranks pass this text. Raise MismatchError if one is in another call."""
        try:
            self._finish(self._agree(self.channel, self._prefix + arguments))
        except MismatchError as mismatch:
            if mismatch.table and all(row.startswith(self._prefix) for row in mismatch.table):
                return False
            raise
        return True

    def raise_any(self, error: Exception | None, kind: type[Exception] = TypeError) -> None:
        """Raise `kind` on all ranks if any has an error."""
        if not self.are_equal("an error" if error else "no error") or error:
            self._raise_gathered(error, kind)

    def require_equal(self, label: str, value: object) -> None:
        """Raise MismatchError on all ranks unless they pass the same value."""
        if not self.are_equal(f"the {label} {value!r}"):
            require_equal(self.channel.wire, label, value)

    def require_root(self, root: int, error: Exception | None = None) -> None:
        """Raise on all ranks unless they name the same, valid root, and none has an error."""
        if not self.are_equal("an error" if error else f"the root {root!r}") or error:
            require_equal(self.channel.wire, "root", root)
            self._raise_gathered(error, TypeError)
        if not 0 <= root < self.channel.size:
            raise ValueError(f"root {root} is not a rank of the communicator, which has {self.channel.size}")

    def _raise_gathered(self, error: Exception | None, kind: type[Exception]) -> None:
        with raise_on_all_ranks(self.channel.wire, kind):
            if error:
                raise error
