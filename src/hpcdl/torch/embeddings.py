"""What the routes of gradients share about embeddings, of which a batch uses few rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hpcdl.torch.checksums import INTEGERS

MOST_ROWS = 1 / 4
"""If a step needs more than this part of the rows, to send them apart from their table does not pay."""
MOST_NODES = 64
"""How many nodes of autograd's graph are searched for the output layer."""
COMPARED_BYTES = 1 << 20
"""Rows are compared in blocks that stay in the cache."""


def embeddings_of(module: nn.Module) -> dict[Tensor, bool]:
    """Return the weights of the module's embeddings, each with whether it is tied: another layer has it too."""
    owned = [(part, each) for part in module.modules() for _, each in nn.Module.named_parameters(part, "", False)]
    owners = Counter(id(each) for _, each in owned)
    weights = [each for part, each in owned if isinstance(part, nn.Embedding)]
    tables = [weight for weight in weights if weight.ndim == 2 and weight.numel()]
    return {each: owners[id(each)] > 1 for each in tables}


def changed_rows(new: Tensor, old: Tensor) -> Tensor:
    """Return 1 for each row whose bits differ."""
    changed = np.zeros(len(old), np.uint8)
    count = max(1, COMPARED_BYTES // old[0].nbytes)
    a, b = (each.detach().view(INTEGERS[each.element_size()]).numpy() for each in (new, old))
    for first in () if new is old else range(0, len(old), count):
        rows = slice(first, first + count)
        changed[rows] = (a[rows] != b[rows]).any(1)
    return torch.from_numpy(changed)


def padding(count: int) -> int:
    """Return what rounds a count up to one of few values, by at most an eighth: each length needs a plan."""
    return -count % (1 << max(0, count.bit_length() - 4))


def edges_to_leaves(root: Any) -> Iterator[tuple[Any, int, Any]]:
    """Yield the nearest nodes but lookups that give a leaf a gradient, with its place in their results and its node."""
    nodes = [] if root is None else [root]
    for node in nodes:
        for place, (following, _) in enumerate(() if node.name() == "EmbeddingBackward0" else node.next_functions):
            if isinstance(getattr(following, "variable", None), Tensor):
                yield node, place, following
            elif following is not None and len(nodes) < MOST_NODES and following not in nodes:
                nodes.append(following)
