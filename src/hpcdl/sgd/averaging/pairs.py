"""The random pairs of gossip, computed from the seed alone."""

import numpy as np


def matching(size: int, step: int, seed: int = 0) -> list[int]:
    """Return each rank's gossip partner in this step. With an odd number of ranks, one is paired with itself.

    The pairing is uniformly random, and depends only on the arguments, so all ranks compute the same one.
    """
    order = np.random.default_rng([seed, step]).permutation(size).tolist()
    partners = list(range(size))
    for one, other in zip(order[0::2], order[1::2], strict=False):
        partners[one], partners[other] = other, one
    return partners
