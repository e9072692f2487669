"""What a run reads, and which of its outputs would replace that.

A task's option that names a path may also be a mere name, or the task's own output. So it is refused only for what the
run would really replace, and the data may lie in the output folder.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hpcdl.comm.errors import any_problem
from hpcdl.torch.checkpoint.files import KEEP
from hpcdl.torch.checkpoint.folder import NAME, candidates, folder_of, names_checkpoint
from hpcdl.train.callbacks import Checkpointer, JsonLog, Output
from hpcdl.train.config.fields import flag
from hpcdl.train.export.output import WEIGHTS, unwrapped
from hpcdl.train.export.staging import LOGS, PRETRAINED_FILES, replaced_paths
from hpcdl.train.export.training_record import record_or_empty
from hpcdl.utils.overwrites import overwrite_problem, paths_in

if TYPE_CHECKING:
    from hpcdl.train.callbacks.base import RunState
    from hpcdl.train.task.definition import Task


def task_inputs(task: Task) -> dict[str, Any]:
    """Return what may name the files that a task reads, by the words for it in a message."""
    options = {**task.options, **task.arguments}
    return {"the task's file": task.path} | {f"the task's {flag(name)}": value for name, value in options.items()}


def protect_inputs(run: RunState) -> None:
    """Raise ValueError on all ranks if the run would overwrite what it reads (a collective call)."""
    comm = run.strategy.start_comm
    problem = None
    with suppress(OSError):  # the callbacks say why a folder is unusable
        problem = next(filter(None, _problems(run)), None) if comm.rank == 0 else None
    if problem := any_problem(comm, problem):
        raise ValueError(problem)


def _problems(run: RunState) -> Iterator[str | None]:
    """Yield an error message or None for each way in which the run writes."""
    pretrained = {"the pretrained model": _pretrained_paths(run)}
    inputs = task_inputs(run.task) | pretrained
    for callback in run.callbacks:
        if isinstance(callback, Output):
            folder = Path(callback.directory).resolve()
            label = f"--output {callback.directory}"
            yield overwrite_problem(label, [folder], pretrained | _inputs_that_are(folder, run))
            yield overwrite_problem(label, [folder / WEIGHTS, *replaced_paths(folder)], inputs, by_rename=True)
        elif isinstance(callback, Checkpointer):
            removable = _removable_checkpoints(Path(callback.folder))
            yield overwrite_problem(f"--checkpoint {callback.folder}", removable, inputs)
        elif isinstance(callback, JsonLog):
            yield overwrite_problem(f"--log-dir {callback.folder}", [callback.folder / "log.jsonl"], inputs)


def _pretrained_paths(run: RunState) -> list[Path]:
    """Return the folders that Transformers has loaded the model's parts from, and their files, which may be links."""
    names = {str(getattr(module, "name_or_path", "")) for module in unwrapped(run.model).modules()}
    folders = [*paths_in(sorted(names))]
    return [*folders, *(file for folder in folders for file in folder.glob("*"))]


def _inputs_that_are(folder: Path, run: RunState) -> dict[str, Any]:
    """Return the task's options that name the output folder itself, unless they did so before it had anything to read.

    That is the case in --model cnn --output cnn, also when the command is repeated or resumed.
    """
    inputs = {}
    for name, value in {**run.task.options, **run.task.arguments}.items():
        if any(path.resolve() == folder for path in paths_in(value)):
            recorded = record_or_empty(folder).task_options
            is_read = recorded[name] != value if name in recorded else not run.resumed_from and _has_files(folder)
            if is_read:
                inputs[f"the task's {flag(name)}"] = value
    return inputs


def _has_files(folder: Path) -> bool:
    """Return whether the folder holds any file but logs, checkpoints and hidden ones.

    In the working directory only a model counts: it has the task's file too, and "." is a usual default for the data.
    """
    if folder == Path.cwd():
        return any((folder / name).exists() for name in PRETRAINED_FILES)
    files = (path for path in folder.rglob("*") if path.is_file() and not NAME.fullmatch(path.parent.name))
    return any(not path.name.startswith((".", *LOGS)) for path in files)


def _removable_checkpoints(path: Path) -> list[Path]:
    """Return the checkpoints that saving to this path may remove. A named one is kept, with all later ones."""
    if names_checkpoint(path):
        checkpoints = [other for other in candidates(folder_of(path)) if other.name < path.resolve().name]
    else:
        checkpoints = candidates(path)
    return [checkpoint for checkpoint in checkpoints if not (checkpoint / KEEP).exists()]
