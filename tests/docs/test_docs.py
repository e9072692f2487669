"""The site builds without a warning, and has all that is public; every link and every command leads somewhere."""

import ast
import inspect
import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pages
import pytest
from limits import HANG_S
from pages import ROOT

from hpcdl.cli.main import COMMANDS, parse
from hpcdl.cli.train.argv import task_path
from hpcdl.cli.train.resolve import resolve
from hpcdl.settings import VARIABLES
from hpcdl.train.config import ConfigError
from hpcdl.train.task.options import POSITIONAL_COUNTS, TaskOption

DOCS = ROOT / "docs"
SECTIONS = (
    *("tutorial", "install.md", "collectives", "pytorch", "cluster", "testing.md", "trainer", "survey", "reference"),
    *("architecture.md", "extending.md"),
)

LINK = re.compile(r"\]\((?![a-z]+:)([^)\s]+)\)")
HEADING = re.compile(r"^#{1,6} +(.*?) *$", re.MULTILINE)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if not all(map(find_spec, ("sphinx", "myst_parser", "furo", "sphinx_copybutton"))):
        pytest.skip("what makes the site is not installed: make docs")
    folder = tmp_path_factory.mktemp("site")
    words = [sys.executable, "-m", "sphinx", "-q", "-W", "--keep-going", "-c", str(DOCS), str(ROOT), str(folder)]
    done = subprocess.run(words, cwd=ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=HANG_S)
    assert done.returncode == 0 and not done.stdout, done.stdout
    return folder


@pytest.mark.exhaustive
def test_the_site_is_whole_and_needs_no_network(site: Path) -> None:
    made = {str(page.relative_to(site).with_suffix(".md")) for page in site.rglob("*.html")}
    assert {str(page.relative_to(ROOT)) for page in pages.pages()} <= made
    for page in site.rglob("*.html"):
        fetched = re.findall(r"<(?:script|link|img|iframe)\b[^>]*(?:src|href)=\"(?:https?:)?//[^>]*", page.read_text())
        assert not fetched, f"{page.relative_to(site)}: {fetched}"


@pytest.mark.exhaustive
@pytest.mark.parametrize("module", ["", "torch", "train", "compress", "sgd", "survive", "collectives", "testing"])
def test_the_reference_has_all_that_is_public_with_a_word_on_each(site: Path, module: str) -> None:
    html = (site / "docs" / "reference" / "api" / f"{module or 'hpcdl'}.html").read_text()
    modules = {"collectives", "backend"}  # with pages of their own
    for name in {*import_module(f"hpcdl.{module}".strip(".")).__all__} - modules:
        entry = rf'id="hpcdl\.(?:[\w.]+\.)?{name}">(?:(?!</dl>).)*?</dt>\s*<dd><p[^>]*>.+?</p>'
        assert re.search(entry, html, re.DOTALL), f"hpcdl.{module} has {name}, of which the reference says nothing"


@pytest.mark.exhaustive
def test_the_site_says_what_each_command_takes(site: Path) -> None:
    html = (site / "docs" / "reference" / "commands.html").read_text()
    for name in COMMANDS:
        assert f'id="hpcdl-{name}"' in html and f"usage: hpcdl {name} " in re.sub(r"<[^>]+>", "", html), name
    assert "--warmup-epochs" in (site / "docs" / "reference" / "train-options.html").read_text()


@pytest.mark.skipif(not shutil.which("chromedriver"), reason="apt-get install chromium chromium-driver")
@pytest.mark.exhaustive
def test_no_line_is_cut_off_from_a_phone_to_a_wide_screen(site: Path) -> None:
    webdriver = pytest.importorskip("selenium.webdriver")
    options = webdriver.ChromeOptions()
    for word in ["--headless", "--disable-background-networking", *["--no-sandbox"] * (os.geteuid() == 0)]:
        options.add_argument(word)
    right = (
        "return Math.max(document.querySelector('article').getBoundingClientRect().right, document.body.scrollWidth)"
    )
    with webdriver.Chrome(options, webdriver.ChromeService(shutil.which("chromedriver"))) as browser:
        for width in (360, 800, 1100, 1200, 1400, 1920):
            screen = {"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": False}
            browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", screen)
            for page in ("README", "docs/reference/api/torch"):
                browser.get((site / f"{page}.html").as_uri())
                assert browser.execute_script(right) <= width, page


@pytest.mark.thorough
def test_the_tables_of_the_reference_are_those_of_the_docstrings(tmp_path: Path) -> None:
    (tmp_path / "reference" / "api").mkdir(parents=True)
    subprocess.run([sys.executable, shutil.copy(DOCS / "reference.py", tmp_path)], check=True, timeout=HANG_S)
    for page in (tmp_path / "reference").rglob("*.md"):
        assert (DOCS / page.relative_to(tmp_path)).read_text() == page.read_text(), "make reference"


def test_every_page_lies_in_a_section_and_is_in_the_index() -> None:
    text, _, sidebar = (DOCS / "index.md").read_text().partition("```{toctree}")
    linked = set(LINK.findall(text))
    for page in {*DOCS.rglob("*.md")} - {DOCS / "index.md", *DOCS.glob("decisions/*")}:
        assert page.relative_to(DOCS).parts[0] in SECTIONS, page
        assert str(page.relative_to(DOCS)) in linked, page
        name = str(page.relative_to(DOCS).with_suffix(""))
        assert sidebar.split().count(name) == 1, f"one toctree must list {name}"


