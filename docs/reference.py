"""The tables of docs/reference, from the docstrings: `make reference` writes them, and a test holds them true."""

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
    "hpcdl": "Which collectives can I call on NumPy, torch and CuPy arrays?",
    "hpcdl.torch": "What is there for a PyTorch loop of my own?",
    "hpcdl.compress": "Which classes [compress gradients](../compression.md)?",
    "hpcdl.sgd": "Which classes train [asynchronously](../asynchronous.md) or [otherwise](../beyond-synchronous.md)?",
    "hpcdl.survive": "What do I call to [continue without lost ranks](../fault-tolerance.md)?",
    "hpcdl.collectives": "What do I use to [write, prove and time an algorithm](../how-to/write-your-own.md)?",
}
MORE = {
    "hpcdl": ("running.plan.Plan", "running.plan.Work", "choosing.choice.Explanation"),
    "hpcdl.torch": ("backend.options",),
}
DATA = {
    "METHODS": "The names that `make` and `hpcdl train --compress` take.",
    "COLLECTIVES": "The names allreduce, reduce_scatter, allgather, reduce and broadcast.",
    "ALGORITHMS": "Each `Algorithm` by its name.",
    "CALM": "The `Trouble` in which no rank is late or slow.",
    "Step": "A `Send`, a `Reduce` or a `Copy`.",
    "Round": "The steps that a rank starts together and then waits for.",
    "Nodes": "The ranks of each node.",
    "Function": "An algorithm: yields the rounds of one rank, and returns the span that it holds reduced.",
}
"""What has no docstring at run time."""


def public(module: str) -> dict[str, Any]:
    """By name; modules have pages of their own."""
    found = {name: getattr(import_module(module), name) for name in import_module(module).__all__}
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
    return f"| `{name}{'' if name.startswith(('running', 'choosing')) else call(thing)}` | {sentence} |"


def page(module: str) -> str:
    """The file."""
    head = [f"# {module}", "", PAGES[module], f"`help({module}.NAME)` and the site (`make docs`) have the details.", ""]
    return "\n".join([*head, "| name | purpose |", "|---|---|", *(row(*each) for each in public(module).items()), ""])


def details(module: str) -> str:
    """What the site adds to it: whole docstrings, and methods."""
    lines = [".. automodule:: hpcdl.api\n"] if module == "hpcdl" else []
    for name, thing in public(module).items():
        if name in DATA and type(thing) is not type:
            lines.append(f".. py:data:: {module}.{name}\n\n   {DATA[name]}\n")
        elif isinstance(thing, type):
            lines.append(f".. autoclass:: {module}.{name}\n   :members:\n")
        else:
            lines.append(f".. autofunction:: {module}.{name}\n")
    return "\n".join(["\n## Details\n\n```{eval-rst}", *lines, "```\n"])


if __name__ == "__main__":
    mpi4py.rc.initialize = False
    for each in PAGES:
        (HERE / f"{each.removeprefix('hpcdl.')}.md").write_text(page(each), encoding="utf-8")
