"""The two modes with servers, which differ in when the servers apply the gradients that arrive."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import torch
from mpi4py import MPI
from torch import nn

from hpcdl.sgd import DelayCompensation, staleness_aware
from hpcdl.sgd.server.scheduling import Order, asynchronous, softsync_group, with_backups
from hpcdl.train.config import BackupWorkersConfig, ConfigError, ParameterServerConfig, TrainConfig
from hpcdl.train.strategies.own_steps import has_users_optimizer
from hpcdl.train.strategies.server import ServedStrategy

if TYPE_CHECKING:
    from hpcdl.train.task.definition import Task

STRENGTHS = {"constant": 0.04, "adaptive": 2.0}
"""The default strengths of delay compensation: Zheng et al. 2016, arXiv 1609.08326, section 6."""
DECAY = 0.95


class ParameterServerStrategy(ServedStrategy):
    """Asynchronous SGD: workers fetch parameters and push gradients, and none waits for another."""

    name = "parameter-server"
    asynchronous = True

    def __init__(self, task: Task, config: TrainConfig, comm: MPI.Intracomm) -> None:
        assert isinstance(config.mode, ParameterServerConfig)
        mode = self.mode = config.mode
        mode.check_ranks(comm.size)
        self._fetch_every = mode.fetch_every or 1
        self._push_every = mode.push_every or 1
        gradients = softsync_group(mode.softsync, comm.size - mode.servers)
        super().__init__(task, config, comm, servers=mode.servers, gradients=gradients, summed=self._push_every)
        self._strength = mode.compensation or STRENGTHS.get(mode.compensate or "", 0.0)
        phrases = [_pluralise(self.servers, "server"), _pluralise(self.workers, "worker")]
        phrases += [
            f"fetch every {_pluralise(self._fetch_every, 'step')}",
            f"push every {_pluralise(self._push_every, 'step')}",
        ]
        phrases += [f"{gradients} gradients per update"] * (gradients > 1)
        phrases += [f"staleness bound {mode.staleness_bound}"] * (mode.staleness_bound is not None)
        phrases += [f"warm start of {_pluralise(mode.warm_start, 'gradient')}"] * bool(mode.warm_start)
        phrases += ["learning rate divided by staleness"] * bool(mode.stale_rate)
        phrases += [f"{mode.compensate} delay compensation {self._strength:g}"] * bool(self._strength)
        self.summary = ", ".join(phrases)

    def decisions(self) -> tuple[Callable[[range, bool], Order], dict[str, Any]]:
        """Apply gradients as they arrive. Each worker clips its own."""
        mode = self.mode
        decay = DECAY if self.mode.compensate == "adaptive" else None
        bound = math.inf if mode.staleness_bound is None else mode.staleness_bound
        return asynchronous(bound, mode.softsync, mode.warm_start), {
            "servers": mode.servers,
            "n_fetch": self._fetch_every,
            "n_push": self._push_every,
            "rate": staleness_aware if mode.stale_rate else None,
            "compensate": DelayCompensation(self._strength, decay) if self._strength else None,
        }

    def start(self) -> None:
        """Refuse the options that need a learning rate, if the optimiser has none."""
        super().start()
        if math.isnan(self.learner.lr) and (self.mode.stale_rate or self._fetch_every > 1):
            option = "--stale-rate" if self.mode.stale_rate else "--fetch-every"
            name = type(self.learner.optimizer).__name__
            raise ConfigError(f"{option} requires a learning rate, but that of {name} is None")

    def _base_optimizer(self, module: nn.Module) -> torch.optim.Optimizer:
        """Replace a default momentum by twice the learning rate, as asynchrony acts like momentum.

        On MNIST-5k, 3 workers reached 67 to 80 % in 10 epochs with momentum 0.9, and 94.6 % in 8 epochs this way.
        """
        optimizer = super()._base_optimizer(module)
        recipe = self.recipe
        if not has_users_optimizer(self) and recipe.momentum is None:
            for group in optimizer.param_groups:
                if group.get("momentum"):
                    group |= {"momentum": 0.0, "lr": group["lr"] * (1 if recipe.lr else 2)}
        return optimizer


class BackupWorkersStrategy(ServedStrategy):
    """Synchronous SGD in which rank 0 makes each step of the first gradients that arrive."""

    name = "backup-workers"

    def __init__(self, task: Task, config: TrainConfig, comm: MPI.Intracomm) -> None:
        assert isinstance(config.mode, BackupWorkersConfig)
        config.mode.check_ranks(comm.size)
        self.backups = config.mode.backups
        super().__init__(task, config, comm, servers=1, gradients=comm.size - 1 - self.backups)
        self.summary = f"1 server, {_pluralise(self.workers, 'worker')}, {self.backups} of them backups"

    def decisions(self) -> tuple[Callable[[range, bool], Order], dict[str, Any]]:
        """Drop late gradients. The server clips the mean of the others."""
        return with_backups(self.backups), {"by_version": True, "clip_update_norm": self.config.clip_norm}


def _pluralise(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"
