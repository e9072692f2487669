"""A task's own options: the arguments of its functions, typed by their annotations or else by their defaults."""

from __future__ import annotations

import builtins
import re
import typing
from collections.abc import Callable, Mapping
from contextlib import suppress
from difflib import get_close_matches
from enum import Enum
from functools import partial
from inspect import Parameter, signature, unwrap
from pathlib import Path, PurePath
from typing import Any, NamedTuple, Optional

from hpcdl.train.config.fields import ConfigError, flag, format_list
from hpcdl.train.config.values import Words, convert, describe, format_value, parse_literal

POSITIONAL_COUNTS = {"model": 0, "data": 0, "metrics": 0, "optimizer": 1, "scheduler": 1, "save": 1}
POSITIONAL_COUNTS |= {"loss": 2, "measure": 2, "predict": 2, "strategy": 3}
"""How many arguments hpcdl passes by position to each function of a task, and to the class of --mode my.py:Class."""
SCHEDULER_ARGUMENTS = ("total_steps", "steps_per_epoch")
REQUIRED = Parameter.empty
SECRET_MARK = re.compile(r"""Annotated\[.*, *["']secret["'] *[],]""")
"""It is looked for in an annotation's text, as the annotation may name what is imported only for type checkers."""
SIGNATURES = {
    "model": "model(), which returns a torch.nn.Module",
    "data": "data(), which returns the training set and the test set",
    "loss": "loss(model, batch), which returns one number, such as criterion(model(batch[0]), batch[1])",
    "measure": "measure(model, batch), which returns a dict of numbers",
    "optimizer": "optimizer(parameters), which returns an optimiser; or name its argument model or named_parameters",
    "scheduler": "scheduler(optimizer), which returns a scheduler; it may also take total_steps and steps_per_epoch",
    "predict": "predict(model, batch), which returns the arguments of metrics() for one batch",
    "metrics": "metrics(predictions, targets) on the outputs of predict(), which returns a dict of numbers",
    "save": "save(directory), which writes files there",
}
"""How hpcdl calls each function of a task."""
LAUNCHER_OPTIONS = ("n", "np", "nproc", "nproc_per_node", "nnodes", "nodes", "ntasks", "num_processes", "num_gpus")
USE_LAUNCHER = "the launcher starts the ranks, as in mpiexec -n 2 hpcdl train ..."
OTHER_FRAMEWORKS = {
    "learning_rate": "lr",
    **dict.fromkeys(("gradient_accumulation_steps", "accumulate_grad_batches"), "micro_batch"),
    "per_device_train_batch_size": "micro_batch",
    "per_device_eval_batch_size": "eval_batch_size",
    "bf16": "precision bf16",
    "fp16": "precision fp16",
    "mixed_precision": "precision",
    **dict.fromkeys(("max_grad_norm", "gradient_clip_val"), "clip_norm"),
    "warmup_ratio": "warmup_steps",
    **dict.fromkeys(("num_train_epochs", "max_epochs"), "epochs"),
    "optim": "optimizer",
    "lr_scheduler_type": "schedule",
    **dict.fromkeys(("save_steps", "every_n_train_steps"), "checkpoint_every"),
    "save_total_limit": "keep_checkpoints",
    **dict.fromkeys(("resume_from_checkpoint", "ckpt_path"), "resume"),
    **dict.fromkeys(("eval_steps", "val_check_interval"), "eval_every"),
    **dict.fromkeys(("logging_steps", "log_every_n_steps"), "log_every"),
    **dict.fromkeys(("logging_dir", "default_root_dir"), "log_dir"),
    "logger": "report_to",
    "output_dir": "output",
    **dict.fromkeys(("metric_for_best_model", "load_best_model_at_end", "monitor"), "keep_best"),
    **dict.fromkeys(("early_stopping_patience", "patience"), "early_stopping"),
    **dict.fromkeys(("dataloader_num_workers", "num_workers"), "workers"),
    "dataloader_drop_last": "drop_last",
    "gradient_checkpointing": "activation_checkpointing",
    "torch_compile": "compile",
    "fsdp": "shard model",
    "accelerator": "device",
    **dict.fromkeys(("use_cpu", "no_cuda"), "device cpu"),
}
"""The options of Transformers and Lightning, each with hpcdl's option for the same purpose."""
MEANINGS = {
    "micro_batch": "It is the samples of one backward pass, and --batch-size those of a step of all ranks",
    "warmup_steps": "It counts steps; --warmup-epochs takes a fraction",
    "resume": "It continues from the folder or the checkpoint that --checkpoint names",
}
"""Explanations for those of hpcdl's options whose value means something else."""


