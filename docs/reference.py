"""Write docs/reference/api and the pages on the options from the source. `make reference` runs it."""

from __future__ import annotations

import inspect
import re
from importlib import import_module
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import mpi4py

HERE = Path(__file__).resolve().with_name("reference")
PAGES = {
    "hpcdl": "Which collectives and messages can I use on NumPy, torch and CuPy arrays?",
    "hpcdl.torch": "What is there for a PyTorch loop of my own?",
    "hpcdl.train": "What do I call to [train a task from Python](../../trainer/from-python.md)?",
    "hpcdl.compress": "Which classes [compress gradients](../../survey/compression.md)?",
    "hpcdl.sgd": "Which classes implement the [other modes of training](../../survey/modes.md)?",
    "hpcdl.survive": "What do I call to [continue without failed ranks](../../survey/failed-ranks.md)?",
    "hpcdl.collectives": "What do I use to [write, prove and time an algorithm](../../collectives/your-own.md)?",
    "hpcdl.data": "How does [a loop of my own](../../survey/large-batches.md) split its batches among the ranks?",
    "hpcdl.tasks": "How do I load the images that [the tutorial](../../tutorial/first-training.md) trains on?",
    "hpcdl.testing": "How does [a test](../../testing.md) start a program on ranks?",
}
MORE = {
    "hpcdl": ("runtime.plan.Plan", "runtime.plan.Work", "tuning.choice.Explanation"),
    "hpcdl.torch": ("backend.options",),
    "hpcdl.data": ("DataError", "Share", "part", "shares"),
    "hpcdl.tasks": ("images.ImageSet", "images.Part", "images.load"),
}
INTERNAL = {
    "Plan": ("steps", "enter", "interrupt"),
    "Work": ("go_on", "drive", "is_neglected"),
    "GradScaler": ("take_part", "follow"),
}
"""Methods that only other parts of hpcdl call."""
DATA = {
    "METHODS": "The names that `make` and `hpcdl train --compress` take.",
    "MODES": "The name of the `Trainer` subclass of each `--mode` but `diloco`, which has none. `fit` runs every mode.",
    "COLLECTIVES": "The names allreduce, reduce_scatter, allgather, reduce and broadcast.",
    "ALGORITHMS": "Each `Algorithm` by its name.",
    "CALM": "The `Trouble` in which no rank is late or slow.",
    "Step": "A `Send`, a `Reduce` or a `Copy`.",
    "Round": "The steps that a rank starts together and then waits for.",
    "Nodes": "The ranks of each node.",
    "Function": "An algorithm: yields the rounds of one rank, and returns the span that it holds reduced.",
}
"""What has no docstring at run time."""
RULES = "Rules common to all collectives:"
"""The line of the package's docstring from which its page repeats it."""
OPTIONS_HEAD = """\
# Options of hpcdl train

Which options does `hpcdl train [TASK] [OPTIONS]` take? `hpcdl train --help-all` and the site (`make docs`) list them.
Each is a flag, a key of the [configuration file](#the-configuration-file), and a field of a dataclass in
`hpcdl.train.config`. Some [cannot be combined](combinations.md). A switch is turned off by `--resume false` or
`--no-resume`.
"""
OPTIONS_TAIL = """\
## The configuration file

`--config run.toml` reads [TOML](https://toml.io). Keys are flags without the leading dashes, with `-` or `_`. Flags
override the file. Paths are relative to the current directory. Unknown keys and wrong types are refused.

```toml
task = "task.py"      # unless the command line names one
max_steps = 2000
lr = 3e-4
schedule = "linear"
checkpoint = "checkpoints"
resume = true
hidden = 512          # an option of the task
```

A file that names no task may put the task's options into a table `[task]`.

## Options of a task

Each argument of a task's functions is an option, and `hpcdl train task.py --help` lists them, with the
docstring's sentence that names each in backticks. One without a default is required.
The annotation gives the type, or else the default does.

| type | typed as |
|---|---|
| `bool` | `--augment`, `--no-augment`, or `--augment false` (also `no`, `off`, `0`) |
| `int`, `float` | `--hidden 512`, `--dropout 1e-2`; without an annotation, any number or tuple of numbers |
| `str`, `Path` | as it is: `--version 1.10` stays `"1.10"` |
| `list[int]`, `tuple[int, ...]` | `--sizes 1,2,3`, `--sizes 1 2 3` or `--sizes "[1, 2, 3]"` |
| `Literal[...]`, an `Enum` | one of its values |
| `int \\| None` | `--limit None` |
| none (the default is `None`) | a Python literal, or else a text |

If an argument has the name of one of hpcdl's options:

| flag | goes to |
|---|---|
| {forwarded} | both |
| {yielding} | the task; hpcdl's is `--hpcdl.NAME`, or the key in the file |
| any other | hpcdl; the task if hpcdl would refuse it, as it would `--split 0.8` |
| `--task.NAME` | the task, always |

Unless both get it, the command says which does.

## Secrets

A secret appears as `***` in outputs, checkpoints, logs, trackers, messages and the help. It is not compared, so you may
renew it before a resume. These are secret:

- An option that is marked in any of the task's functions, as in `def data(login: Annotated[str, "secret"] = "")`.
  In Python, write `Task(..., secrets=("login",))`.
- An option or a dict's key with a word such as `key`, `token`, `password`, `secret`, `auth` or `pat` in its name, and a
  text with a setting of such a name, as in `Server=host;Pwd=PASSWORD` or `?token=TOKEN`. A whole number is secret only
  if the word is the last, so `key_size` is not. The rule errs towards hiding: `hpcdl evaluate` asks for `pad_token`
  again if it has a default, and a resume does not notice a new one. Rename such an option.
- The password in a URL, as in `postgres://me:PASSWORD@host`, and a token such as `hf_...`, `ghp_...` or `Bearer TOKEN`.

What your own code prints or saves is not filtered. Other users of a node can read a command line, so prefer `--config`
or an environment variable.
"""
COMBINATIONS_HEAD = """\
# Options that cannot be combined

Which [options](train-options.md) of `hpcdl train` exclude each other? The command and `TrainConfig` refuse these pairs
before the run starts. They also refuse an option without the mode, compression method or schedule that it belongs to.
"""


