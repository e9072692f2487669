"""Fields of configuration dataclasses: each has a type, a default, a help text and a rule for its values."""

from __future__ import annotations

import dataclasses
import math
import sys
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import cache
from numbers import Integral, Real
from os import PathLike
from types import NoneType, UnionType
from typing import Any, NamedTuple, Union, get_args, get_origin


class ConfigError(ValueError):
    """An option has a wrong value, or options cannot be combined. `options` names those at fault."""

    def __init__(self, message: str, *options: str) -> None:
        super().__init__(message)
        self.options = options


class TooLargeError(ConfigError):
    """An option's value has the right type, but exceeds the supported maximum."""


class Rule(NamedTuple):
    """The values that an option allows: their description, a predicate, and their name in the help."""

    words: str
    allows: Callable[[Any], object]
    metavar: str
    maximum: float | None = None
    """The largest value that is supported. By default integers have 64 bits."""

    def up_to(self, maximum: float) -> Rule:
        """Return the same rule with a largest value."""
        return self._replace(maximum=maximum)


SYNONYMS = {"adamw": "adam"}
LARGEST_INT = 2**63 - 1
POSITIVE_INT = Rule("a positive integer", lambda value: value >= 1, "N")
NATURAL = Rule("an integer of at least 0", lambda value: value >= 0, "N")
SEED = Rule(f"an integer from 0 to {2**32 - 1}", lambda value: 0 <= value < 2**32, "N")
POSITIVE = Rule("a finite number above 0", lambda value: 0 < value < math.inf, "X")
NON_NEGATIVE = Rule("a finite number of at least 0", lambda value: 0 <= value < math.inf, "X")
FRACTION = Rule("a fraction from 0 to 1", lambda value: 0 <= value <= 1, "FRACTION")
POSITIVE_FRACTION = Rule("a fraction above 0 and at most 1", lambda value: 0 < value <= 1, "FRACTION")
BELOW_ONE = Rule("a number of at least 0 and below 1", lambda value: 0 <= value < 1, "X")
SECONDS = Rule("a time such as 20ms, 2s or 10min", lambda value: value >= 0, "TIME")
DIRECTORY = Rule("the path of a directory", str, "DIR")
FILE = Rule("the path of a file", str, "FILE")
NAME = Rule("a name", bool, "NAME")
SWITCH = Rule("true or false", lambda value: True, "")


def one_of(*choices: Any) -> Rule:
    """Return the rule that allows these values only."""
    return Rule(format_list(choices), lambda value: value in choices, f"{{{','.join(map(str, choices))}}}")


def format_list(values: Collection[Any], word: str = "or") -> str:
    """Return "a, b or c"."""
    *leading, last = map(str, values)
    return f"{', '.join(leading)} {word} {last}" if leading else last


def flag(name: str) -> str:
    """Return an option's spelling on the command line."""
    return f"--{name.replace('_', '-')}"


def option(default: Any, rule: Rule, help: str, *, group: str = "") -> Any:
    """Declare a dataclass field that is also a flag of `hpcdl train` and a key of its configuration file."""
    return dataclasses.field(default=default, metadata={"rule": rule, "help": help, "group": group})


class Option(NamedTuple):
    """A field that `option` has declared. `types` are the members of its annotation."""

    name: str
    types: tuple[Any, ...]
    default: Any
    rule: Rule
    help: str
    group: str

    def spelt(self, value: Any) -> Any:
        """Return a choice in its canonical spelling, ignoring case; any other value unchanged."""
        if not (isinstance(value, str) and self.rule.metavar.startswith("{")):
            return value
        word = SYNONYMS.get(value.lower(), value.lower())
        return word if self.rule.allows(word) else value

    def check(self, value: Any) -> None:
        """Raise ConfigError unless the value has the option's type and obeys its rule."""
        if value is None and NoneType in self.types:
            return
        if not (any(_has_type(value, kind) for kind in self.types) and self.rule.allows(value)):
            raise self.refusal(value)
        for item in value if isinstance(value, list | tuple) else [value]:
            maximum = self.rule.maximum or (LARGEST_INT if isinstance(item, Integral) else math.inf)
            if isinstance(item, Real) and item > maximum:  # type: ignore[operator]
                raise TooLargeError(f"{flag(self.name)} must be at most {maximum}, got {item}", self.name)

    def refusal(self, value: Any) -> ConfigError:
        """Return the error for a wrong value."""
        return ConfigError(f"{flag(self.name)} must be {self.rule.words}, got {value!r}", self.name)


@cache
def options_of(config_class: type) -> tuple[Option, ...]:
    """Return the options of a configuration dataclass, inherited ones first."""
    return tuple(
        Option(field.name, _field_types(config_class, field.name), field.default, **field.metadata)
        for field in dataclasses.fields(config_class)
        if "rule" in field.metadata
    )


def check_fields(config: Any, prefix: str = "") -> None:
    """Raise ConfigError for the first option of a configuration that has a wrong type or value."""
    config_class: type = type(config)
    for declared in options_of(config_class):
        value = getattr(config, declared.name)
        canonical = declared.spelt(value)
        if canonical is not value:
            object.__setattr__(config, declared.name, canonical)  # it is frozen
        declared._replace(name=prefix + declared.name).check(getattr(config, declared.name))


def changed(config: Any, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yield the name and value of each option that differs from its default."""
    config_class: type = type(config)
    for declared in options_of(config_class):
        if (value := getattr(config, declared.name)) != declared.default:
            yield prefix + declared.name, value


def require(config: Any, name: str, other: str) -> None:
    """Raise ConfigError if option `name` is set and `other` is not."""
    if name in dict(changed(config)) and getattr(config, other) is None:
        raise ConfigError(f"{flag(name)} requires {flag(other)}", name)


def union_members(annotation: Any) -> tuple[Any, ...]:
    """Return the members of a union, or the annotation alone."""
    return get_args(annotation) if get_origin(annotation) in (Union, UnionType) else (annotation,)


def _field_types(config_class: type, name: str) -> tuple[Any, ...]:
    """Return the types that a field's annotation allows."""
    # Not get_type_hints, which would evaluate the other fields too: their types may need torch.
    owner = next(
        base for base in config_class.__mro__ if name in vars(base).get("__annotations__", ()) or name in vars(base)
    )
    annotation = next(field.type for field in dataclasses.fields(config_class) if field.name == name)
    if isinstance(annotation, str):
        annotation = eval(annotation, vars(sys.modules[owner.__module__]))
    return union_members(annotation)


def _has_type(value: Any, annotation: Any) -> bool:
    """As `isinstance`, for an annotation. A bool is no number, and any sequence counts as a tuple."""
    if get_origin(annotation) is tuple:
        is_list = isinstance(value, Sequence) and not isinstance(value, str)
        return is_list and all(_has_type(item, get_args(annotation)[0]) for item in value)
    if annotation in (int, float):
        return isinstance(value, Integral if annotation is int else Real) and not isinstance(value, bool)
    if isinstance(annotation, type) and issubclass(annotation, PathLike):
        return isinstance(value, PathLike)
    return isinstance(value, get_origin(annotation) or annotation)
