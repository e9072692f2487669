"""Keep tokens and passwords out of what hpcdl stores and prints.

What is stored goes through `redacted`. Messages may quote a secret anywhere, so they go through `scrubbed`, which hides
the values that `remember` has seen.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import pairwise
from os import PathLike
from typing import Any

HIDDEN = "***"
SECRET_WORD = re.compile(
    r".*(key|token|secret|password|passwd|passphrase|credential|webhook)"
    r"|auth|authorization|bearer|cookie|cred|dsn|jwt|pat|sig|signature"
    r"|(db|pg|user|smtp|ftp|proxy|mysql|redis|mongo)?(pass|pwd?)"
)
"""A word that makes a name secret."""
URL_PASSWORD = re.compile(r"://([^\s/:@]*:(?!\d+/)\S*|[^\s/@]+)@")
"""user:password, unlike a port and a path, or a token in place of the user."""
SETTING = re.compile(r"""(?<![\w.-])([\w.-]+)["']?\s*[=:](?=\s*["'{]?([^;&"'}]*))""")
"""A name and its value in a connection string, a URL's query, JSON or an HTTP header."""
CREDENTIAL = re.compile(
    r"\b(?:hf_|gh[opsu]_|github_pat_|glpat-|sk-|xox[bp]-)[\w-]*[A-Za-z0-9]{20}[\w-]*"
    r"|(?<=\bBearer )[\w.~+/=-]{6,}"
    r"|(?<!\S)[\w.-]+:(?!//)\S+(?=@(?!sha256:)(?:\w+\(|[\w-]+(?::\d|/|\.[A-Za-z]|(?:\.\d+){3})))"
)
"""What is secret under any name: an issued token, and user:password before a host in a URL without a scheme."""
SHORTEST = 4
"""A shorter value is not looked for in messages, where it would match words and numbers."""

_remembered: set[str] = set()


def redacted(options: Mapping[str, Any], secret_names: Collection[str] = ()) -> dict[str, Any]:
    """Return the options with HIDDEN in place of each secret. Those named in `secret_names` are secret as a whole."""
    return {name: _redact(name, value, name in secret_names, lambda secret: None) for name, value in options.items()}


def remember(options: Mapping[str, Any], secret_names: Collection[str] = ()) -> None:
    """Have `scrubbed` hide the secrets that `redacted` finds in these options."""
    for name, value in options.items():
        _redact(name, value, name in secret_names, _remember_value)


def remember_words(words: Sequence[str]) -> None:
    """Have `scrubbed` hide the secrets of a command line."""
    for previous, word in pairwise(["", *words]):
        name, _, value = word.partition("=")
        if word.startswith("--"):
            remember({name: value})
        else:
            remember({previous if previous.startswith("--") and "=" not in previous else "": word})


def scrubbed(text: str) -> str:
    """Return a message with HIDDEN in place of each remembered secret."""
    for secret in sorted(_remembered, key=len, reverse=True):
        as_word = rf"(?<![A-Za-z]){re.escape(secret)}(?![A-Za-z])"
        text = re.sub(as_word, HIDDEN, text) if secret.isalpha() else text.replace(secret, HIDDEN)
    return text


def _remember_value(secret: Any) -> None:
    if isinstance(secret, Mapping):
        secret = [*secret.values()]
    if isinstance(secret, list | tuple | set | frozenset):
        for item in secret:
            _remember_value(item)
    else:
        text = str(secret)
        password = text.partition(":")[2]  # of user:password
        spellings = text, repr(text)[1:-1], text.strip("\"'{}"), password
        _remembered.update(spelling for spelling in spellings if len(spelling) >= SHORTEST)


def _redact(name: str, value: Any, is_marked: bool, on_secret: Callable[[Any], None]) -> Any:
    """Return the value without its secrets, and call `on_secret` with each."""
    if value is None or isinstance(value, bool) or (isinstance(value, str) and not value):
        return value
    if is_marked or _is_secret(name, value):
        on_secret(value)
        return HIDDEN
    if isinstance(value, dict):
        return {key: _redact(str(key), item, False, on_secret) for key, item in value.items()}
    if type(value) in (list, tuple, set, frozenset):
        return type(value)(_redact(name, item, False, on_secret) for item in value)
    if not isinstance(value, str | PathLike):
        return value
    text = str(value)
    passwords = URL_PASSWORD.findall(text)
    public = URL_PASSWORD.sub(f"://{HIDDEN}@", text)
    passwords += CREDENTIAL.findall(public)
    public = CREDENTIAL.sub(HIDDEN, public)
    settings = [setting for name, setting in SETTING.findall(public) if _is_secret(name, text)]
    for secret in passwords + settings + " ".join(settings).split()[:1]:
        on_secret(secret)
    if settings:  # where a value ends depends on the text's syntax
        on_secret(text)
        return HIDDEN
    return public if passwords else value


def _is_secret(name: str, value: Any) -> bool:
    """Return whether a name has a secret word. For a whole number, such as that of key_size, it must be the last."""
    words = [word.lower() for word in re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", name)]
    if isinstance(value, int):
        return any(map(SECRET_WORD.fullmatch, words[-1:]))
    singulars = [word.removesuffix("s") for word in words]
    return not isinstance(value, float) and any(map(SECRET_WORD.fullmatch, words + singulars))