def public(module: str) -> dict[str, Any]:
    """By name; modules have pages of their own."""
    found = {name: getattr(import_module(module), name) for name in vars(import_module(module)).get("__all__", ())}
    found |= {name: resolve_name(f"{module}.{name}") for name in MORE.get(module, ())}
    return {name: each for name, each in found.items() if not inspect.ismodule(each)}


def call(thing: Any) -> str:
    """Its arguments, without their types."""
    if isinstance(thing, type) and issubclass(thing, Exception):
        return ""
    bare = [each.replace(annotation=each.empty) for each in inspect.signature(thing).parameters.values()]
    return re.sub(r"=<[^=]*>", "=...", str(inspect.Signature([each for each in bare if each.name != "self"])))


def row(name: str, thing: Any) -> str:
    """Its name, its signature and the first sentence of its docstring."""
    if name in DATA and type(thing) is not type:
        return f"| `{name}` | {DATA[name]} |"
    first = " ".join((inspect.getdoc(thing) or "").partition("\n\n")[0].split())
    sentence = re.split(r"(?<=\.) (?=[A-Z`])", first)[0].replace("|", "\\|")
    return f"| `{name}{'' if name.startswith(('runtime', 'tuning')) else call(thing)}` | {sentence} |"


def page(module: str) -> str:
    """The file."""
    head = [f"# {module}", "", PAGES[module], f"`help({module}.NAME)` has the details.", ""]
    names = public(module)
    forms = {f"{form}{name}" for name in names if f"plan_{name}" in names for form in ("i", "plan_")}
    table = ["| name | purpose |", "|---|---|", *(row(*each) for each in names.items() if each[0] not in forms), ""]
    _, heading, rules = (import_module(module).__doc__ or "").partition(RULES)
    return "\n".join([*head, *([heading + rules] if heading else []), *table])


def details(module: str) -> str:
    """What the site adds to it: whole docstrings, and methods."""
    lines = []
    for name, thing in public(module).items():
        if name in DATA and type(thing) is not type:
            lines.append(f".. py:data:: {module}.{name}\n\n   {DATA[name]}\n")
        elif isinstance(thing, type):
            hidden = (
                f"   :exclude-members: {', '.join(INTERNAL[thing.__name__])}\n" if thing.__name__ in INTERNAL else ""
            )
            lines.append(f".. autoclass:: {module}.{name}\n   :members:\n{hidden}")
        else:
            lines.append(f".. autofunction:: {module}.{name}\n")
    return "\n".join(["\n## Details\n\n```{eval-rst}", *lines, "```\n"])


def options_page() -> str:
    """Return the page on hpcdl train's options."""
    from hpcdl.cli.train.argv import YIELDING
    from hpcdl.cli.train.resolve import FORWARDED
    from hpcdl.train.config.fields import flag

    forwarded, yielding = (", ".join(f"`{flag(name)}`" for name in names) for names in (FORWARDED, YIELDING))
    return "\n".join([OPTIONS_HEAD, OPTIONS_TAIL.format(forwarded=forwarded, yielding=yielding)])


def options_details() -> str:
    """Return what the site adds to it: every option, from the configuration dataclasses."""
    from hpcdl.cli.train.parser import EPILOG, groups, help_of
    from hpcdl.train.config.fields import flag

    lines = [""]
    for title, choices, options in groups():
        lines += [f"## {title.capitalize()}", ""]
        lines += [*(f"- `{name}`: {text}" for name, text in choices.items()), ""] if choices else []
        lines += ["| option | meaning |", "|---|---|"]
        lines += [f"| `{f'{flag(each.name)} {each.rule.metavar}'.strip()}` | {help_of(each)} |" for each in options]
        lines.append("")
    status = EPILOG.removeprefix("Exit status: ")
    return "\n".join([*lines, "## Exit status", "", status])


def combinations_page() -> str:
    """Return the page of the options that cannot be combined, from the table that the errors come from."""
    from hpcdl.train.config.combinations import REFUSED

    rows: dict[tuple[str, str], list[str]] = {}
    for one, others in REFUSED.items():
        for other, why in others.items():
            rows.setdefault((other, why), []).append(f"`--{one}`")
    joined: dict[tuple[str, str], list[str]] = {}
    for (other, why), ones in rows.items():
        joined.setdefault((", ".join(ones), why), []).append(f"`--{other}`")
    table = [f"| {', '.join(others)} | {ones} | {why} |" for (ones, why), others in joined.items()]
    return "\n".join([COMBINATIONS_HEAD, "| option | not with | reason |", "|---|---|---|", *table, ""])


if __name__ == "__main__":
    mpi4py.rc.initialize = False
    for each in PAGES:
        (HERE / "api" / f"{each.removeprefix('hpcdl.')}.md").write_text(page(each), encoding="utf-8")
    (HERE / "train-options.md").write_text(options_page(), encoding="utf-8")
    (HERE / "combinations.md").write_text(combinations_page(), encoding="utf-8")
