"""A text file reads the same however it was saved, or the error names the cause."""

import bz2
import gzip
import lzma
import random
import zipfile

import pytest

from hpcdl.textfiles import read_text

ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-32-le", "utf-32-be"]
WORDS = ["the", "ranks", "größer", "naïve", "привет", "数", "🙂", "BZh9", "1,5"]


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_every_way_of_saving_gives_the_same_text(encoding, tmp_path):
    draw, file = random.Random(encoding), tmp_path / "words.txt"
    for pack in (bytes, gzip.compress, bz2.compress, lzma.compress):
        for end in ("\n", "\r\n", "\r"):
            text = "".join(" ".join(draw.choices(WORDS, k=9)) + "\n" for _ in range(draw.randint(3, 30)))
            file.write_bytes(pack(text.replace("\n", end).encode(encoding)))
            assert read_text(file) == text


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        ("one\ngrößer".encode("latin-1"), "not UTF-8: line 2 has the byte 0xf6"),
        (gzip.compress(b"words " * 99)[:-9], "incomplete gzip"),
        (lzma.compress(b"words " * 99)[:-9], "incomplete lzma"),
        ("words".encode("utf-16")[:-1], "incomplete UTF-16"),
        (bytes(range(256)) * 9, "binary data"),
    ],
    ids=["latin-1", "gzip", "xz", "utf-16", "binary"],
)
def test_what_cannot_be_read_is_named(data, cause, tmp_path):
    (tmp_path / "words.txt").write_bytes(data)
    with pytest.raises(ValueError, match=rf"words\.txt is .*{cause}"):
        read_text(tmp_path / "words.txt")


def test_an_archive_is_not_taken_for_text(tmp_path):
    with zipfile.ZipFile(tmp_path / "words.zip", "w") as archive:
        archive.writestr("words.txt", "words")
    with pytest.raises(ValueError, match="zip archive: unpack it"):
        read_text(tmp_path / "words.zip")
