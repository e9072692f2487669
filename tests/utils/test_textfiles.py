"""A text file reads the same however it was saved, or the error names the cause."""

import bz2
import gzip
import lzma
import random
import shutil
import sys
from compression import zstd

import pytest

from hpcdl.utils import textfiles
from hpcdl.utils.textfiles import read_lines, read_text

ENCODINGS = ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"]
WORDS = ["the", "ranks", "größer", "naïve", "привет", "数", "🙂", "BZh9", "1,5", "\u2028", "\n"]
PACK = {".txt": bytes, ".GZ": gzip.compress, ".bz2": bz2.compress, ".xz": lambda data: lzma.compress(data, preset=0)}
PACK[".zst"] = zstd.compress


@pytest.mark.parametrize("encoding", ENCODINGS)
def test_every_way_of_saving_gives_the_same_text(encoding, tmp_path, monkeypatch):
    draw = random.Random(encoding)
    for suffix, pack in PACK.items():
        for end in ("\n", "\r\n", "\r"):
            monkeypatch.setattr(textfiles, "CHUNK_BYTES", draw.randint(4, 20))  # splits characters and line ends
            text = " ".join(draw.choices(WORDS, k=99)) + draw.choice(["", "\n"])
            mark = draw.choice(["", "\ufeff"]) if encoding == "utf-8" else "\ufeff"
            file = tmp_path / f"words{suffix}"
            file.write_bytes(pack(f"{mark}{text}".replace("\n", end).encode(encoding)))
            assert read_text(file) == text
            assert [*read_lines(file)] == [line.decode() for line in text.encode().splitlines(keepends=True)]


BAD = {
    "latin-1.txt": (("one\n" * 9000 + "größer").encode("latin-1"), "not UTF-8: line 9001 has the byte 0xf6"),
    "zero.txt": (b"one\n" * 9000 + b"t\0o", "not UTF-8: line 9001 has a zero character"),
    "cut.txt": ("words".encode("utf-16")[:-1], "not UTF-16: .*truncated"),
    "cut.gz": (gzip.compress(b"words " * 99)[:-9], "damaged"),
    "cut.bz2": (bz2.compress(b"words " * 99)[:-9], "damaged"),
    "plain.xz": (b"words " * 99, r"no \.xz file"),
    "empty.xz": (b"", "damaged"),
    "zstd.txt": (zstd.compress(b"words"), r"compressed by zstd: .* add \.zst"),
    "gzip.txt": (gzip.compress(b"words"), r"compressed by gzip: .* add \.gz"),
    "twice.gz": (gzip.compress(bz2.compress(b"words")), "compressed by bzip2"),
}


@pytest.mark.parametrize("name", BAD)
def test_what_cannot_be_read_is_named(name, tmp_path):
    content, cause = BAD[name]
    (tmp_path / name).write_bytes(content)
    with pytest.raises(ValueError, match=f"{name} is .*{cause}"):
        read_text(tmp_path / name)


@pytest.mark.parametrize("kind", ["zip", "tar", "gztar", "bztar"])
def test_an_archive_is_not_taken_for_text(kind, tmp_path):
    (tmp_path / "words.txt").write_text("words")
    archive = shutil.make_archive(tmp_path / "all", kind, tmp_path, "words.txt")
    with pytest.raises(ValueError, match=f"{kind[-3:]} archive: unpack it"):
        next(read_lines(archive))


@pytest.mark.parametrize("suffix", [".GZ", ".bz2", ".xz", ".zst"])
def test_a_file_of_several_streams_is_read_whole_or_refused(suffix, tmp_path):
    """pbzip2 and cat make such files."""
    file = tmp_path / f"words{suffix}"
    first, second = PACK[suffix](b"one\n"), PACK[suffix](b"two\n")
    for padding in (b"", bytes(4), bytes(1 << 16)):
        file.write_bytes(first + padding + second + padding)
        assert read_text(file) == "one\ntwo\n"
    file.write_bytes(first + b"?" + second[1:] + first)
    with pytest.raises(ValueError, match="damaged"):
        read_text(file)


def test_a_compression_that_python_lacks_is_named(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "compression.zstd", None)
    (tmp_path / "words.zst").write_bytes(zstd.compress(b"words"))
    with pytest.raises(ValueError, match=r"lacks compression\.zstd: unpack it"):
        read_text(tmp_path / "words.zst")


@pytest.mark.parametrize("suffix", [".GZ", ".bz2", ".xz", ".zst"])
def test_unpacking_stops_at_its_limit_unless_the_file_is_large_itself(suffix, tmp_path, monkeypatch):
    monkeypatch.setattr(textfiles, "UNPACKED_BYTES", 1 << 16)
    file = tmp_path / f"words{suffix}"
    file.write_bytes(PACK[suffix](b"a" * (1 << 20)) + b"never reached")
    with pytest.raises(ValueError, match="over 200 times its size"):
        read_text(file)
    text = random.Random(0).randbytes(1 << 16).hex()
    file.write_bytes(PACK[suffix](text.encode()))
    assert read_text(file) == text


def test_a_callers_limit_counts_the_unpacked_bytes(tmp_path):
    (tmp_path / "words.gz").write_bytes(gzip.compress(b"a" * (2 << 20)))
    assert len(read_text(tmp_path / "words.gz", 2 << 20)) == 2 << 20
    with pytest.raises(ValueError, match="more than 1 MiB"):
        read_text(tmp_path / "words.gz", 1 << 20)


def test_a_device_without_an_end_is_refused():
    with pytest.raises(ValueError, match="zero bytes"):
        read_text("/dev/zero", allow_zeros=True)


def test_a_file_with_zstds_longest_window_is_read(tmp_path):
    zstd = pytest.importorskip("compression.zstd")
    packer = zstd.ZstdCompressor(options={zstd.CompressionParameter.window_log: 31})
    (tmp_path / "posts.zst").write_bytes(packer.compress(b"one line\n") + packer.flush())
    assert read_text(tmp_path / "posts.zst") == "one line\n"
