"""Samplers written for a data-parallel loop, which yield only their rank's samples."""

from __future__ import annotations

import numpy as np
from torch.utils.data import SubsetRandomSampler

from hpcdl.train.data.fingerprint import fingerprint
from hpcdl.train.data.order import Indices, SamplerOrder
from hpcdl.train.data.samples import Samples
from hpcdl.train.ranks.group import Group
from hpcdl.utils.logs import logger


def unite_shards(samples: Samples | None, group: Group) -> None:
    """Replace samplers that differ by rank with a shuffle of all their samples (a collective call).

    Samplers that repeat samples, or choose other ones in each epoch, are left to be refused.
    """
    sampler = samples.sampler if samples else None
    states = group.gather(sampler and sampler.initial["generators"])
    lacks_state = any(state is None for state in states)
    if samples is None or sampler is None or group.size == 1 or lacks_state:
        return
    sampler.restart(sampler.initial | {"generators": states[0]})
    if len(set(group.gather(fingerprint(samples.order(0, 0))))) == 1:
        return
    first, second = (group.gather(samples.order(0, epoch)) for epoch in (0, 1))
    indices = _union(first)
    length = len(samples.dataset)
    # Shards are made equally long by repeating or dropping fewer samples than there are ranks.
    are_shards = sum(map(len, first)) - len(indices) < group.size
    are_orders = all(np.array_equal(np.sort(order), indices) for order in first)
    is_fixed = np.array_equal(indices, _union(second))
    if not (are_shards or are_orders) or not (is_fixed or length - len(indices) < group.size):
        return
    if is_fixed and len(indices) < length:
        subset = SubsetRandomSampler(indices.tolist())
        samples.sampler = SamplerOrder(subset, samples.dataset, None, yields_batches=False)
        samples.length = len(indices)
    else:
        samples.sampler, samples.length = None, length
    batch_size = max(group.gather(samples.batch_size or 0))
    samples.batch_size = batch_size * (group.size if are_shards and sampler.replicas == 1 else 1) or None
    logger.info(
        "the sampler %s yields other indices on each rank: all their %d samples are shuffled together%s",
        sampler.name,
        samples.length,
        f", and the DataLoader's batch_size counts as {samples.batch_size} for all ranks" if batch_size else "",
    )


def _union(orders: list[Indices]) -> Indices:
    return np.unique(np.concatenate(orders))
