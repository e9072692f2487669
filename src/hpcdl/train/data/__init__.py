"""A task's samples as global batches that are the same for any number of ranks."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from torch.utils.data import DataLoader

from hpcdl.data import DataError
from hpcdl.train.data.batches import Batches, GlobalBatch, Loading, MicroBatch
from hpcdl.train.data.fingerprint import fingerprint
from hpcdl.train.data.indexed import IndexedBatches
from hpcdl.train.data.order import is_bare
from hpcdl.train.data.samples import Samples
from hpcdl.train.data.streamed import StreamedBatches
from hpcdl.train.ranks.group import Group, SingleRankGroup
from hpcdl.utils.logs import logger

__all__ = ["Batches", "GlobalBatch", "Loading", "MicroBatch", "Samples", "make_batches", "open_batches"]


class _Task(Protocol):
    @property
    def train(self) -> Samples: ...

    def batch_size(self, requested_size: int | None, /) -> int: ...


def make_batches(
    task: _Task,
    config: Any,
    data_rank: int,
    data_size: int,
    *,
    batch_size: int | Callable[[int], int] | None = None,
    micro_batch: int | None = None,
    group: Group | None = None,
    on_demand: bool = False,
    lockstep: bool = True,
    even_shares: bool = False,
) -> Batches:
    """Return one rank's training batches; a collective call of `group`. Raise DataError if they cannot be made.

    - `batch_size` (a number, or a function of the epoch) and `micro_batch` replace those of the configuration.
    - `group`: the ranks that share each batch. With it, samplers and streams that differ among them are noticed.
    - `on_demand`: any micro-batch can be asked for; the rank then only decides which are prefetched.
    - `even_shares`: a batch is first split among the ranks, and then each rank's part into micro-batches.
    - `lockstep`: the ranks may meet in every step, to check that a stream ends on all of them together.
    """
    samples = task.train
    size = batch_size or task.batch_size(config.batch_size)
    batch_size_in = size if callable(size) else lambda epoch: size
    loading = Loading(
        batch_size_in,
        data_rank,
        data_size,
        micro_batch or config.micro_batch,
        config.seed,
        drop_last=bool(config.drop_last or samples.drop_last),
        keep_batches=batch_size_in(0) == samples.batch_size,
        workers=samples.workers if config.workers is None else config.workers,
        prefetch=config.prefetch,
        on_demand=on_demand,
        even_shares=even_shares,
    )
    _log_ignored_loader_settings(samples, loading)
    if loading.prefetch and not loading.workers:
        logger.info("--prefetch has no effect without workers: add --workers")
    return open_batches(samples, loading, group or SingleRankGroup(), lockstep=lockstep)


def open_batches(samples: Samples, loading: Loading, group: Group, *, lockstep: bool, notes: bool = True) -> Batches:
    """Return indexed or streamed batches, as the samples require; a collective call."""
    if samples.is_stream:
        return StreamedBatches(samples, loading, group, lockstep=lockstep, notes=notes)
    if (sampler := samples.sampler) and group.size > 1:
        sampler.restart(sampler.initial | {"generators": group.gather(sampler.initial["generators"])[0]})
        if len(set(group.gather(fingerprint(samples.order(loading.seed, 0))))) > 1:
            raise DataError(
                f"the sampler {sampler.name} yields other indices on each rank: let it yield those of all ranks, "
                "as hpcdl splits each batch, or use torch's DistributedSampler. If its indices come from a random "
                "split, seed that; if from a set, sort it"
            )
    return IndexedBatches(samples, loading)


def require_plain_iter(samples: Samples | None) -> None:
    """Raise DataError if the samples come in a subclass of DataLoader with an `__iter__` of its own."""
    if samples and samples.loader is not None and type(samples.loader).__iter__ is not DataLoader.__iter__:
        raise DataError(
            f"{type(samples.loader).__name__}.__iter__ cannot be called, as each rank loads its own part of a batch: "
            "move what it does to the batches into collate_fn or loss(), and return a plain DataLoader. "
            "--allow data skips it"
        )


def _log_ignored_loader_settings(samples: Samples, loading: Loading) -> None:
    """Log each setting of the task's DataLoader that is replaced or ignored."""
    loader = samples.loader
    batch_size = loading.batch_size(0)
    if loader is None:
        return
    if samples.is_unbatched:
        logger.info(
            "the DataLoader has batch_size=None: its items are taken for samples, in lists of up to %d", batch_size
        )
    elif getattr(loader.batch_sampler, "batch_size", None) == 1 and batch_size != 1:
        shuffled = ", shuffled" if is_bare(loader) else ""
        logger.info(
            "the DataLoader has torch's default batch_size of 1: the global batch size is %d%s", batch_size, shuffled
        )
    elif samples.batch_size not in (None, batch_size):
        setting = "batch_size" if loader.batch_size else "batch_sampler's batches"
        logger.info("the global batch size %d replaces the DataLoader's %s", batch_size, setting)
    elif samples.sampler and (replicas := samples.sampler.replicas) > 1:
        logger.info(
            "the global batch size is %d: the DataLoader's batch_size times num_replicas=%d", batch_size, replicas
        )
    context = loader.multiprocessing_context
    if loading.workers and context is not None and context.get_start_method() != "fork":
        logger.info("the DataLoader's multiprocessing_context is not used: under MPI, workers are forked")
    if loading.workers and not loader.in_order:
        logger.info("the DataLoader's in_order=False is not used: all ranks need the batches in the same order")
