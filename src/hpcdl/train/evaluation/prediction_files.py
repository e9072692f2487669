"""Writes the outputs of a task's `predict` for the whole test set to a file."""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import torch

from hpcdl.train.evaluation.predictions import ARRAYS, join_predictions, members_of


def write_predictions(file: Path, outputs: Sequence[tuple[Any, int]]) -> None:
    """Write what `predict` returned for each batch, given with its number of samples.

    A .pt file gets them joined as for `metrics`, and any other a line of JSON for each sample. Raise ValueError if
    they cannot be divided by sample.
    """
    batches = [output for output, _ in outputs]
    samples = [count for _, count in outputs]
    are_tuples = all(isinstance(batch, tuple) for batch in batches)
    predictions: Any = join_predictions(batches if are_tuples else [(batch,) for batch in batches], samples)
    predictions = predictions if are_tuples else predictions[0]
    if file.suffix == ".pt":
        torch.save(predictions, file)
        return
    rows = _split_by_sample(predictions, sum(samples)) if samples else []
    with file.open("w", encoding="utf-8") as lines:
        for row in rows:
            print(json.dumps(_to_json(row), ensure_ascii=False), file=lines)


def _split_by_sample(value: Any, samples: int) -> Any:
    """Return a sequence with an item for each sample."""
    if value is None:
        return [None] * samples
    if isinstance(value, (*ARRAYS, list)) and len(value) == samples:
        return value
    members = members_of(value)
    is_plain_list = isinstance(value, list) and not all(isinstance(item, ARRAYS) and item.ndim for item in value)
    if not members or is_plain_list:
        raise ValueError(
            f"predict() has returned {len(value)} rows for {samples} samples: define predict(model, batch) with a row "
            "for each sample, or write a .pt file"
        )
    rows = zip(*(_split_by_sample(member, samples) for member in members.values()), strict=True)
    return [*rows] if isinstance(value, list | tuple) else [dict(zip(members, row, strict=True)) for row in rows]


def _to_json(value: Any) -> Any:
    """Return lists, dicts, strings and numbers. JSON has no NaN, so what is not finite is null."""
    if isinstance(value, (*ARRAYS, np.generic)):
        return _to_json(value.tolist())
    if isinstance(value, list | tuple):
        return [*map(_to_json, value)]
    if (members := members_of(value)) is not None:
        return {str(key): _to_json(member) for key, member in members.items()}
    return None if isinstance(value, float) and not math.isfinite(value) else value