class TaskOption(NamedTuple):
    """An argument of one or more of a task's functions. `annotation` is the type that its help and errors name."""

    name: str
    annotation: Any
    default: Any
    functions: tuple[str, ...]
    fallback: Any = None
    """A second type that is accepted if the first was only inferred: `dropout=0` may be given 0.1."""
    is_marked_secret: bool = False

    def convert(self, value: Any) -> Any:
        """Return typed words, or a file's value, in the option's type. Raise ConfigError if that is impossible."""
        for annotation in filter(None, (self.annotation, self.fallback)):
            with suppress(ValueError):
                return convert(value, annotation)
        if self.is_word(value):
            return parse_literal(value[0]) if isinstance(value, Words) else value
        hint = ", whose default gives the type unless it is annotated" if self.fallback else ""
        raise ConfigError(
            f"{flag(self.name)} must be {describe(self.annotation)}, got {format_value(value)}: it is an argument of "
            f"the task's {self.functions[0]}(){hint}",
            self.name,
        )

    def is_word(self, value: Any) -> bool:
        """Return whether a name is given where only the default suggests numbers, as in padding=0 or "same"."""
        word = value[0] if isinstance(value, Words) and len(value) == 1 else value
        if not (self.fallback and isinstance(word, str) and word.isidentifier()):
            return False
        items = self.default if type(self.default) in (list, tuple) else [self.default]
        if not items or any(type(item) not in (int, float) for item in items):
            return False
        with suppress(ValueError):
            convert(value, self.fallback)
            return False
        return True


def parameters_of(role: str, function: Callable[..., Any]) -> dict[str, Parameter]:
    """Return the arguments of a task's function that are options. `role` is its name in the task file."""
    try:
        parameters = [*signature(function).parameters.values()]
    except TypeError, ValueError:  # a function of C
        return {}
    if isinstance(function, type):
        for base in function.__mro__[1:-1]:  # a class may pass **options on
            if any(parameter.kind is parameter.VAR_KEYWORD for parameter in parameters) and "__init__" in vars(base):
                inherited = signature(vars(base)["__init__"]).parameters.values()
                names = {parameter.name for parameter in parameters}
                added = [
                    parameter
                    for parameter in inherited
                    if parameter.default is not parameter.empty and parameter.name not in names
                ]
                parameters += [
                    parameter.replace(kind=parameter.KEYWORD_ONLY)
                    for parameter in added
                    if parameter.kind is not parameter.POSITIONAL_ONLY
                ]
    options = {}
    for index, parameter in enumerate(parameters):
        is_keyword_only = parameter.kind is parameter.KEYWORD_ONLY
        is_extra = parameter.kind is parameter.POSITIONAL_OR_KEYWORD and index >= POSITIONAL_COUNTS.get(role, 0)
        if role == "scheduler" and parameter.name in SCHEDULER_ARGUMENTS:
            continue
        if role == "metrics" and parameter.default is REQUIRED and not is_keyword_only:
            continue
        if is_keyword_only or is_extra:
            options[parameter.name] = parameter
    return options


def bind(role: str, function: Callable[..., Any], options: Mapping[str, Any]) -> partial[Any]:
    """Return a task's function with those of the options that it takes."""
    return partial(function, **{name: options[name] for name in parameters_of(role, function) if name in options})


def task_options(functions: Mapping[str, Any]) -> dict[str, TaskOption]:
    """Return the options of a task's functions by name. Functions that share a name get the same value."""
    uses_by_name: dict[str, list[tuple[str, Parameter, Any]]] = {}
    for role, function in functions.items():
        if role in POSITIONAL_COUNTS and callable(function):
            for name, parameter in parameters_of(role, function).items():
                uses_by_name.setdefault(name, []).append((role, parameter, _annotation(function, parameter)))
    return {name: _make_option(name, uses) for name, uses in uses_by_name.items()}


def marked_secret(options: Mapping[str, TaskOption]) -> tuple[str, ...]:
    """Return the names of the options that are annotated as in `Annotated[str, "secret"]`."""
    return tuple(name for name, option in options.items() if option.is_marked_secret)


