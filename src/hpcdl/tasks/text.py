"""A character-level language model: mpiexec -n 2 hpcdl train text [--data FILE] [--block-size 64]"""

from __future__ import annotations

import csv
import re
import subprocess
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from hpcdl.data import DataError
from hpcdl.torch.optim.fast_import import light
from hpcdl.utils.logs import logger
from hpcdl.utils.textfiles import read_pieces

EPOCHS = 1
PIECE_CHARACTERS = 1 << 14  # a text is held in pieces, as coding it whole would take many times its size
BIBLE = ("bible", "-f", "Gen1:1-Rev22:21")  # Debian's bible-kjv: all of it, each line a verse after its number
TABLE_SUFFIXES = {".csv", ".tsv", ".xlsx", ".xls", ".ods", ".parquet", ".feather", ".npy", ".npz"}
TABLE_NOTE = (
    "%s looks like a table, but the task text reads it as plain text: it trains a language model on its characters, "
    "and predicts no column. To learn from the columns, write a task file whose data() reads them, for example by "
    "pandas.read_csv: see hpcdl train --help"
)


def data(data: str = "bible", block_size: int = 64, encoding: str | None = None) -> list[tuple[Tensor, Tensor]]:
    """Return windows of characters with their next characters as targets. The last tenth is the test set."""
    vocabulary, tokens = load(data, encoding)
    if "\r" in vocabulary:
        logger.info("%s has carriage returns (Windows line endings): they are learnt like any other character", data)
    parts = tokens[: len(tokens) - len(tokens) // 10], tokens[len(tokens) - len(tokens) // 10 :]
    if len(parts[1]) <= block_size:
        raise ValueError(
            f"{data} is too short: of its {len(tokens)} characters {len(parts[1])} are for validation, but one "
            f"window and its target need {block_size + 1}; use a longer text or a smaller block size"
        )
    return [windows(part, block_size) for part in parts]


def windows(numbers: Tensor, block_size: int) -> tuple[Tensor, Tensor]:
    """Cut a sequence into inputs of `block_size` tokens, and targets that are shifted by one."""
    unfolded = numbers.unfold(0, block_size + 1, block_size)
    return unfolded[:, :-1], unfolded[:, 1:]


def model(data: str = "bible", block_size: int = 64, encoding: str | None = None) -> nn.Module:
    vocabulary, _ = load(data, encoding)
    return transformer(len(vocabulary), block_size)


def optimizer(parameters: Any) -> torch.optim.Optimizer:
    return light(torch.optim.AdamW)(parameters, lr=0.003, weight_decay=0.0)


# ---- the text --------------------------------------------------------------------------------------------------------


@cache
def load(source: str, encoding: str | None = None) -> tuple[str, Tensor]:
    """Return the text's distinct characters, and the text as indices into them."""
    if source == "bible" and encoding:
        raise ValueError("--encoding is for a file: name one with --data")
    pieces = _read_pieces(source, encoding)
    vocabulary = "".join(sorted(set[str]().union(*pieces)))
    code_points = _code_points(vocabulary)
    # The text is freed before the tokens take their eight bytes each.
    narrow_type = np.min_scalar_type(len(vocabulary))
    narrow_tokens = [code_points.searchsorted(_code_points(piece)).astype(narrow_type) for piece in pieces]
    del pieces
    return vocabulary, torch.from_numpy(np.concatenate(narrow_tokens, dtype=np.int64))


def _code_points(text: str) -> np.ndarray[Any, Any]:
    return np.frombuffer(text.encode("utf-32-le"), "<u4")


def _read_pieces(source: str, encoding: str | None) -> list[str]:
    """Return the text in pieces, with a note if it is a table."""
    if source == "bible":
        text = bible()
        return [text[start : start + PIECE_CHARACTERS] for start in range(0, len(text), PIECE_CHARACTERS)]
    path = Path(str(source))
    has_table_suffix = any(suffix.lower() in TABLE_SUFFIXES for suffix in path.suffixes)
    if has_table_suffix:  # first, as reading a binary table fails
        logger.info(TABLE_NOTE, source)
    pieces = _read_file(path, encoding)
    if not has_table_suffix and _is_table(pieces[0]):
        logger.info(TABLE_NOTE, source)
    return pieces


def _read_file(path: Path, encoding: str | None) -> list[str]:
    """Return a file's text in at least one piece. Raise DataError with the cause and the remedy."""
    try:
        "".encode(encoding or "utf-8")  # refuses codecs such as base64 too
        return [*read_pieces(path, encoding)] or [""]
    except LookupError:
        raise DataError(f"--encoding must be a text encoding such as latin-1 or utf-16-le, got {encoding!r}") from None
    except OSError as error:
        raise DataError(f"{path}: {error.strerror}") from error
    except UnicodeError as error:
        raise DataError(f"{error}, or name its encoding, as in --encoding cp1252 or utf-16-le") from None
    except ValueError as error:
        raise DataError(str(error)) from error


def _is_table(start: str) -> bool:
    """Return whether the first lines of a text all have the same number of fields, and a number among them."""
    lines = [line for line in start.splitlines()[1:-1] if line.strip()][:20]  # without a header and a cut line
    if len(lines) < 3:
        return False
    for delimiter in ",;\t| ":
        rows = [*csv.reader(lines, delimiter=delimiter, skipinitialspace=True)]
        widths = {len(row) for row in rows}
        if len(widths) == 1 and widths != {1} and all(map(_has_number, rows)):
            return True
    return False


def _has_number(row: list[str]) -> bool:
    return any(re.fullmatch(r"[-+]?[.,]?\d[\d.,]*(e[-+]?\d+)?", field.strip().lower()) for field in row)


def bible() -> str:
    """Return the King James Bible without verse numbers."""
    try:
        # Its reader opens a pager where it finds a terminal, so it gets none.
        run = subprocess.run(BIBLE, stdin=subprocess.DEVNULL, capture_output=True, timeout=60, encoding="utf-8")
    except FileNotFoundError:
        raise ValueError("the Bible is not installed: apt-get install bible-kjv bible-kjv-text") from None
    if run.returncode or not run.stdout:
        raise ValueError(f"the Bible cannot be read ({run.stderr.strip()}): apt-get install bible-kjv bible-kjv-text")
    return re.sub(r"^\w+:\d+ ", "", run.stdout, flags=re.MULTILINE)


# ---- the network -----------------------------------------------------------------------------------------------------


def transformer(vocabulary: int, block_size: int, width: int = 64, heads: int = 4, layers: int = 2) -> nn.Module:
    """Return a decoder-only transformer that maps (batch, length) tokens to the logits of each next token."""
    blocks = (Block(width, heads) for _ in range(layers))
    return nn.Sequential(
        Entrance(vocabulary, block_size, width), *blocks, nn.LayerNorm(width), nn.Linear(width, vocabulary)
    )


class Entrance(nn.Module):
    """The sum of token and position embeddings."""

    def __init__(self, vocabulary: int, block_size: int, width: int) -> None:
        super().__init__()
        self.characters, self.places = nn.Embedding(vocabulary, width), nn.Embedding(block_size, width)

    def forward(self, characters: Tensor) -> Any:
        return self.characters(characters) + self.places.weight[: characters.shape[1]]


class Block(nn.Module):
    """A pre-norm transformer block: causal self-attention (`ask`, `answer`) and a feed-forward network (`think`)."""

    def __init__(self, width: int, heads: int) -> None:
        super().__init__()
        self.heads, self.norm = heads, nn.LayerNorm(width)
        self.ask, self.answer = nn.Linear(width, 3 * width), nn.Linear(width, width)
        self.think = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x: Tensor) -> Any:
        # (batch, length, 3 * width) to three of (batch, heads, length, width of a head)
        queries, keys, values = self.ask(self.norm(x)).unflatten(2, (3, self.heads, -1)).permute(2, 0, 3, 1, 4)
        attended = nn.functional.scaled_dot_product_attention(queries, keys, values, is_causal=True)
        x = x + self.answer(attended.transpose(1, 2).flatten(2))
        return x + self.think(x)
