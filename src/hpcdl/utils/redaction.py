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
SECRET_NAME = (
    r"(password|passwd|passphrase|secret|credential|(^|_)(auth|authorization|cookie|creds|pwd|jwt)"
    r"|(db|user|smtp|ftp|proxy|mysql|pg|redis|mongo)_?(pass|pwd?)"
    r"|(hf|hub|api|auth|access|admin|bearer|client|db|influx|jupyter|login|private|refresh|secret|security|server"
    r"|service|session|vault)_?token"
    r"|(api|access|account|auth|app|aws|client|encryption|licen[cs]e|master|private|secret|service|ssh|storage"
    r"|subscription|wandb|comet|neptune|kaggle|openai|anthropic|hf|azure|gemini|google|s3)_?key)"
    r"s?(_?\d+|_file|_path)?$"
)
VOCABULARY_NAME = (
    r"(^|_)(pad|padding|bos|eos|eot|sos|unk|unknown|oov|sep|separator|cls|class|mask|blank|special|start|end|stop|first"
    r"|last|next|prefix|suffix|image|audio|video|prompt|answer|response|placeholder|label|target|per|by)_?token$"
)
"""The names that end in "token" and mean a tokenizer's."""
WORD = r"[ ▁Ġ]?([A-Za-z][a-z]{0,6}|[A-Z]{2,3}):?|\W{1,3}|(?P<sign>\W)(?P=sign)+"
"""A value that is too short to be issued as a token, such as "mean" for pool_token.

People choose such words for their own servers too, so SECRET_NAME has the names of those tokens.
"""
CREDENTIALS = (
    r"(?i)\?(?P<secret>(\S*&)?(sig|signature|x-amz-signature|x-goog-signature)=\S+)",  # all of it is renewed
    r"://(?P<secret>[^\s/:@]*:(?!\d+/)\S*)@",  # user:password@, unlike a port and a path
    r"(?i)https?://(?P<secret>[^\s/@]+)@",
    r"(^|\s)(?P<secret>[\w.-]+:[^\s/]+)(?<!\*\*\*)@(?!sha256:|\d+(\.\d+)?[a-z]{0,2}(?![\w.-]))",  # a host, not a size
    r"(?i):oracle:\w+:(?P<secret>[^\s@]+)@",
    r"(?i)[?&]key=(?P<secret>[^\s&]+)",
    r"(?i)\bcookie: *(?P<secret>[\w.-]+=[^\s;]*(; *[^\s;]+)*)",
    r"\b(Bearer|[Aa]uthorization: *\w+) +(?P<secret>[\w.~+/=-]{6,})",
    r"\b(?P<secret>(hf_|gh[opsu]_|github_pat_|glpat-|sk-|xox[bp]-)[\w-]*[A-Za-z0-9]{20}[\w-]*)",
)
"""Where a text has a secret, whatever the option's name."""
SETTING = r"""(?<![\w.-])(?P<name>[\w.-]+)(["']?\s*=|["']\s*:|(?i:(?<=-key)|(?<=-token)):)\s*"""
SETTING += r"""(?=(?P<secret>\*\*\*|"[^"]*"|'[^']*'|\{[^}]*\}|[^\s;&]+))"""
"""One setting of a connection string, of a URL's query, of JSON or of HTTP. Its value may have further ones."""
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
        is_value = previous.startswith("--") and "=" not in previous and not word.startswith("--")
        remember({previous if is_value else "": word})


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
    if isinstance(value, str | PathLike) and (text := _redact_text(str(value), on_secret)) != str(value):
        return text
    return value


def _is_secret(name: str, value: Any) -> bool:
    """Return whether a name says that its value is secret."""
    name = re.sub(r"[.-]", "_", name).lower()
    if re.search(SECRET_NAME, name):
        return True
    if re.search(r"(^|_)pw$", name) and isinstance(value, str | int):  # also a patch's width, or a positive weight
        return not re.fullmatch(r"\d{1,3}|\d*\.\d+", str(value))
    if not (name.endswith("token") and isinstance(value, str)):
        return False
    is_word = name.strip("_") != "token" and re.fullmatch(WORD, value)
    return not (is_word or re.search(VOCABULARY_NAME, name) or value.startswith(("<", "[")))


def _redact_text(text: str, on_secret: Callable[[Any], None]) -> str:
    """Return a text without the secrets inside it, and call `on_secret` with each."""
    matches = [match for pattern in CREDENTIALS for match in re.finditer(pattern, text)]
    matches += [match for match in re.finditer(SETTING, text) if _is_secret(match["name"], match["secret"])]
    pieces = []
    position = 0
    for start, end in sorted(match.span("secret") for match in matches):
        on_secret(text[start:end])
        if start >= position:
            pieces += [text[position:start], HIDDEN]
        position = max(position, end)
    return "".join([*pieces, text[position:]])


def may_be_word(name: str, default: object) -> bool:
    """Return whether an option's name leaves open if it is secret, and its default is a word, not a token."""
    if not (isinstance(default, str) and default) or redacted({name: "a"})[name] == HIDDEN:
        return False
    return default.isalpha() or redacted({name: default})[name] == default
