"""Compares the data of the ranks. Each loads its part of a batch by index, so all must hold the same samples."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from typing import Any

from torch import Tensor, strided

from hpcdl.data import DataError
from hpcdl.train.data.batches import Batches, Loading
from hpcdl.train.data.fingerprint import digest
from hpcdl.train.data.indexed import IndexedBatches
from hpcdl.train.data.samples import Samples
from hpcdl.train.ranks.group import Group

LIKELY_CAUSES = (
    "Every rank builds the data itself. The usual causes are classes or words numbered in the order of a set, files "
    "in a folder's order (sort both), and a split, a shuffle or random data without a seed (seed it)"
)
OPT_IN = "If the difference is meant or harmless, pass --allow data"
COMPARED_SAMPLES = 32
"""How many samples of each data set are compared at most."""
COMPARED_BYTES = 64 << 20
"""Data in memory up to this size is also compared whole, which takes about 0.1 s."""


def require_equal_epochs(train: Batches, group: Group) -> None:
    """Raise DataError on all ranks if their epochs have different numbers of steps (a collective call).

    Ranks that take their steps together would otherwise wait for each other forever.
    """
    reports = group.gather((None if train.samples.is_stream else train.steps_per_epoch, train.samples.length))
    if rank := _first_differing_rank([steps for steps, _ in reports]):
        raise DataError(
            f"all ranks must have the same data: rank {rank} has {reports[rank][1]} training samples, rank 0 has "
            f"{reports[0][1]}. {LIKELY_CAUSES}"
        )


def require_same_data(
    train: Batches | None,
    test: Samples | None,
    group: Group,
    workers: int | None,
    test_batch: int,
    *,
    allows_rank_data: bool = False,
) -> None:
    """Raise DataError on all ranks if their data differ (a collective call).

    `workers` replaces the number of workers of the test DataLoader, and `test_batch` is the size of its batches. With
    `allows_rank_data`, each rank may have its own training samples, as it always may in a stream.
    """
    if group.size == 1:
        return
    differences = []
    if isinstance(train, IndexedBatches) and not allows_rank_data:
        differences.append(_difference("training", train, group))
    elif train:
        differences.append(_difference_in_targets(train, group))
    if test and not test.is_stream:
        loading = Loading(
            lambda epoch: test_batch, is_training=False, workers=test.workers if workers is None else workers
        )
        differences.append(_difference("test", IndexedBatches(test, loading), group))
    if any(differences):
        raise DataError(f"the ranks' data differ: {'; '.join(filter(None, differences))}. {LIKELY_CAUSES}. {OPT_IN}")


def _difference(name: str, batches: IndexedBatches, group: Group) -> str | None:
    """Describe how the data set `name` of some rank differs from that of rank 0, or return None."""
    lengths = group.gather(len(batches.samples))
    if rank := _first_differing_rank(lengths):
        return f"rank {rank} has {lengths[rank]} {name} samples, rank 0 has {lengths[0]}"
    samples = batches.samples
    reports = group.gather((samples.bounded_fingerprint(COMPARED_BYTES), samples.loader is None))
    rank = _first_differing_rank([checksum for checksum, _ in reports])
    is_covered = all(map(all, reports))  # a DataLoader's sampler or collator may still differ
    if not (rank or is_covered):
        rank = _rank_with_other_samples(batches, group)
    return f"rank {rank} has other {name} samples than rank 0" if rank else None


def _rank_with_other_samples(batches: IndexedBatches, group: Group) -> int | None:
    """Return the first rank that loads other values than rank 0, apart from random augmentation."""
    with closing(batches.sample_digests(COMPARED_SAMPLES)) as passes:
        samples = next(passes)
        random_fields = set[str]()
        reloads = 0
        while _first_differing_rank(group.gather(_digest_without(samples, random_fields))):
            # A few samples may well be flipped the same way twice, so they take several passes.
            if reloads >= COMPARED_SAMPLES:
                random_fields.update(*group.gather(_fields_of_process(batches, samples)))
                return _first_differing_rank(group.gather(_digest_without(samples, random_fields)))
            # No seed reaches some augmentations. The fields that they change also differ when a rank reloads them.
            random_fields.update(*group.gather(_changed_fields(samples, next(passes))))
            reloads += max(group.gather(len(samples)))
    return None


def _fields_of_process(batches: IndexedBatches, samples: list[dict[str, str]]) -> set[str]:
    """Return the names of the fields that differ even in a new worker of the same rank, such as a process id."""
    # The dataset may not work in a worker.
    with suppress(Exception), closing(batches.sample_digests(COMPARED_SAMPLES, in_worker=True)) as passes:
        reloaded = next(passes)
        return _changed_fields(samples, [new or old for old, new in zip(samples, reloaded, strict=True)])
    return set()


def _digest_without(samples: list[dict[str, str]], names: set[str]) -> str:
    """Return one checksum of the samples' fields, apart from those with these names."""
    return digest([sorted(item for item in fields.items() if item[0] not in names) for fields in samples])


def _changed_fields(samples: list[dict[str, str]], reloaded: list[dict[str, str]]) -> set[str]:
    """Return the names of the fields that have another checksum in some reloaded sample."""
    return {name for old, new in zip(samples, reloaded, strict=True) for name, _ in old.items() ^ new.items()}


def _difference_in_targets(batches: Batches, group: Group) -> str | None:
    """Report equal inputs with other classes in the first samples, which ranks with their own samples never have."""
    labelled = [_labelled_inputs(probe.full_batch[1]) for probe in batches.probes]
    inputs = group.gather([digests[0] for digests in labelled if digests])
    classes = group.gather([digests[1] for digests in labelled if digests])
    rank = _first_differing_rank(classes)
    if rank and not _first_differing_rank(inputs):
        return f"rank {rank} has the same training inputs as rank 0, but other labels"
    return None


def _labelled_inputs(batch: Any) -> tuple[str, str] | None:
    """Return checksums of a batch's floating-point inputs and of its class labels; None without such inputs."""
    fields = [batch[key] for key in sorted(batch, key=str)] if isinstance(batch, Mapping) else batch
    if not isinstance(fields, list | tuple):
        return None
    tensors = [field for field in fields if isinstance(field, Tensor) and field.layout == strided]
    inputs = [tensor for tensor in tensors if tensor.is_floating_point() and tensor.ndim > 1]
    labels = [tensor for tensor in tensors if not tensor.is_floating_point() and tensor.ndim == 1]
    rows = {digest(row) for row in inputs[0].unbind()} if inputs else set()
    return (digest(inputs), digest(labels)) if len(rows) > 1 else None  # a mask may be equal in all rows


def _first_differing_rank(values: Sequence[Any]) -> int | None:
    return next((rank for rank, value in enumerate(values) if value != values[0]), None)
