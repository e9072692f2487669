"""The seed and the task's options with which the model in an output folder was trained."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from hpcdl.logs import logger

FILE, FORMAT = ".hpcdl-training.json", "hpcdl-training-1"


def write_record(folder: Path, seed: int, task_options: Mapping[str, Any]) -> None:
    """Write the record into a folder."""
    record = {"format": FORMAT, "seed": int(seed), "task_options": task_options}
    (folder / FILE).write_text(json.dumps(record, default=str) + "\n", encoding="utf-8")


def read_record(folder: Path) -> dict[str, Any]:
    """Return `seed` and `task_options`, as in a checkpoint's description of its run; nothing without a record."""
    try:
        record = json.loads((folder / FILE).read_bytes())
        if record["format"] != FORMAT:
            raise ValueError(f"its format is {record['format']}, and this hpcdl reads {FORMAT}")
        return {"seed": record["seed"], "task_options": dict(record["task_options"])}
    except FileNotFoundError:  # releases up to 0.7.0 wrote none
        return {}
    except (OSError, ValueError, LookupError, TypeError) as error:
        logger.warning("%s cannot be read, so the seed and the options are not checked: %r", folder / FILE, error)
        return {}
