"""How Sphinx makes the site, by `make docs`: its source is the whole repository, so that links beyond docs/ lead on."""

from __future__ import annotations

import os
import re
import sys
from importlib import import_module
from pathlib import Path

import mpi4py
from sphinx.application import Sphinx

ROOT = Path(__file__).resolve().parents[1]
sys.path[:0] = str(ROOT / "src"), str(ROOT / "docs")
mpi4py.rc.initialize = False  # docstrings are read by one process

project = "hpcdl"
root_doc = "docs/index"
include_patterns = [
    "*.md",
    "docs/**.md",
    "benchmarks/results/*.md",
    "jobs/*.md",
    "tests/README.md",
    "tests/releases/*.md",
]
exclude_patterns = [".*", "site", "build", "dist"]
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx_copybutton"]

html_theme = "furo"
html_title = "hpcdl"
html_copy_source = False
html_show_sphinx = False
html_show_copyright = False
html_static_path = ["style"]
html_css_files = ["hpcdl.css"]
html_theme_options = {"navigation_with_keys": True}
templates_path: list[str] = []

myst_heading_anchors = 4  # with the names that GitHub gives them
myst_enable_extensions = ["attrs_inline"]
suppress_warnings = ["myst.xref_ambiguous"]
copybutton_exclude = ".linenos, .gp, .go"

autodoc_preserve_defaults = True
autodoc_member_order = "bysource"
autodoc_typehints_format = "short"
add_module_names = False
python_use_unqualified_type_names = True
default_role = "code"
smartquotes = False  # "sum" can be copied

FRONT = '<!doctype html>\n<meta charset="utf-8">\n<meta http-equiv="refresh" content="0; url=docs/index.html">\n'


def setup(app: Sphinx) -> None:
    """Say where Sphinx is to be helped."""
    app.connect("source-read", add_help)
    app.connect("autodoc-process-docstring", from_markdown)
    app.connect("autodoc-skip-member", skip)
    app.connect("build-finished", lead_to_the_front)


def add_help(app: Sphinx, page: str, source: list[str]) -> None:
    """Put what `hpcdl COMMAND --help` prints behind the page on the commands, and docstrings behind the others."""
    from reference import PAGES, details, options_details

    source[0] += "".join(details(each) for each in PAGES if page == f"docs/reference/api/{each.removeprefix('hpcdl.')}")
    if page == "docs/reference/train-options":
        source[0] += options_details()
    if page != "docs/reference/commands":
        return
    os.environ |= {"COLUMNS": "100", "NO_COLOR": "1"}
    from hpcdl.cli.main import COMMANDS, Parser

    for name, purpose in COMMANDS.items():
        parser = Parser(f"hpcdl {name}", description=f"{purpose[0].upper()}{purpose[1:]}.", allow_abbrev=False)
        import_module(f"hpcdl.cli.{name}").add_arguments(parser)
        source[0] += f"\n## hpcdl {name}\n\n```text\n{parser.format_help()}```\n"


def from_markdown(app: Sphinx, what: str, name: str, thing: object, options: object, lines: list[str]) -> None:
    """Our docstrings are Markdown; autodoc reads reStructuredText."""
    literal = False
    for number, line in enumerate(lines):
        if literal and line.strip():
            literal = line.startswith("    ")
        elif not literal and line.startswith("    ") and lines[number - 1] == "" and number > 1:
            lines[number - 1], literal = "\n::\n", True  # an indented block is code
        if not literal and not line.startswith((">>>", "...")):
            code_or_not = re.split(r"(`[^`]+`)", line)
            lines[number] = "".join(f"`{part}`" if part[:1] == "`" else escaped(part) for part in code_or_not)
    lines[:] = "\n".join(lines).split("\n")


def escaped(text: str) -> str:
    """The text, with what has a meaning in reStructuredText alone having none."""
    return re.sub(r"[*|]|(?<=\w)_(?!\w)", r"\\\g<0>", text)


def skip(app: Sphinx, what: str, name: str, thing: object, skipped: bool, options: object) -> bool:
    """Leave out what only says which field of a tuple it is: the signature has it."""
    return skipped or (getattr(thing, "__doc__", None) or "").startswith("Alias for field number")


def lead_to_the_front(app: Sphinx, error: Exception | None) -> None:
    """Have the site's own address lead to docs/index.html."""
    if not error:
        Path(app.outdir, "index.html").write_text(FRONT, encoding="utf-8")
