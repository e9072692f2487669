"""The blocks of code on our pages of Markdown, and a reader who copies them into a shell."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable, Mapping
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from limits import HANG_S

ROOT = Path(__file__).resolve().parents[2]

FENCE = re.compile(r"^(`{3,})([a-z-]*)[^\n]*\n(.*?)^\1 *$", re.MULTILINE | re.DOTALL)
NOT_RUN = re.compile(r"<!-- not run: (.+?) -->\s*\Z")
"""What stands above a block that cannot run in the tests, with the reason."""
START = re.compile(
    r"(?:#!.*\n)?# (?:mpiexec (?:.* )?-n (\d+) )?"
    r"(?:python(?: -m hpcdl\.run)?|pytest|sbatch|hpcdl train) ([\w-]+\.\w+)\n"
)
"""How a block begins that the reader saves: with what starts it, and so with its name."""
MARK = "== printed by block "
"""What comes ahead of the output of each block of shell, with its number."""


class Block(NamedTuple):
    """A block of code on a page: its language, its text, and why it is not run, if so."""

    page: Path
    number: int
    language: str
    text: str
    why_not: str

    def __str__(self) -> str:
        return f"{self.page.relative_to(ROOT)}, block {self.number} ({self.language})"

    @property
    def start(self) -> tuple[int, str]:
        """On how many ranks the reader starts it, and the name of its file."""
        found = START.match(self.text)
        assert found, f"{self}: its first line, such as # mpiexec -n 2 python sum.py, says how the reader starts it"
        return int(found[1] or 1), found[2]


def pages() -> list[Path]:
    """All pages for readers: those of the root, of docs, examples, jobs and benchmarks, and two on the tests."""
    folders = ("docs", "benchmarks/results", "examples", "jobs", "tests/releases")
    single_pages = [*ROOT.glob("*.md"), ROOT / "tests/README.md"]
    return sorted([*single_pages, *(page for folder in folders for page in (ROOT / folder).rglob("*.md"))])


def blocks(page: Path) -> list[Block]:
    """The blocks of a page, from its top."""
    text = page.read_text(encoding="utf-8")
    found = []
    for number, fence in enumerate(FENCE.finditer(text)):
        why = NOT_RUN.search(text, 0, fence.start())
        found.append(Block(page, number, fence[2], fence[3], why[1] if why else ""))
    return found


def save(page: Path, folder: Path) -> None:
    """Save the files that the page shows."""
    for block in blocks(page):
        if block.language in ("python", "bash") and not block.why_not:
            (folder / block.start[1]).write_text(block.text)


def copied(page: Path, folder: Path, env: Mapping[str, str], on: Callable[[list[str]], list[str]] = list) -> None:
    """Do what the page says, in a shell, and see that its commands print what the page shows; `on` is another host."""
    found, typed = blocks(page), ""
    for block, shown in zip(found, [*found[1:], None], strict=True):
        if block.language in ("python", "bash"):
            typed += f"cat > {block.start[1]} << 'END OF FILE'\n{block.text}END OF FILE\n"
        elif block.language == "sh":
            fails = shown is not None and re.search(r" failed|Error: ", shown.text)
            typed += f'echo "{MARK}{block.number}"\nset {"+" if fails else "-"}e\n{block.text}'
    done = subprocess.run(
        on(["bash", "-c", typed]),
        cwd=folder, env=env, timeout=HANG_S, text=True,
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip
    assert done.returncode == 0, f"{page.name} ended with status {done.returncode}:\n{done.stdout}"
    said = re.split(rf"^{MARK}(\d+)\n", done.stdout, flags=re.MULTILINE)
    output = dict(zip(said[1::2], said[2::2], strict=True))
    for command, shown in pairwise(found):
        if command.language == "sh" and shown.language == "text":
            assert_printed(shown, output[str(command.number)])


def patterns_of(shown: Block) -> list[str]:
    """Return a pattern for each line of the block, apart from a console's commands; `...` is anything."""
    lines = [line for line in shown.text.splitlines() if not line.startswith("$ ")]
    return [".*".join(map(re.escape, line.split("..."))) for line in lines]


def assert_printed(shown: Block, printed: str) -> None:
    """Assert that each line of the block was printed. Ranks print when they like, also into each other's lines."""
    for pattern in patterns_of(shown):
        assert re.search(pattern, printed), f"{shown}: there is no {pattern!r} in\n{printed}"


def readme_use(word: str) -> tuple[str, Block]:
    """Return the README's first program or console with this word, as text to run, and the block with its output."""
    found = blocks(ROOT / "README.md")
    block = next(each for each in found if word in each.text)
    if block.language == "console":
        return "\n".join(re.findall(r"(?m)^\$ (.*)", block.text)), block
    shown = found[block.number + 1]
    assert shown.language == "text" and shown.text.strip(), f"{block} is not followed by what it prints"
    return block.text, shown


SPEED_UPS = {"PYTHONPATH": str(ROOT / "tests" / "tools" / "startup")}
"""Shortens the import of torch, and makes nothing importable that a job could need."""


def bare_environment() -> dict[str, str]:
    """The variables of a new login: no environment of Python, of ours only SPEED_UPS; pip is told its index."""
    path = [folder for folder in os.environ["PATH"].split(os.pathsep) if folder != str(Path(sys.prefix, "bin"))]
    needed = {"HOME": os.environ["HOME"], "PATH": os.pathsep.join(path)} | SPEED_UPS
    index = ("PIP_", "HTTP_PROXY", "HTTPS_PROXY", "NO_PROXY")
    return needed | {name: value for name, value in os.environ.items() if name.upper().startswith(index)}


def copy_of_the_repository(folder: Path) -> Path:
    """The files that git would commit, as a clone has them."""
    copy = 'git ls-files -z --cached --others --exclude-standard | tar -c --null -T - | tar -x -C "$0"'
    subprocess.run(["bash", "-c", copy, folder], cwd=ROOT, check=True, timeout=HANG_S)
    return folder
