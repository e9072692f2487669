"""Checkpoints of format version 1, in terms of today's.

Release b8bc976 described each part in sentences: ["kind SGD", "2 + 1 parameters", "0.weight as parameter 0", ...].
Release 8368694 described nothing.
"""

from __future__ import annotations

from ast import literal_eval
from typing import Any

from hpcdl.torch.checkpoint.kinds import CUSTOM, core, type_names, type_of


def type_from_class_name(name: str, part: Any) -> str:
    """Return the type id of a saved class name; `part` is the object that is to take the state."""
    known_names = type_names().values()
    part_class_name = type(part).__name__
    if name == part_class_name or (
        name not in known_names and part_class_name not in known_names
    ):  # a user's class, which may have been renamed
        return type_of(part)
    return name.lower() if name in known_names else CUSTOM


def kinds_from_version_1(saved: dict[str, list[str]], parts: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the descriptions of the parts that are to be loaded."""
    return {name: _kind(sentences, parts[name]) for name, sentences in saved.items() if name in parts}


def _kind(sentences: list[str], part: Any) -> dict[str, Any]:
    kind: dict[str, Any] = {"type": type_from_class_name(sentences[0].removeprefix("kind "), part)}
    if sentences[1:]:
        kind["groups"] = [*map(int, sentences[1].removesuffix(" parameters").split(" + "))]
        names = [each.rpartition(" as parameter ")[0] for each in sentences[2:]]
        kind["parameters"] = [literal_eval(each) if each.startswith("(") else core(each) for each in names]
    return kind
