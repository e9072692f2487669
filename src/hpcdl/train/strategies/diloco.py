"""DiLoCo: local SGD with an outer Nesterov step, whose exchanges overlap the next steps."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

import hpcdl
from hpcdl.sgd import DiLoCo
from hpcdl.torch.finite import is_finite
from hpcdl.torch.objects import check_consistent
from hpcdl.train.config import DiLoCoConfig
from hpcdl.train.progress import Figures
from hpcdl.train.strategies.averaging import AveragingStrategy
from hpcdl.train.strategies.base import State
from hpcdl.train.sums.algorithm import algorithm_of
from hpcdl.train.sums.compressed_updates import byte_figures, byte_sums, compression_settings, update_compression


class DiLoCoStrategy(AveragingStrategy):
    """Each rank takes steps of its own, while `hpcdl.sgd.DiLoCo` exchanges the model's fragments in turn."""

    name = "diloco"
    averaging: DiLoCo

    def make_averaging(self) -> DiLoCo:
        """Return `hpcdl.sgd.DiLoCo`."""
        mode = self.config.mode
        assert isinstance(mode, DiLoCoConfig)
        names = ("every", "fragments", "delay", "outer_lr", "outer_momentum", "mixing")
        options: dict[str, Any] = {name: value for name in names if (value := getattr(mode, name)) is not None}
        options["compress"] = update_compression(self.config, momentum=0.0)  # the outer optimiser has the momentum
        return DiLoCo(self.model, self.comm, algorithm=algorithm_of(mode.algorithm), **options)

    def pooled(self, counts: list[float]) -> list[float]:
        """Return the sums over all ranks if each step waits for all of them anyway, else this rank's counts."""
        if self.averaging.delay:
            return counts
        sums: list[float] = hpcdl.allreduce(np.array(counts, np.float64), self.comm).tolist()
        return sums

    def begin_epoch(self, epoch: int) -> None:
        """Also pass the epoch to the compression."""
        super().begin_epoch(epoch)
        self.averaging.begin_epoch(epoch)

    def settle(self) -> None:
        """Give all ranks the consensus. Their difference is not measured, as that would send the model twice more."""
        self.averaging.settle()
        self._share_counters()

    def spread(self) -> float:
        """Return the largest difference between ranks. Equal hashes save sending the parameters over a slow link."""
        are_equal = check_consistent(self.model.named_parameters(), self.comm) is None
        return 0.0 if are_equal and all(map(is_finite, self.model.parameters())) else super().spread()

    def epoch_figures(self, mine: Mapping[str, float]) -> Figures:
        """Add the compression ratio."""
        figures = super().epoch_figures(mine)
        self.averaging.wait()
        if sums := byte_sums(self.averaging.compression):
            figures["ratio"] = byte_figures(sums | {"seconds": 0.0})["ratio"]
        return figures

    @property
    def summary(self) -> str:  # type: ignore[override]
        """The outer step's settings, for the run's output."""
        averaging = self.averaging
        phrases = [
            f"outer step {self._interval}",
            f"all-reduce {averaging.algorithm}",
            f"fragments {averaging.fragments}",
        ]
        phrases += [
            f"delay {averaging.delay}",
            f"outer lr {averaging.outer_lr:g}",
            f"outer momentum {averaging.outer_momentum:g}",
        ]
        phrases += [] if averaging.mixing is None else [f"mixing {averaging.mixing:g}"]
        return ", ".join([*phrases, str(averaging.compression)] if averaging.compression else phrases)

    def settings(self, common: dict[str, Any]) -> dict[str, Any]:
        """Add the fragments and the compression. The delay and the outer optimiser's rates may change on a resume."""
        added = {"fragments": self.averaging.fragments} | compression_settings(self.averaging.compression)
        return super().settings(common) | added

    def state(self) -> State:
        """Return the state, with this rank's pending exchanges and residuals in its per-rank part."""
        state = super().state()
        state.per_rank["diloco"] = state.replicated.pop("own")
        return state

    def load_state(self, replicated: dict[str, Any], per_rank: dict[str, Any] | None) -> None:
        """Resume; another number of ranks starts from the consensus and the outer optimiser's state."""
        super().load_state(replicated | {"own": per_rank and per_rank["diloco"]}, per_rank)
