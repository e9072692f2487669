"""Notice a rank that has skipped an optimiser step alone, and would run a batch ahead of the others from then on."""

from __future__ import annotations

from hpcdl.errors import MismatchError, in_step
from hpcdl.torch.ddp.agreement import GlobalStatus, Status


class Skips:
    """Counts how often a rank has cleared unreduced gradients and computed new ones, for the ranks to compare."""

    def __init__(self) -> None:
        self._unreduced: set[int] = set()
        self._count = 0
        self._is_cleared = False

    def cleared(self) -> None:
        """Note the optimiser's `zero_grad`, which may zero in place."""
        self._is_cleared = bool(self._unreduced)

    def on_gradient(self, parameter_id: int, *, is_added: bool) -> None:
        """Note a gradient of a parameter. Unless it `is_added` to the last, that was set to None."""
        if self._is_cleared or (parameter_id in self._unreduced and not is_added):
            self._count = self._count + 1
            self._is_cleared = False
            self._unreduced = set()
        self._unreduced.add(parameter_id)

    def report(self, _: object, status: Status) -> None:
        """Report the count, unless this rank has no gradients, as after `join`."""
        if self._unreduced and not self._is_cleared and any(status.usage):
            status.most_discards = status.fewest_discards = self._count

    def compare(self, _: object, global_status: GlobalStatus) -> None:
        """Raise MismatchError on all ranks if their counts differ, and count from zero."""
        self._count = 0
        self._is_cleared = False
        self._unreduced = set()
        if (ahead := global_status.most_discards - global_status.lowest.fewest_discards) > 0:
            raise in_step(
                MismatchError(
                    f"a rank has skipped {ahead} optimiser step(s) that another has not, so it is at a later batch. "
                    "Call optimizer.synchronize() before a GradScaler or a test for NaN decides on the step, and "
                    "step under optimizer.skip_synchronize()"
                )
            )
