"""Federated averaging with --same-result, which gives the same bits on any number of ranks."""

from __future__ import annotations

from typing import Any

from torch import nn

from hpcdl.sgd import ExactFederatedAveraging
from hpcdl.sgd.federated.clients import Numbers
from hpcdl.torch.objects import broadcast_parameters
from hpcdl.train.ranks.consistency import hash_line
from hpcdl.train.strategies.federated import FederatedStrategy, Schedule


class ExactFederatedStrategy(FederatedStrategy):
    """The rounds are those of `hpcdl.sgd.ExactFederatedAveraging`. Its checkpoints are those of its base class."""

    allows_rank_data = False
    is_reproducible = True
    averaging: ExactFederatedAveraging

    @property
    def random_stream(self) -> int:
        """The same for all ranks, as each client has its own seed."""
        return 0

    def make_averaging(self, model: nn.Module, clients: list[Numbers], **options: Any) -> ExactFederatedAveraging:
        """Return an averaging that sums the clients' updates exactly."""
        if self.among:  # the averaging cannot broadcast among survivors
            broadcast_parameters(model, self.start_comm)
        options |= {"audit": getattr(self.mode, "audit", 0.0), "among": self.among}
        return ExactFederatedAveraging(model, clients, self.task.mean_loss, self.comm, **options)

    def start(self) -> None:
        """Add the exact sums to the summary."""
        self.summary += ", exact sums"

    def _train_client(
        self, round_number: int, schedule: Schedule, client: int, batches: list[Numbers]
    ) -> tuple[float, ...]:
        """Train a client, and append its skipped steps to the result, which is sent to all ranks with its update."""
        self._overflows = 0
        return *super()._train_client(round_number, schedule, client, batches), self._overflows

    def _max_overflows(self) -> int:
        return int(max((skipped for *_, skipped in self.averaging.outcomes.values()), default=0))

    def report(self, seconds: float) -> tuple[list[str], str | None]:
        """Add a hash of the model, which is the same for any number of ranks."""
        lines, problem = super().report(seconds)
        return [*lines, hash_line(self.module)], problem