def test_the_page_on_horovod_has_each_name() -> None:
    horovod = pytest.importorskip("hpcdl.horovod")
    names = {name for name, each in vars(horovod).items() if name[0] != "_" and not inspect.ismodule(each)}
    assert names - {"WORLD"} <= {*re.findall(r"`(\w+)", (DOCS / "pytorch" / "horovod.md").read_text())}


def test_the_page_on_environment_variables_has_each() -> None:
    page = (DOCS / "reference" / "commands.md").read_text()
    section = page.partition("\n## Environment variables\n")[2].partition("\n## ")[0]
    assert re.findall(r"^\| `(\w+)`", section, re.MULTILINE) == sorted(VARIABLES)


@pytest.mark.parametrize("page", [pytest.param(page, id=str(page.relative_to(ROOT))) for page in pages.pages()])
def test_every_link_leads_to_a_file_and_a_heading(page: Path) -> None:
    text = pages.FENCE.sub("", page.read_text(encoding="utf-8"))
    for link in LINK.findall(re.sub(r"(?<!\[)`[^`\n]+`(?!\]\()", "", text)):  # code may be the text of a link
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        assert ROOT in target.parents and target.is_file(), f"{link} leads nowhere"
        assert not anchor or anchor in anchors(target), f"{link}: there are {anchors(target)}"


def anchors(page: Path) -> list[str]:
    """What GitHub and the site call the headings of a page."""
    found: list[str] = []
    for heading in HEADING.findall(pages.FENCE.sub("", page.read_text(encoding="utf-8"))):
        words = re.sub(r"[^\w\- ]", "", re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", heading).lower()).replace(" ", "-")
        again = sum(re.fullmatch(rf"{re.escape(words)}(-\d+)?", other) is not None for other in found)
        found.append(f"{words}-{again}" if again else words)
    return found


def check_train(line, saved):
    """Refuse what hpcdl train would. The task's options are read from its source: running it may need a download."""
    line.flags.pop("config", None)  # a file of the reader's
    path = task_path(line.task)
    files = [each for each in (saved / path, ROOT / path) if each.exists()][:1]
    files = files or [*saved.glob("*.py"), *(ROOT / "examples" / "tasks").glob(path.name)]  # it is the reader's own
    functions = [
        node
        for file in files
        for node in ast.parse(file.read_text()).body
        if getattr(node, "name", 0) in POSITIONAL_COUNTS
    ]
    names = {
        each.arg
        for node in functions
        for each in [*node.args.args[POSITIONAL_COUNTS[node.name] :], *node.args.kwonlyargs]
    }
    resolve(line, {name: TaskOption(name, Any, None, ("data",)) for name in names})


@pytest.mark.parametrize(
    "words", ["--no-such-option 3", "task.py --epoch 3", "--lr fast", "--every 2", "text --hidden 3"]
)
def test_a_wrong_train_command_on_a_page_would_be_noticed(words, tmp_path):
    with pytest.raises(ConfigError):
        check_train(parse(["train", *words.split()]).line, tmp_path)


def test_every_command_that_a_page_shows_is_there(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE)
    monkeypatch.chdir(tmp_path)
    shown = 0
    for page in pages.pages():
        for block in pages.blocks(page):
            if pages.START.match(block.text):  # commands take algorithms from files that the reader saves
                (tmp_path / block.start[1]).write_text(block.text)
        shells = "".join(block.text for block in pages.blocks(page) if block.language in ("", "sh", "console"))
        for line in re.findall(r"^(?:[^#\n]* )?hpcdl .*", shells, re.MULTILINE):
            words = shlex.split(re.split(" [>|;] |; ", line)[0], comments=True)
            with suppress(SystemExit):  # as --version does
                if hasattr(arguments := parse(words[words.index("hpcdl") + 1 :]), "line"):
                    check_train(arguments.line, tmp_path)
            shown += 1
        for target in re.findall(r"(?:^|`|\$ )make ([a-z-]+)", page.read_text(encoding="utf-8"), re.MULTILINE):
            assert target in targets, f"{page.name}: make {target}"
    assert shown > 40


def test_every_command_that_a_docstring_shows_is_there(tmp_path, monkeypatch):
    monkeypatch.chdir(ROOT)
    shown = 0
    for file in (*(ROOT / "src").rglob("*.py"), *(ROOT / "examples").rglob("*.py")):
        docstrings = "\n".join(file.read_text(encoding="utf-8").split('"""')[1::2])
        for line in re.findall(r"(?:mpiexec -n \d+|srun|^ {4}) ?hpcdl (.*)", docstrings, re.MULTILINE):
            words = shlex.split(re.sub(r"[][]|[)`].*|  .*|\\$", "", line))
            if hasattr(arguments := parse(words), "line"):
                check_train(arguments.line, tmp_path)
            shown += 1
    assert shown >= 5


def test_what_looks_as_if_it_were_run_is_run() -> None:
    copied = {
        *(DOCS / "tutorial").iterdir(),
        DOCS / "collectives/your-own.md",
        DOCS / "cluster/your-cluster.md",
        DOCS / "testing.md",
    }
    for page in pages.pages():
        for block in pages.blocks(page):
            assert block.language in ("python", "sh", "bash", "text", "console", "toml", ""), block
            # A shell's block is run where a page is copied from its top to its end; elsewhere it is "console", or bare.
            assert page in copied or block.language not in ("sh", "bash"), block
            assert page not in copied or not block.why_not or "tests/gpu runs it" in block.why_not, block
