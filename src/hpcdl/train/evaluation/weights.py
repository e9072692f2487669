"""Loads a trained model's weights into the task's model, from a checkpoint or from what --output has written."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from torch import nn

from hpcdl.comm.errors import raise_on_all_ranks
from hpcdl.comm.waits import watched
from hpcdl.torch.checkpoint import CheckpointError, load_content, read_newest
from hpcdl.torch.checkpoint.kinds import core
from hpcdl.torch.optim.average import MovingAverage
from hpcdl.torch.optim.fast_import import light
from hpcdl.train.checkpoint.lookahead import query_state
from hpcdl.train.export.output import WEIGHTS, plain_name, unwrapped
from hpcdl.train.export.training_record import TrainingRecord, read_record, record_of_checkpoint

if TYPE_CHECKING:
    from mpi4py import MPI

ADAPTER, CONFIG = "adapter_config.json", "config.json"
ADAPTER_SCALE_SETTINGS = ("r", "lora_alpha", "use_rslora")
"""The settings of an adapter that its weights are multiplied by."""


class Loaded(NamedTuple):
    """Where the weights are from. Only a checkpoint knows its step."""

    path: Path
    step: int | None = None

    def __str__(self) -> str:
        return f"model {self.path}" if self.step is None else f"{self.path} of step {self.step}"


def read_training(path: Path, comm: MPI.Intracomm, *, is_optional: bool = False) -> TrainingRecord:
    """Return how the model that `load_weights` finds was trained (a collective call).

    Raise CheckpointError, on all ranks, if the record cannot be read, unless it `is_optional`.
    """
    if not _is_output(path, comm):
        return query_state(path, comm, record_of_checkpoint) or TrainingRecord()
    record = TrainingRecord()
    with raise_on_all_ranks(comm, CheckpointError):
        try:
            record = read_record(path) if comm.rank == 0 else record
        except ValueError as error:
            if not is_optional:
                raise ValueError(f"{error}: pass the training's seed and options, and --allow data") from error
    shared: TrainingRecord = watched(comm).bcast(record)
    return shared


def _is_output(path: Path, comm: MPI.Intracomm) -> bool:
    """Return whether a folder has a model, as opposed to checkpoints (a collective call)."""
    with raise_on_all_ranks(comm, CheckpointError):
        is_output = comm.rank == 0 and any((path / name).exists() for name in (ADAPTER, CONFIG, WEIGHTS))
        if comm.rank == 0 and not path.is_dir():
            raise CheckpointError(f"--from {path}: there is no such folder")
    return bool(watched(comm).bcast(is_output))


def load_weights(path: Path, model: nn.Module, comm: MPI.Intracomm, *, allows_other_base: bool = False) -> Loaded:
    """Load a folder's model, else its newest checkpoint, or the checkpoint that is named (a collective call).

    Raise CheckpointError, on all ranks, if there is none or it is of another model.
    """
    if _is_output(path, comm):
        with raise_on_all_ranks(comm, CheckpointError):
            try:
                _load_output(path, unwrapped(model))
                if comm.rank == 0 and not allows_other_base:
                    _require_same_base(path, unwrapped(model))
            except Exception as error:
                raise ValueError(f"--from {path}: {' '.join(str(error).split())}") from error
        return Loaded(path)
    content = read_newest(path, False, comm)
    if content is None:
        raise CheckpointError(f"--from {path} has neither a checkpoint nor a model that --output has written")
    saved = content.parts.get("sampler")
    run = saved.get("run", {}) if isinstance(saved, dict) else {}
    average = light(MovingAverage)(model.parameters(), run["ema"]) if run.get("ema") else None
    with _frozen_as_saved(model, content.parts["model"]):
        checkpoint = load_content(content, {"model": model, "optimizer": [None, average]}, comm)
    if average:  # as the run evaluated it
        average.apply()
    return Loaded(checkpoint.path, checkpoint.step)


@contextmanager
def _frozen_as_saved(model: nn.Module, saved: Mapping[str, Any]) -> Iterator[None]:
    """Inside, frozen weights have a checkpoint's dtype, which may be that of another --precision."""
    dtypes = {core(name): getattr(tensor, "dtype", None) for name, tensor in saved.items()}
    changed = []
    for name, parameter in model.named_parameters():
        dtype = dtypes.get(core(name))
        if not parameter.requires_grad and parameter.is_floating_point() and dtype and dtype.is_floating_point:
            changed.append((parameter, parameter.dtype))
            parameter.data = parameter.data.to(dtype)
    try:
        yield
    finally:
        for parameter, dtype in changed:
            parameter.data = parameter.data.to(dtype)


def _require_same_base(folder: Path, model: Any) -> None:
    """Raise ValueError if an adapter was trained on a base model of another name."""
    if hasattr(model, "peft_config"):
        saved_base = json.loads((folder / ADAPTER).read_bytes()).get("base_model_name_or_path")
        current_base = _adapter_config(model).base_model_name_or_path
        names_differ = saved_base and current_base and saved_base != current_base
        if names_differ and os.path.realpath(saved_base) != os.path.realpath(current_base):
            raise ValueError(
                f"its adapter was trained on the base model {saved_base}, and the task has {current_base}: use that "
                "one, or pass --allow data if it has only been moved"
            )


def _adapter_config(model: Any) -> Any:
    return model.peft_config.get("default") or next(iter(model.peft_config.values()))


def _load_output(folder: Path, model: Any) -> None:
    """Load what `save_output` has written: an adapter, a model of Transformers, or plain safetensors."""
    has_adapter = hasattr(model, "peft_config")
    if has_adapter != (folder / ADAPTER).exists() and (has_adapter or not (folder / CONFIG).exists()):
        holder = "the task's model" if has_adapter else "the folder"
        raise ValueError(f"only {holder} has an adapter: pass the training's options")
    if has_adapter:
        import peft

        saved = peft.load_peft_weights(str(folder), device="cpu")
        current = peft.get_peft_model_state_dict(model)
        if differing := sorted(saved.keys() ^ current.keys()):
            raise ValueError(f"only one of its adapter and the task's has {differing[0]}: pass the training's options")
        saved_config = json.loads((folder / ADAPTER).read_bytes())
        for name in filter(saved_config.__contains__, ADAPTER_SCALE_SETTINGS):
            if saved_config[name] != (actual := getattr(_adapter_config(model), name, saved_config[name])):
                raise ValueError(
                    f"its adapter has {name} {saved_config[name]}, the task's {actual}: pass the training's options"
                )
        peft.set_peft_model_state_dict(model, saved)
    elif hasattr(model, "save_pretrained") and hasattr(model, "from_pretrained"):
        # Its files may be sharded, lack tied weights, and have other names than the model's.
        model.load_state_dict(type(model).from_pretrained(str(folder)).state_dict())
    else:
        try:
            from safetensors.torch import load_file
        except ImportError as error:
            raise ValueError("reading it needs safetensors: pip install 'hpcdl[train]'") from error
        names = {plain_name(model, name): name for name in model.state_dict()}
        model.load_state_dict({names.get(name, name): tensor for name, tensor in load_file(folder / WEIGHTS).items()})
