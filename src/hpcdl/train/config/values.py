"""Converts what is typed on a command line, or written in a configuration file, to an annotated type."""

from __future__ import annotations

import re
from ast import literal_eval
from collections.abc import Collection, Iterable, Mapping, MutableSequence, Sequence
from contextlib import suppress
from enum import Enum
from os import PathLike
from pathlib import Path
from types import NoneType
from typing import Annotated, Any, Literal, get_args, get_origin

from hpcdl.train.config.fields import format_list, union_members

BOOLEANS = dict.fromkeys(("true", "yes", "on", "1"), True) | dict.fromkeys(("false", "no", "off", "0"), False)
LISTS = (list, tuple, set, frozenset, Sequence, MutableSequence, Collection, Iterable)
NAMES = {bool: "true or false", int: "an integer", float: "a number", str: "a text", NoneType: "None", dict: "a dict"}


class Words(tuple[str, ...]):
    """The words that follow a flag on a command line. A bare flag has none."""


def convert(value: Any, annotation: Any) -> Any:
    """Return `Words`, or a value from a file, as the annotated type. Raise ValueError if it is not one.

    Only words are parsed: the string "3" in a file is not an integer. Without a known type, words are Python literals.
    """
    kinds = _flat_members(annotation)
    if NoneType in kinds and _is_none(value, kinds):
        return None
    # Any word is a text, so the other members of a union come first.
    for kind in sorted((member for member in kinds if member is not NoneType), key=_is_text_type):
        with suppress(ValueError, TypeError, OverflowError):
            return _convert_to(value, kind)
    raise ValueError(f"must be {describe(annotation)}, got {format_value(value)}")


def describe(annotation: Any) -> str:
    """Return the values of a type in words, such as "a list of integers or None"."""
    return format_list([*dict.fromkeys(word for kind in _flat_members(annotation) for word in _describe_type(kind))])


def format_value(value: Any) -> str:
    """Return a value for a message."""
    if isinstance(value, Words):
        return repr(" ".join(value)) if value else "no value"
    return repr(value)


def parse_literal(word: str) -> Any:
    """Return the Python literal that a word spells, or else the word."""
    if re.fullmatch(r"-?[0-9]{1,99}", word):  # 08 is no literal
        return int(word)
    with suppress(ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
        return literal_eval(word)
    return word


def _flat_members(annotation: Any) -> tuple[Any, ...]:
    """Return the members of a union, with nested unions and `Annotated` unwrapped."""
    if get_origin(annotation) is Annotated:
        return _flat_members(get_args(annotation)[0])
    direct = union_members(annotation)
    return direct if len(direct) == 1 else tuple(kind for member in direct for kind in _flat_members(member))


def _is_none(value: Any, kinds: Sequence[Any]) -> bool:
    """Whether a value stands for None. "none" and "null" do only if no type in the union takes text."""
    if not isinstance(value, Words):
        return value is None
    is_text = any(_is_text_type(kind) or get_origin(kind) is Literal for kind in kinds)
    return value == ("None",) or (not is_text and " ".join(value).lower() in ("none", "null"))


def _is_subclass(kind: Any, *bases: type) -> bool:
    origin = get_origin(kind) or kind
    return isinstance(origin, type) and issubclass(origin, bases)


def _is_text_type(kind: Any) -> bool:
    return _is_subclass(kind, str, PathLike) and not _is_subclass(kind, Enum)


def _choices(kind: Any) -> dict[str, Any] | None:
    """Return the values of a Literal or an Enum by their spelling; None for any other type."""
    if get_origin(kind) is Literal:
        return {str(choice): choice for choice in get_args(kind)}
    if _is_subclass(kind, Enum):
        return {str(member.value): member for member in kind} | dict(kind.__members__)
    return None


def _convert_to(value: Any, kind: Any) -> Any:
    """Convert a value to one type that is no union. Raise ValueError if that is impossible."""
    if (get_origin(kind) or kind) in LISTS:
        return _convert_list(value, kind)
    is_word = isinstance(value, Words)
    if is_word and not value:
        if kind is bool or kind is Any:
            return True
        raise ValueError
    if is_word and len(value) > 1:
        if kind is Any:
            return [_convert_to(Words([word]), Any) for word in value]
        raise ValueError
    value = value[0] if is_word else value
    if (choices := _choices(kind)) is not None:
        if str(value) not in choices:
            raise ValueError
        return choices[str(value)]
    if _is_text_type(kind):
        if not isinstance(value, str):
            raise ValueError
        if is_word and value[:1] in ("'", '"') and isinstance(unquoted := parse_literal(value), str):
            value = unquoted
        return value if _is_subclass(kind, str) else Path(value)
    return _require_type(_parse_word(value, kind) if is_word else value, kind)


def _parse_word(word: str, kind: Any) -> Any:
    """Parse a word as a scalar. An integer may be written as 1e6."""
    if kind is bool:
        return BOOLEANS.get(word.lower())
    if kind is float:
        return float(word)
    if word in ("true", "false"):
        return word == "true"
    value = parse_literal(word)
    is_integer_with_exponent = kind is int and isinstance(value, float) and "e" in word.lower() and value % 1 == 0
    return int(value) if is_integer_with_exponent else value


def _require_type(value: Any, kind: Any) -> Any:
    """Return the value, with an int converted if a float is wanted. Raise ValueError if it has another type."""
    if kind is float and type(value) is int:
        return float(value)
    if kind in (bool, int, float) and type(value) is not kind:
        raise ValueError
    if _is_subclass(kind, Mapping) and type(value) is not dict:
        raise ValueError
    return value


def _convert_list(value: Any, kind: Any) -> Any:
    """Convert a list, which may be typed as 1 2 3, as 1,2,3 or as [1, 2, 3]."""
    if isinstance(value, Words):
        if not value:
            raise ValueError
        value = [Words([word]) for word in value] if len(value) > 1 else _split_items(value[0])
    if not isinstance(value, list | tuple):
        raise ValueError
    origin = get_origin(kind) or kind
    item_types = get_args(kind) or (Any,)
    has_fixed_length = origin is tuple and get_args(kind) and item_types[-1] is not ...
    items = [
        convert(*pair)
        for pair in zip(value, item_types if has_fixed_length else [item_types[0]] * len(value), strict=True)
    ]
    return origin(items) if origin in (tuple, set, frozenset) else items


def _split_items(word: str) -> list[Any]:
    """Split one word, such as 1,2 or [1, 2], into the items of a list."""
    inner = word.strip()
    if re.fullmatch(r"\[.*\]|\(.*\)", inner, re.DOTALL):
        inner = inner[1:-1]
    if re.search(r"[\[('\"]", inner) and isinstance(literal := parse_literal(word), list | tuple):  # nested, or quoted
        return [*literal]
    return [Words([item.strip()]) for item in inner.removesuffix(",").split(",")] if inner.strip() else []


def _describe_type(kind: Any) -> list[str]:
    """Return a phrase for each value or kind of value that a type allows."""
    if (choices := _choices(kind)) is not None:
        return [*(kind.__members__ if _is_subclass(kind, Enum) else choices)]
    if (origin := get_origin(kind) or kind) in LISTS:
        item_types = get_args(kind)
        if origin is tuple and item_types and item_types[-1] is not ...:
            return [f"a list of {len(item_types)} values ({', '.join(map(describe, item_types))})"]
        return [f"a list (each {describe(item_types[0])})" if item_types and item_types[0] is not Any else "a list"]
    return ["a path" if _is_subclass(kind, PathLike) else NAMES.get(origin, "a value")]
