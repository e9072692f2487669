"""`hpcdl.sgd.Passed` made as in release 8368694, where it had no field `stops` and `serve` was the ninth."""

from __future__ import annotations

from functools import wraps
from typing import Any


def with_optional_stops(tuple_class: Any) -> Any:
    """Decorate that class, since a NamedTuple cannot define `__new__` itself."""
    stops = tuple_class._fields.index("stops")
    new = tuple_class.__new__

    @wraps(new)
    def make(cls: type, *fields: Any, **kwargs: Any) -> Any:
        if len(fields) == stops + 1 and "serve" not in kwargs and callable(fields[stops]):
            fields, kwargs = fields[:stops], kwargs | {"serve": fields[stops]}
        if len(fields) <= stops:
            kwargs.setdefault("stops", False)
        return new(cls, *fields, **kwargs)

    tuple_class.__new__ = staticmethod(make)
    return tuple_class
