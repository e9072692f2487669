"""Data files as people have them: compressed or not, whatever their name, and text in any Unicode encoding."""

from __future__ import annotations

import codecs
import io
import re
import zlib
from contextlib import suppress
from functools import partial
from importlib import import_module
from pathlib import Path

from hpcdl.data import DataError

COMPRESSED = {"gzip": rb"\x1f\x8b", "bz2": rb"BZh[1-9](1AY&SY|\x17rE8P\x90)", "lzma": rb"\xfd7zXZ\0"}
"""How a file begins, by the module that decompresses it."""
ARCHIVES = {"zip": rb"PK\x03\x04", "zstd": rb"\x28\xb5\x2f\xfd", "7z": rb"7z\xbc\xaf", "tar": rb"(?s).{257}ustar *\0"}
MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",  # before UTF-16's, with which it begins
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}
PIECE_CHARACTERS = 1 << 14


def read_bytes(path: Path) -> bytes:
    """Return a file's content, decompressed if it is gzip, bzip2 or xz. Raise DataError with the cause."""
    try:
        content = path.read_bytes()
    except OSError as error:
        raise DataError(f"{path}: {error.strerror}") from error
    # A browser may compress a download that is compressed already.
    for _ in range(2):
        if kind := next((name for name, magic in COMPRESSED.items() if re.match(magic, content)), None):
            module = import_module(kind)  # some builds of Python lack bz2 or lzma
            try:
                content = module.decompress(content)
            except (EOFError, OSError, ValueError, zlib.error, getattr(module, "LZMAError", OSError)) as error:
                raise DataError(f"{path}: damaged: {error}") from error
    for kind, magic in ARCHIVES.items():
        if re.match(magic, content):
            raise DataError(f"{path} is a {kind} archive: unpack it first")
    return content


def read_text(path: Path, encoding: str | None = None) -> str:
    """Return a file's text, without a byte order mark. By default that mark gives the encoding, or it is UTF-8."""
    return _decode(path, read_bytes(path), encoding)


def read_text_pieces(path: Path, encoding: str | None = None) -> list[str]:
    """As `read_text`, but in consecutive pieces: decoding a whole file can take seven times its size."""
    content = read_bytes(path)
    with suppress(UnicodeError, LookupError):  # `_decode` explains them
        reader = io.TextIOWrapper(io.BytesIO(content), encoding or _detect_encoding(content), newline="")
        pieces = [*iter(partial(reader.read, PIECE_CHARACTERS), "")]
        if pieces and not any("\0" in piece for piece in pieces):
            return [pieces[0].removeprefix("\ufeff"), *pieces[1:]]
    return [_decode(path, content, encoding)]


def _detect_encoding(content: bytes) -> str:
    return next((name for mark, name in MARKS.items() if content.startswith(mark)), "utf-8")


def _decode(path: Path, content: bytes, encoding: str | None) -> str:
    """Return the text of a file's content. Raise DataError with the cause and the remedy."""
    encoding = encoding or _detect_encoding(content)
    try:
        text = content.decode(encoding)
    except LookupError:
        raise DataError(f"--encoding must be a text encoding such as latin-1 or utf-16-le, got {encoding!r}") from None
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise DataError(
            f"{path}, line {line}: {error}. If it is text, name its encoding, as in --encoding cp1252 or utf-16-le"
        ) from None
    if "\0" in text:
        raise DataError(
            f"{path} is not text: it holds a zero at character {text.index(chr(0))}. If it is UTF-16 or UTF-32 "
            "without a byte order mark, name its encoding, as in --encoding utf-16-le"
        )
    return text.removeprefix("\ufeff")
