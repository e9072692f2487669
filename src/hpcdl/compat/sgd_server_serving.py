"""`hpcdl.sgd.Passed` made as in release 8368694, where it had no field `stops` and `serve` was the ninth."""

from __future__ import annotations

from functools import wraps
from typing import Any


def with_optional_stops(passed: Any) -> Any:
    """Decorate that class, since a NamedTuple cannot define `__new__` itself."""
    stops, new = passed._fields.index("stops"), passed.__new__

    @wraps(new)
    def make(cls: type, *fields: Any, **named: Any) -> Any:
        if len(fields) == stops + 1 and "serve" not in named and callable(fields[stops]):
            fields, named = fields[:stops], named | {"serve": fields[stops]}
        if len(fields) <= stops:
            named.setdefault("stops", False)
        return new(cls, *fields, **named)

    passed.__new__ = staticmethod(make)
    return passed
