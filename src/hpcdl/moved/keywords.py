"""Release 8368694's keyword `name` in hpcdl.collectives."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, TypeVar, cast

Function = TypeVar("Function", bound=Callable[..., Any])


def with_name(function: Function) -> Function:
    """Let a function's first argument, `algorithm`, be passed as `name` too."""

    @wraps(function)
    def either(*arguments: Any, **keywords: Any) -> Any:
        if "name" in keywords:
            return function(keywords.pop("name"), *arguments, **keywords)
        return function(*arguments, **keywords)

    return cast(Function, either)
