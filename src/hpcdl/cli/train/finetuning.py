"""Adjust the options of the built-in task finetune to the command, its precision, and the run that it resumes."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpcdl.cli.collective_errors import Refused
from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.train.checkpoint.lookahead import query_resumed_state
from hpcdl.train.task.definition import BUILT_IN, Task
from hpcdl.utils.logs import logger

if TYPE_CHECKING:
    from mpi4py import MPI

    from hpcdl.train.config import TrainConfig

FROZEN_DTYPES = {"bf16": "bfloat16", "fp16": "float16"}
OF_EACH_COMMAND = ("show", "validation", "frozen_dtype", "legacy")
"""The options that an evaluation does not take over from the training."""


def _is_from_finetune(functions: Mapping[str, Any], name: str) -> bool:
    """Return whether the task's function `name` is the one defined in the built-in finetune.py.

    This also holds for a user's task that imports some functions of finetune and replaces others.
    """
    code = getattr(functions.get(name), "__code__", None)
    return code is not None and Path(code.co_filename).resolve() == BUILT_IN / "finetune.py"


def adoptable(functions: Mapping[str, Any], recorded: Mapping[str, Any]) -> dict[str, Any]:
    """Return those of a training's options that hpcdl evaluate takes over."""
    own = OF_EACH_COMMAND if _is_from_finetune(functions, "data") else ()
    return {name: value for name, value in recorded.items() if name not in own}


def scores_whole_file(task: Task, user_options: Mapping[str, Any]) -> bool:
    """Return whether hpcdl evaluate scores all of one file for the task finetune, so that it has no training set."""
    return _is_from_finetune(task.functions, "data") and bool(user_options.get("validation") or task.test is task.train)


def implied_options(
    functions: Mapping[str, Any],
    user_options: Mapping[str, Any],
    config: TrainConfig,
    comm: MPI.Intracomm,
    evaluates: bool,
) -> dict[str, Any]:
    """Return defaults for the options of the built-in task finetune that are not in `user_options` (a collective call).

    `functions` are the task's functions by name, such as model() and data(); if neither is finetune's, return {}. A
    resumed run keeps the dtype of its frozen weights. A new LoRA run in half precision keeps a half-precision model's
    frozen weights in that precision. hpcdl evaluate (`evaluates`) scores the --validation file.
    """
    has_model = _is_from_finetune(functions, "model")
    has_data = _is_from_finetune(functions, "data")
    implied = dict[str, Any]()
    if not (has_model or has_data):
        return {}
    from hpcdl.tasks import finetune, pretrained

    # The task options in the checkpoint that is resumed, or None for a new run.
    saved = query_resumed_state(config, comm, lambda state: state.get("run", {}).get("task_options", {}))
    # `legacy` parses and tokenises the data as version 0.3.0 did, with fewer checks, so that a run begun then resumes
    # on the same samples. Its checkpoints lack the key.
    if has_data and saved is not None and saved.get("legacy", True):
        logger.info("an earlier version began this run, which reads its data as that did; a new run checks more")
        implied["legacy"] = True
    if has_data and evaluates and user_options.get("validation"):
        implied["data"] = user_options["validation"]
    with raise_on_all_ranks(comm, Refused):
        if has_model and saved is not None:
            implied["frozen_dtype"] = saved.get("frozen_dtype", "float32")
            # A checkpoint from before --lora-alpha existed was trained with twice the LoRA rank, which must not change.
            alpha = 2 * user_options.get("lora", 0)
            if "lora_alpha" not in saved and user_options.get("lora_alpha") not in (None, alpha):
                raise Refused(f"--resume: the run began without --lora-alpha, so it has {alpha}: leave that out")
        elif has_model and user_options.get("lora") and config.precision in FROZEN_DTYPES:
            is_half = pretrained.half_dtype(user_options.get("model", finetune.MODEL))
            if is_half:
                implied["frozen_dtype"] = FROZEN_DTYPES[config.precision]
    return {name: value for name, value in implied.items() if name not in user_options}


def finished(task: Task, evaluates: bool) -> Task:
    """Apply the last adjustments to a loaded task, if it uses the data() of the built-in task finetune, and return it.

    `task.options` are later compared with those saved in a checkpoint, so options that may differ are removed from
    them. For hpcdl evaluate (`evaluates`), a task without a test set is scored on its training data.
    """
    if not _is_from_finetune(task.functions, "data"):
        return task
    # --show only logs a sample. An evaluation may also use other files, another dtype for the frozen weights, and the
    # current data reader where the training used the old one (--legacy).
    validation = task.options["validation"]
    unchecked = ["show"]
    if evaluates:
        unchecked += ["frozen_dtype", "legacy"]
    if evaluates and validation:
        unchecked += ["validation", "data"]
    task = replace(task, options={name: value for name, value in task.options.items() if name not in unchecked})
    if evaluates and not validation and task.test is None:
        logger.info("--data is too short to have a test set, so all of it is scored")
        return replace(task, test=task.train)
    if evaluates and not validation:
        logger.info("the end of --data is scored, as in training: --validation FILE scores a whole file")
    return task
