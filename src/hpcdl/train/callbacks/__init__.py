"""Callbacks that follow a run's steps: evaluation, logs, checkpoints, stopping and output."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING

from hpcdl.train.callbacks.base import Callback
from hpcdl.train.callbacks.checkpoints import Checkpointer, Divergence, Preemption
from hpcdl.train.callbacks.communication import Communication
from hpcdl.train.callbacks.evaluation import EarlyStopping, Evaluator
from hpcdl.train.callbacks.logs import JsonLog, TensorBoard
from hpcdl.train.callbacks.outputs import KeepBest, Output
from hpcdl.train.callbacks.trackers import ReportTo

if TYPE_CHECKING:
    from hpcdl.train.config import TrainConfig

__all__ = ["Callback", "Checkpointer", "JsonLog", "KeepBest", "Output", "Preemption"]


def make_callbacks(config: TrainConfig, user_callbacks: Iterable[Callback]) -> list[Callback]:
    """Return the callbacks that the configuration asks for, together with the user's.

    Those that save come last, so that a checkpoint includes the other callbacks' state after that step.
    """
    callbacks: list[Callback] = [Divergence(), Communication()]
    is_guessed = ":" not in (config.keep_best or "")
    if config.eval_every:
        callbacks.append(Evaluator(config.eval_every))
    if config.output is not None:
        callbacks.append(
            KeepBest(config.output, *config.monitor, is_guessed=is_guessed)
            if config.keep_best
            else Output(config.output)
        )
    if config.early_stopping:
        callbacks.append(EarlyStopping(config.early_stopping, *config.monitor, is_guessed=is_guessed))
    if config.log_dir is not None:
        callbacks += [JsonLog(config.log_dir), TensorBoard(config.log_dir)]
    if config.report_to:
        callbacks.append(ReportTo(config.report_to.split(",")))
    for callback in user_callbacks:
        if not isinstance(callback, Callback):
            raise TypeError(f"callbacks must be instances of hpcdl.train.Callback, got {callback!r}")
        callbacks.append(callback)
    if config.checkpoint is not None:
        callbacks += [Preemption(config.checkpoint), Checkpointer(config.checkpoint, config.checkpoint_every)]
    return callbacks