def check_names(
    options: Mapping[str, TaskOption], user_options: Mapping[str, Any], task: str, hpcdl_options: Mapping[str, Any] = {}
) -> None:
    """Raise ConfigError for a name that is not an option, or a required option that is missing.

    `hpcdl_options` are the names besides the task's from which a misspelt one is guessed.
    """
    if unknown := [name for name in user_options if name not in options]:
        flags = [flag(f"task.{name}" if name in hpcdl_options else name) for name in unknown]
        close = (
            []
            if unknown[0] in hpcdl_options
            else get_close_matches(unknown[0], [*options, *hpcdl_options], n=1, cutoff=0.75)
        )
        meaning = ""
        if (equivalent := OTHER_FRAMEWORKS.get(unknown[0])) and equivalent.split()[0] in hpcdl_options:
            close = [equivalent]
            meaning = f" {MEANINGS[equivalent]}" if equivalent in MEANINGS else ""
        available = f"its options are {', '.join(map(flag, sorted(options)))}" if options else "it has no options"
        if unknown[0] in LAUNCHER_OPTIONS:
            close, available = [], USE_LAUNCHER
        raise ConfigError(
            f"unrecognised option {format_list(flags, 'and')}: neither hpcdl train nor {task} has it; "
            f"{f'did you mean {flag(close[0])}?' if close else available}{meaning}",
            *unknown,
        )
    for name, option in options.items():
        if option.default is REQUIRED and name not in user_options:
            role = option.functions[0]
            hint = f": hpcdl calls {SIGNATURES[role]}" if POSITIONAL_COUNTS[role] and role in SIGNATURES else ""
            hint += hint and f". Rename {role} if it is a helper of your own"
            raise ConfigError(f"{task} requires {flag(name)}, an argument of its {role}(){hint}", name)


def _make_option(name: str, uses: list[tuple[str, Parameter, Any]]) -> TaskOption:
    """Merge the arguments of one name into an option. Its type is the first annotation, or else that of a default."""
    roles = tuple(role for role, _, _ in uses)
    defaults = [parameter.default for _, parameter, _ in uses]
    default = REQUIRED if any(value is REQUIRED for value in defaults) else defaults[0]
    is_marked = any(SECRET_MARK.search(str(annotation or parameter.annotation)) for _, parameter, annotation in uses)
    option = partial(TaskOption, name, default=default, functions=roles, is_marked_secret=is_marked)
    for _, parameter, annotation in uses:
        if annotation is not None:
            return option(Optional[annotation] if parameter.default is None else annotation)  # noqa: UP045
    example = next((value for value in defaults if value is not None and value is not REQUIRED), None)
    inferred = _inferred_type(example)
    if inferred is str or isinstance(example, PurePath):
        return option(inferred | None)
    return option(inferred, fallback=None if inferred is Any else Optional[_relaxed_type(example)])  # noqa: UP045


def _annotation(function: Callable[..., Any], parameter: Parameter) -> Any:
    """Return an argument's annotation; None if it has none, or names what the file imports only for type checkers."""
    annotation = parameter.annotation
    for _ in range(2):  # a quoted annotation under `from __future__ import annotations` is quoted twice
        if isinstance(annotation, str):
            namespace = getattr(unwrap(function), "__globals__", {})
            try:
                annotation = eval(annotation, {**vars(typing), **vars(builtins), "Path": Path, **namespace})
            except Exception:
                return None
    return None if annotation in (parameter.empty, Any, object) else annotation


def _inferred_type(example: Any) -> Any:
    """Return the type that a default stands for."""
    if type(example) in (list, tuple, set, frozenset):
        kinds = {_inferred_type(item) for item in example}
        inner = kinds.pop() if len(kinds) == 1 else float if kinds == {int, float} else Any
        container: Any = type(example)
        return container[inner, ...] if container is tuple else container[inner]
    if isinstance(example, PurePath):
        return Path
    return type(example) if type(example) in (bool, int, float, str, dict) or isinstance(example, Enum) else Any


def _relaxed_type(example: Any) -> Any:
    """Return the other types that code with such a default commonly takes, as in kernel_size=3 or (3, 5)."""
    if type(example) in (int, float):
        return float | tuple[int | float, ...]
    if type(example) in (list, tuple) and all(type(item) in (int, float) for item in example):
        return list[int | float] if type(example) is list else tuple[int | float, ...]
    return _inferred_type(example)
