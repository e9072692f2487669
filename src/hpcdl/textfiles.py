"""Read users' files as they are really saved: compressed or not, in any Unicode encoding, with any line ends."""

from __future__ import annotations

import codecs
import io
import os
import re
import stat
import zlib
from collections.abc import Iterator
from importlib import import_module
from os import PathLike

DEVICE_BYTES = 16 << 20
"""The most that is read from a device, such as /dev/zero."""
_COMPRESSED = {"gzip": rb"\x1f\x8b\x08", "bz2": rb"BZh[1-9](1AY&SY|\x17rE8P\x90)", "lzma": rb"\xfd7zXZ\x00"}
"""The modules of the standard library that unpack a file, by its first bytes."""
_UNSUPPORTED = {b"PK\x03\x04": "a zip archive", b"\x28\xb5\x2f\xfd": "compressed by zstd"}
# The mark of UTF-32-LE starts with that of UTF-16-LE, so it comes first.
_MARKS = {
    codecs.BOM_UTF32_LE: "utf-32",
    codecs.BOM_UTF32_BE: "utf-32",
    codecs.BOM_UTF16_LE: "utf-16",
    codecs.BOM_UTF16_BE: "utf-16",
}


def read_bytes(file: str | PathLike[str], max_bytes: int | None = None) -> bytes:
    """Return a file's content, unpacked if it is compressed by gzip, bzip2 or xz, whatever its name.

    Raise OSError if it cannot be read, and ValueError if it cannot be unpacked or has more than `max_bytes` bytes.
    """
    with open(file, "rb") as opened:
        if max_bytes is None and stat.S_ISCHR(os.fstat(opened.fileno()).st_mode):
            max_bytes = DEVICE_BYTES
        data = opened.read(-1 if max_bytes is None else max_bytes + 1)
    if max_bytes is not None and len(data) > max_bytes:
        raise ValueError(f"{file} has more than {max_bytes >> 20} MiB, or no end: is it the right file?")
    for magic, description in _UNSUPPORTED.items():
        if data.startswith(magic):
            raise ValueError(f"{file} is {description}: unpack it first")
    for name, magic in _COMPRESSED.items():
        if re.match(magic, data):
            module = import_module(name)  # Python may have been built without bz2 or lzma
            try:
                unpacked: bytes = module.decompress(data)
            except (OSError, EOFError, ValueError, zlib.error, getattr(module, "LZMAError", OSError)) as error:
                raise ValueError(f"{file} is a corrupt or incomplete {name} file: {error}") from error
            return unpacked
    return data


def read_text(file: str | PathLike[str], max_bytes: int | None = None) -> str:
    """Return the text of a file in UTF-8, UTF-16 or UTF-32, without a byte order mark and with \\n as line end.

    Raise OSError if it cannot be read, and ValueError with the cause and the remedy if it is not such a text.
    """
    data = read_bytes(file, max_bytes)
    encoding = _encoding(data)
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        name = encoding.upper()
        if encoding != "utf-8":
            raise ValueError(f"{file} is corrupt or incomplete {name}: {error.reason} at byte {error.start}") from None
        if b"\0" in data:
            raise ValueError(f"{file} is binary data, not text") from None
        line = data.count(b"\n", 0, error.start) + 1
        raise ValueError(
            f"{file} is not UTF-8: line {line} has the byte 0x{data[error.start]:02x}. Save it as UTF-8, "
            "for example by iconv -f WINDOWS-1252 -t UTF-8"
        ) from None
    return text.removeprefix("\ufeff").replace("\r\n", "\n").replace("\r", "\n")


def read_lines(file: str | PathLike[str]) -> Iterator[str]:
    """Yield the lines of `read_text`, each with its end, without holding the file in memory. Raise what that raises."""
    start = b""
    if os.path.isfile(file):
        with open(file, "rb") as opened:
            start = opened.read(16)
    if not start or start.startswith((*_UNSUPPORTED,)):  # a pipe cannot be opened twice
        yield from io.StringIO(read_text(file))
        return
    opener = next((import_module(name).open for name, magic in _COMPRESSED.items() if re.match(magic, start)), open)
    try:
        with opener(file, "rb") as opened:
            encoding = _encoding(opened.read(4096))
        with opener(file, "rt", encoding=encoding) as lines:
            yield lines.readline().removeprefix("\ufeff")
            yield from lines
    except Exception:
        read_text(file)  # which names the cause and the line
        raise


def _encoding(data: bytes) -> str:
    """Guess a text's encoding from its byte order mark, or else from the positions of its zero bytes.

    In UTF-16 and UTF-32 the high bytes of Latin letters and spaces are zero. The default is UTF-8.
    """
    for mark, encoding in _MARKS.items():
        if data.startswith(mark):
            return encoding
    start = data[:4096]
    if len(start) >= 4 and not len(data) % 2:
        zeros = [start[at::4].count(0) / len(start[at::4]) for at in range(4)]
        for encoding, order in (("le", zeros), ("be", zeros[::-1])):
            if order[0] < 0.02 and order[3] == 1 and order[2] > 0.9 and not len(data) % 4:
                return f"utf-32-{encoding}"
            if max(order[0], order[2]) < 0.02 and min(order[1], order[3]) > 0.05:
                return f"utf-16-{encoding}"
    return "utf-8"
