"""The released classes of the modes in which ranks or clients take steps of their own: facades over the strategies."""

from __future__ import annotations

from typing import Any

from hpcdl.compat.train_classes.trainer import OfStrategy, Trainer
from hpcdl.train.config import ElasticConfig, FederatedConfig, GossipConfig, LocalConfig
from hpcdl.train.task.definition import Task


class _Averaging:
    """The attribute `averaging`, which a subclass may replace."""

    def __get__(self, trainer: Trainer | None, kind: type) -> Any:
        return self if trainer is None else trainer.strategy.averaging

    def __set__(self, trainer: Trainer, averaging: Any) -> None:
        trainer.strategy.averaging = averaging


class Averaged(Trainer):
    """Ranks that are averaged at intervals; their consensus is evaluated and saved. A subclass sets `averaging`."""

    averaging: Any = _Averaging()

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **{"mode": LocalConfig()} | options)


class Local(Averaged):
    """Local SGD: each rank trains on its own, and all ranks average their parameters at intervals.

    - `every`: the number of steps between two averages.
    """

    def __init__(self, *args: Any, every: int = 8, algorithm: str = "binary_blocks", **options: Any) -> None:
        super().__init__(*args, mode=LocalConfig(every=every, algorithm=algorithm), **options)


class Pairs(Averaged):
    """Gossip: each rank trains on its own, and averages its parameters with one other rank, chosen at random.

    - `every`: the number of steps between two averages.
    """

    def __init__(self, *args: Any, every: int = 1, **options: Any) -> None:
        super().__init__(*args, mode=GossipConfig(every=every), **options)


class Elastic(Averaged):
    """EASGD: each rank trains on its own, and is pulled towards a common centre.

    - `every`: the number of steps between two averages.
    - `moving_rate`: how far the centre moves towards the mean. A rank moves by this divided by the number of ranks.
    """

    def __init__(
        self,
        *args: Any,
        every: int = 10,
        moving_rate: float = 0.9,
        algorithm: str = "binary_blocks",
        **options: Any,
    ) -> None:
        mode = ElasticConfig(every=every, moving_rate=moving_rate, algorithm=algorithm)
        super().__init__(*args, mode=mode, **options)


class Federated(Trainer):
    """Federated averaging. An epoch ends with the round that completes a training set's worth of samples.

    `batch_size` is a client's. `FederatedConfig` describes the other keywords.
    """

    averaging: Any = _Averaging()
    dropped: Any = OfStrategy("dropped")

    def __init__(
        self,
        task: Task,
        *args: Any,
        clients: int = 20,
        skew: str = "none",
        batch_size: int = 32,
        algorithm: str = "binary_blocks",
        fraction: float = 0.5,
        local_epochs: int = 1,
        drop_out: float = 0.0,
        **options: Any,
    ) -> None:
        rounds: dict[str, Any] = {"fraction": fraction, "local_epochs": local_epochs, "drop_out": drop_out}
        mode = FederatedConfig(clients=clients, skew=skew, algorithm=algorithm, **rounds)
        super().__init__(task, *args, batch_size=batch_size, mode=mode, **options)

    @property
    def seen(self) -> int:
        """The samples since the last complete epoch."""
        return self._run.progress.samples % len(self.task.train)
