"""Environment variables that turn something on or off."""

from __future__ import annotations

from collections.abc import Mapping

from hpcdl.errors import VariableError

TRUE_WORDS = ("1", "true", "yes", "on", "y", "t", "enable", "enabled")
FALSE_WORDS = ("0", "false", "no", "off", "n", "f", "disable", "disabled", "none")


def truth(text: str) -> bool | None:
    """Return whether a word means on or off, in any case and with or without quotes. Return None for any other text."""
    word = text.strip().strip("\"'").lower()
    return True if word in TRUE_WORDS else False if word in FALSE_WORDS else None


def switch(environ: Mapping[str, str], name: str, *, unset: str = "") -> bool | None:
    """Return whether a variable is on or off; None if it is unset, empty or the word `unset`. Else raise ValueError."""
    text = environ.get(name, "")
    if (value := truth(text)) is None and text.strip().lower() not in ("", unset):
        raise VariableError(
            f"{name}={text} must be 1, true, yes, on, or 0, false, no, off" + (unset and f", or {unset}")
        )
    return value
