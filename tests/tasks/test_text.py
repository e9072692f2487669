"""The text task: each character is predicted once an epoch, from what came before alone."""

from __future__ import annotations

import gzip
import tracemalloc
from pathlib import Path
from shutil import which
from typing import Any

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.tasks import text  # noqa: E402


def written(folder: Path, content: str | bytes) -> str:
    (folder / "a.txt").write_bytes(content if isinstance(content, bytes) else content.encode())
    return str(folder / "a.txt")


def test_a_text_can_be_read_back_from_its_numbers(tmp_path: Path) -> None:
    content = "Zwölf Boxkämpfer\r\n\tjagen Viktor 😀 — 12 mal.\n" * 3
    # The mark that some editors put first is no character.
    vocabulary, numbers = text.load(written(tmp_path, b"\xef\xbb\xbf" + content.encode()))
    assert "".join(vocabulary[number] for number in numbers) == content
    assert list(vocabulary) == sorted(set(content))


def test_a_compressed_text_in_utf_16_is_read(tmp_path: Path) -> None:
    content = "Zwölf 😀\n" * 3
    (tmp_path / "a.txt.gz").write_bytes(gzip.compress(content.encode("utf-16")))
    vocabulary, numbers = text.load(str(tmp_path / "a.txt.gz"))
    assert "".join(vocabulary[number] for number in numbers) == content


@pytest.mark.parametrize("encoding", ["cp1253", "utf-16-le"])
def test_other_encodings_are_asked_for_and_read(encoding: str, tmp_path: Path) -> None:
    source = written(tmp_path, "Ωμέγα 12".encode(encoding))
    with pytest.raises(ValueError, match="--encoding"):
        text.load(source)
    with pytest.raises(ValueError, match="--encoding must be a text encoding"):
        text.load(source, "base64")
    vocabulary, numbers = text.load(source, encoding)
    assert "".join(vocabulary[number] for number in numbers) == "Ωμέγα 12"


@pytest.mark.parametrize("n", [70, 79, 80, 100])
def test_each_character_but_the_first_is_predicted_once_up_to_the_last_window(n: int, tmp_path: Path) -> None:
    source = written(tmp_path, "".join(chr(48 + each) for each in range(n)))
    (inputs, labels), (held, _) = text.data(source, 6)
    train = n - n // 10
    assert inputs.flatten().tolist() == list(range(len(inputs) * 6)) and (labels == inputs + 1).all()
    assert train - 1 - 6 < len(inputs) * 6 <= train - 1 and held[0, 0] == train


@pytest.mark.parametrize(
    ("content", "words"),
    [
        (b"x" * 49, "too short: of its 49 characters 4 are for validation, but one window and its target need 5"),
        (b"ab\xff" + b"c" * 100, "line 1 has the byte 0xff"),
        (b"", "too short: of its 0 characters"),
        (b"PK\x03\x04" + b"x" * 100, "zip archive: unpack it"),
    ],
)
def test_what_is_no_text_is_refused(content: bytes, words: str, tmp_path: Path) -> None:
    with pytest.raises(ValueError, match=words):
        text.data(written(tmp_path, content), 4)


def test_the_bible_is_read_without_numbers_or_its_packages_are_named(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(text, "BIBLE", (str(tmp_path / "bible"),))
    with pytest.raises(ValueError, match="the Bible is not installed: apt-get install bible-kjv bible-kjv-text"):
        text.bible()
    (tmp_path / "bible").touch(0o755)
    (tmp_path / "bible").write_text("#!/bin/sh\necho no data >&2; exit 1\n")
    with pytest.raises(ValueError, match=r"cannot be read \(no data\): apt-get"):
        text.bible()
    (tmp_path / "bible").write_text("#!/bin/sh\necho Gen1:1 In the beginning; echo Gen1:2 And\n")
    assert text.bible() == "In the beginning\nAnd\n"


@pytest.mark.thorough
@pytest.mark.skipif(not which("bible"), reason="bible-kjv is not installed")
def test_the_bible_is_read_whole() -> None:
    vocabulary, numbers = text.load("bible")
    assert (len(vocabulary), len(numbers)) == (63, 4_137_850)


def test_a_character_changes_the_scores_from_its_own_place_on_and_none_before() -> None:
    torch.manual_seed(0)
    model = text.transformer(5, 8, width=16, heads=4).double()
    read = torch.randint(5, (2, 8))
    scores = model(read)
    assert scores.shape == (2, 8, 5)
    for place in (0, 3, 7):
        other = read.clone()
        other[:, place] = (other[:, place] + 1) % 5
        changed = (scores - model(other)).abs().amax(dim=(0, 2))
        assert (changed[:place] == 0).all() and changed[place:].min() > 1e-6
    swapped = model(read[:, [1, 0, 2]]), scores[:, :3]
    assert (swapped[0] - swapped[1])[:, 2].abs().max() > 1e-6  # the order of what came before matters


@pytest.mark.parametrize(
    "line", ["The ranks sum their gradients.\n", "各进程求和梯度然后更新参数😀\n"], ids=["ascii", "wide"]
)
@pytest.mark.thorough
def test_loading_takes_at_most_12_bytes_a_character(tmp_path: Path, line: str) -> None:
    content = line * (300_000 // len(line))
    file = written(tmp_path, content)
    tracemalloc.start()
    vocabulary, tokens = text.load(file)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert peak <= 12 * len(content) and tokens.dtype == torch.int64
    assert "".join(vocabulary[token] for token in tokens.tolist()) == content


@pytest.mark.parametrize(
    ("name", "line", "is_table"),
    [
        ("a.CSV", "red,dry\n", True),
        ("iris.data", '5.1,3.5,"setosa, wild"\n', True),
        ("a.txt", "5,1;3,5;setosa\r\n", True),
        ("a.dat", "  1e-3   -2.5\n", True),
        ("a.txt", "To be, or not to be\n", False),
        ("a.txt", "emma\n", False),
    ],
)
def test_a_table_gets_a_note(tmp_path: Path, caplog: Any, name: str, line: str, is_table: bool) -> None:
    (tmp_path / name).write_text(line * 30)
    with caplog.at_level("INFO", "hpcdl"):
        text.load(str(tmp_path / name))
    assert caplog.text.count("looks like a table") == is_table
