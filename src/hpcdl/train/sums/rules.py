"""The rules that turn options into dtypes, loss scaling and other settings, shared by all strategies."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import torch

from hpcdl.compress.updates import UpdateCompression
from hpcdl.torch.ddp.hooks import spans_nodes
from hpcdl.torch.optim.scaler import GradScaler
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.config import TrainConfig

WIRE_DTYPES = {"fp32": None, "bf16": "bfloat16", "fp16": "float16"}
"""The default communication dtype between nodes, by precision."""


def independence(config: TrainConfig) -> bool | None:
    """Return --independent as the argument of a `ShardedOptimizer`."""
    value = getattr(config.mode_options, "independent", "auto")
    return None if value == "auto" else value in ("on", True)


def loss_scaler(
    config: TrainConfig, comm: MPI.Intracomm, scaler_class: type[GradScaler] = GradScaler, **options: Any
) -> GradScaler | None:
    """Return loss scaling that these ranks share, if the precision needs it."""
    return scaler_class(comm, **options) if config.precision == "fp16" else None


def gradient_dtype(config: TrainConfig, algorithm: Any = None) -> str | None:
    """Return the 16-bit dtype in which gradients travel between nodes, or None if they keep their own.

    That is --wire-dtype, or else the dtype of --precision, unless the run compresses or has a named algorithm.
    `algorithm` is one that a resumed run has kept.
    """
    wire_dtype, configured_algorithm, method = (
        getattr(config.mode_options, name, None) for name in ("wire_dtype", "algorithm", "compress")
    )
    keeps_dtype = configured_algorithm or algorithm or method
    return wire_dtype or (None if keeps_dtype else WIRE_DTYPES[config.precision])


def torch_dtype(name: str | None) -> torch.dtype | None:
    """Return torch's dtype of this name, or None for None."""
    return getattr(torch, name) if name else None


def gradient_rounding(config: TrainConfig, comm: MPI.Intracomm) -> UpdateCompression | None:
    """Return what sends gradients in the 16 bits of --precision, for a mode that would compress them as updates.

    It has no residuals, so it adds nothing to a checkpoint. None on one node, and if --wire-dtype has decided.
    """
    dtype = gradient_dtype(config)
    if not dtype or getattr(config.mode_options, "wire_dtype", None) or not spans_nodes(comm):
        return None
    rounding = UpdateCompression(wire_dtype=torch_dtype(dtype))
    rounding.keeps_residuals = False
    return rounding


def report_idle_ranks(batch: int, micro_batch: int | None, ranks: int) -> None:
    """Log that ranks are idle if a global batch has fewer micro-batches or samples than there are ranks."""
    if (count := -(-batch // (micro_batch or 1))) < ranks:
        parts = f"{count} micro-batches of {micro_batch}" if micro_batch else f"{count} samples"
        logger.info("%d of %d ranks are idle: a global batch of %d is only %s", ranks - count, ranks, batch, parts)
