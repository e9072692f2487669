"""Record the interface of a release, or check that the importable hpcdl still offers it.

    python surface.py dump > COMMIT.json     records it; set PYTHONPATH=export/src for another commit
    python surface.py check COMMIT.json      prints what is missing, then the count; status 1 if anything is

Covered: the names in __all__ of the documented modules and a few documented paths, their parameters (name, position,
required or not), public methods and fields; each command's flags and choices; the environment variables.
Not covered: behaviour, defaults, attributes set in __init__, and what a function does with **keywords.
"""

import argparse
import inspect
import json
import sys
from collections.abc import Iterator
from importlib import import_module
from typing import Any

import mpi4py

mpi4py.rc.initialize = False

MODULES = [
    "",
    ".torch",
    ".torch.backend",
    ".compress",
    ".sgd",
    ".survive",
    ".collectives",
    ".train",
    ".testing",
    ".horovod",
]
PATHS = [
    "data.shares",
    "data.part",
    "logs.configure",
    "tasks.images.load",
    "running.plan.Plan",
    "running.plan.Work",
    "choosing.choice.Explanation",
    "collectives.algorithms.ring.ring",
    "collectives.draw.drawn",
    "collectives.draw.evenly",
    "collectives.draw.svg",
]
"""Used in the docs or examples of a release, but listed in no __all__."""
ABSENT = object()


def find(path: str) -> Any:
    """Return what `from module import name` gives, or ABSENT."""
    module, _, name = path.rpartition(".")
    try:
        return getattr(import_module(module), name)
    except (ImportError, AttributeError):
        return ABSENT


def parameters(thing: Any) -> dict[str, Any]:
    try:
        every = [each for each in inspect.signature(thing).parameters.values() if each.name != "self"]
    except (TypeError, ValueError):
        return {}
    named = [each for each in every if each.kind not in (each.VAR_POSITIONAL, each.VAR_KEYWORD)]
    return {
        "positional": [each.name for each in named if each.kind != each.KEYWORD_ONLY],
        "keywords": [each.name for each in named if each.kind != each.POSITIONAL_ONLY],
        "needed": [each.name for each in named if each.default is each.empty],
        "more": any(each.kind == each.VAR_KEYWORD for each in every),
    }


def members(kind: type) -> list[str]:
    own = [each for each in kind.__mro__ if each.__module__.startswith("hpcdl")]
    names = {name for each in own for name in (*vars(each), *inspect.get_annotations(each))}
    return sorted(name for name in names if not name.startswith("_"))


def described(thing: Any) -> dict[str, Any]:
    return parameters(thing) if inspect.isclass(thing) or inspect.isroutine(thing) else {}


def names() -> dict[str, Any]:
    paths = [f"hpcdl.{each}" for each in PATHS]
    for suffix in MODULES:
        try:
            module = import_module(f"hpcdl{suffix}")
        except ModuleNotFoundError as error:
            if error.name != f"hpcdl{suffix}":
                raise
            continue
        own = [
            n for n, each in vars(module).items() if str(getattr(each, "__module__", "")).startswith(module.__name__)
        ]
        paths += [f"{module.__name__}.{name}" for name in getattr(module, "__all__", own) if name[0] != "_"]
    found = {}
    for path in sorted(paths):
        if (thing := find(path)) is not ABSENT:
            found[path] = described(thing)
            if inspect.isclass(thing):
                found[path]["members"] = {name: described(getattr(thing, name, None)) for name in members(thing)}
    return found


def commands() -> dict[str, Any]:
    found = {}

    def walk(name: str, parser: argparse.ArgumentParser) -> None:
        flags = found[name] = {}
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                for verb, inner in action.choices.items():
                    walk(f"{name} {verb}", inner)
            for flag in action.option_strings:
                takes = ["nothing"] * (action.nargs in (0, "?", "*")) + ["a value"] * (action.nargs != 0)
                flags[flag] = {"takes": takes, "choices": [*map(str, action.choices or ())]}

    for name in import_module("hpcdl.cli.main").COMMANDS:
        import_module(f"hpcdl.cli.{name}").add_arguments(parser := argparse.ArgumentParser(add_help=False))
        walk(name, parser)
    for function in ("data", "model", "optimizer"):  # the default task's arguments are flags of a bare hpcdl train
        for name in described(find(f"hpcdl.tasks.digits.{function}")).get("keywords", ()):
            if name != "parameters":
                found["train"].setdefault(f"--{name.replace('_', '-')}", {"takes": ["a value"], "choices": []})
    return found


def calls(path: str, old: dict[str, Any], new: dict[str, Any]) -> Iterator[str]:
    if "keywords" not in old or "keywords" not in new:
        return
    gone = [name for name in old["keywords"] if name not in new["keywords"] and not new["more"]]
    yield from (f"parameter {path}({name}=)" for name in gone)
    for at, name in enumerate(old["positional"]):
        if name in old["keywords"] and name not in gone and new["positional"][at : at + 1] != [name]:
            yield f"position  {path}: {name} is no longer argument {at + 1}"
    renamed = new["positional"][: len(old["needed"])]
    yield from (f"needed    {path}({name}=)" for name in new["needed"] if name not in (*old["needed"], *renamed))


def missing(release: dict[str, Any]) -> Iterator[str]:
    for path, old in release["names"].items():
        if (thing := find(path)) is ABSENT:
            yield f"name      {path}"
            continue
        yield from calls(path, old, described(thing))
        for name, member in old.get("members", {}).items():
            if hasattr(thing, name):
                yield from calls(f"{path}.{name}", member, described(getattr(thing, name)))
            elif not inspect.isclass(thing) or (name not in members(thing) and not made_in_init(thing, name)):
                yield f"member    {path}.{name}"
    now = commands()
    for command, flags in release["commands"].items():
        if command not in now:
            yield f"command   hpcdl {command}"
            continue
        for flag, old in flags.items():
            if (new := now[command].get(flag)) is None:
                yield f"flag      hpcdl {command} {flag}"
                continue
            yield from (f"flag      hpcdl {command} {flag} with {x}" for x in old["takes"] if x not in new["takes"])
            if new["choices"]:
                yield from (f"choice    hpcdl {command} {flag} {x}" for x in old["choices"] if x not in new["choices"])
    yield from (f"variable  {name}" for name in release["variables"] if name not in find("hpcdl.settings.VARIABLES"))


def made_in_init(kind: type, name: str) -> bool:
    """A property may have become a plain attribute."""
    return any(name in each.__init__.__code__.co_names for each in kind.__mro__ if inspect.isfunction(each.__init__))


def main() -> None:
    if sys.argv[1:] == ["dump"]:
        parts = {"names": names(), "commands": commands(), "variables": dict.fromkeys(find("hpcdl.settings.VARIABLES"))}
        rows = {
            key: ",\n".join(f" {json.dumps(k)}: {json.dumps(v)}" for k, v in each.items())
            for key, each in parts.items()
        }
        print("{" + ",\n".join(f'"{key}": {{\n{text}\n}}' for key, text in rows.items()) + "}")
    elif len(sys.argv) == 3 and sys.argv[1] == "check":
        with open(sys.argv[2], encoding="utf-8") as file:
            lines = list(missing(json.load(file)))
        print(*lines, f"{len(lines)} missing", sep="\n")
        sys.exit(bool(lines))
    else:
        print(__doc__, file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main()
