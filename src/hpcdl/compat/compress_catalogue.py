"""In release 8368694 the values of `hpcdl.compress.METHODS` could be called to make a method."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from hpcdl.compress.method import Method


class _Location(str):
    """Where a method is defined, as "module.name". Calling it makes the method."""

    def __call__(self, *arguments: Any, **options: Any) -> Method:
        from hpcdl.compress.catalogue import METHODS, maker  # whose package imports this file

        name = next(name for name, location in METHODS.items() if location == self)
        return maker(name)(*arguments, **options)


def callable_locations(methods: dict[str, str]) -> dict[str, str]:
    """Return the entries of the catalogue, with values that are equal to theirs and can be called."""
    return {name: _Location(location) for name, location in methods.items()}
