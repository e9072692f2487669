"""The page that hpcdl draw writes, as headless Chromium shows it: its numbers are the schedules', its keys step."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from limits import HANG_S

from hpcdl.cli.draw import page
from hpcdl.collectives import Schedule, counts, schedule
from hpcdl.collectives.draw import drawn, evenly

BROWSER, DRIVER = shutil.which("chromium"), shutil.which("chromedriver")
OPTIONS = """--headless --no-sandbox --disable-gpu --disable-quic --no-first-run --disable-background-networking
    --disable-component-update --disable-sync --disable-dev-shm-usage --window-size=1280,900"""
LEFT, UP, RIGHT, DOWN, HOME, END, ESCAPE = "\ue012\ue013\ue014\ue015\ue011\ue010\ue00c"  # as WebDriver names keys

pytestmark = [
    pytest.mark.exhaustive,
    pytest.mark.skipif(not BROWSER or not DRIVER, reason="needs Debian's chromium and chromium-driver"),
]


class Reader:
    """Who looks at the page, which calls its own functions by these names."""

    def __init__(self, browser: Any, file: Path) -> None:
        self.browser, self.run = browser, browser.execute_script
        browser.get(file.as_uri())
        self.choose("data.families[data.start.family]", "data.start.ranks")  # as the page does: now it is unpacked

    def choose(self, family: str, ranks: object) -> None:
        self.browser.execute_async_script(f"choose({family}, {ranks}).then(arguments[0])")

    def field(self, name: str) -> Any:
        return self.browser.find_element("id", name)

    def text(self, name: str) -> str:
        return str(self.field(name).text)

    def press(self, keys: str) -> str:
        """Press keys on the page itself; what the status says then."""
        for key in keys:
            self.browser.find_element("tag name", "body").send_keys(key)
        return self.text("status")

    def assert_shows(self, asked: Schedule, rounds: list[int]) -> None:
        """After these rounds, up to the end, the right ranks are counted in every block, and the table is right."""
        frames = drawn(asked).held
        for number in rounds:
            self.run(f"shown.bytes = {asked.n}; go({number})")
            held = self.run("return shown.frames[shown.round].map((row) => row.map((held) => held && held.who))")
            assert held == [[held and sorted(held.ranks) for held in row] for row in frames[number].values()]
        cells = "(row) => [...row.querySelectorAll('td')].map((cell) => cell.textContent)"
        costs = [counts(asked, rank) for rank in asked.group]
        assert self.run(f"return [...document.querySelectorAll('#table tr')].map({cells})") == [
            [str(cost.messages), f"{cost.sent} B", f"{cost.added} B"] for cost in costs
        ]
        assert self.text("status") == "The end"


@pytest.fixture(scope="module")
def browser(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    from selenium import webdriver

    options = webdriver.ChromeOptions()
    options.binary_location = str(BROWSER)
    for option in [*OPTIONS.split(), f"--user-data-dir={tmp_path_factory.mktemp('chromium')}"]:
        options.add_argument(option)
    options.set_capability("goog:loggingPrefs", {"browser": "ALL"})
    driver = webdriver.Chrome(options=options, service=webdriver.ChromeService(DRIVER))
    driver.set_page_load_timeout(HANG_S)
    driver.set_script_timeout(HANG_S)
    yield driver
    driver.quit()


@pytest.fixture(scope="module")
def file(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The page with everything in it, as a reader gets it."""
    written = tmp_path_factory.mktemp("page") / "page.html"
    written.write_text(page(evenly("ring", 5)), encoding="utf-8")
    return written


@pytest.fixture
def reader(browser: Any, file: Path) -> Iterator[Reader]:
    yield Reader(browser, file)
    assert [entry for entry in browser.get_log("browser") if entry["level"] != "INFO"] == []


def test_the_page_with_all_schedules_is_below_256_kib(file: Path) -> None:
    assert file.stat().st_size < 1 << 18


@pytest.mark.parametrize(
    ("name", "ranks", "nodes"),
    [
        ("ring", 64, None),
        ("halving", 32, None),
        ("folded", 13, None),
        ("binary_blocks", 63, None),
        ("doubling", 7, None),
        ("tree", 1, None),
        ("by_node:ring, 4 ranks a node", 13, [4, 4, 4, 1]),
        ("by_master:ring, 8 ranks a node", 64, [8] * 8),
    ],
)
def test_the_pages_numbers_are_the_schedules(reader: Reader, name: str, ranks: int, nodes: list[int] | None) -> None:
    asked = evenly(name.split(",")[0], ranks, nodes=nodes)
    rounds = drawn(asked).rounds
    reader.choose(f"data.families.find((each) => listed(each) === '{name}')", ranks)
    reader.assert_shows(asked, [len(rounds) // 2, len(rounds)])
    messages = sum(map(len, rounds))
    said = f"{len(rounds)} round{'s' * (len(rounds) != 1)}, {messages} message{'s' * (messages != 1)}."
    assert reader.text("summary").startswith(said) and reader.text("all-messages") == str(messages)


@pytest.mark.parametrize("collective", ["reduce_scatter", "allgather", "reduce", "broadcast"])
def test_other_collectives_and_schedules_have_a_page_too(browser: Any, tmp_path: Path, collective: str) -> None:
    asked = schedule("binary_blocks", 6, 10, collective=collective, root=4)
    (tmp_path / "page.html").write_text(page(asked, max_ranks=3), encoding="utf-8")
    Reader(browser, tmp_path / "page.html").assert_shows(asked, [*range(len(drawn(asked).held))])


def test_keys_slider_and_buttons_step_through_the_rounds(reader: Reader) -> None:
    first, second, third = (f"Round {number} of 8: 5 messages" for number in (1, 2, 3))
    for keys, status in ((LEFT, first), (RIGHT * 2, third), (LEFT, second), (END + RIGHT, "The end"), (HOME, first)):
        assert reader.press(keys) == status
    reader.field("round").send_keys(RIGHT)  # as every slider does
    assert (reader.text("status"), reader.field("round").get_attribute("value")) == (second, "1")
    for button, status in {"forward": third, "back": second, "last": "The end", "first": first}.items():
        reader.field(button).click()
        assert reader.text("status") == status

    # Keys in a field are the field's.
    field = reader.field("size")
    field.send_keys(HOME, RIGHT, "0")
    assert (field.get_attribute("value"), reader.text("status")) == ("205 MiB", first)
    field.send_keys("?")
    assert field.get_attribute("aria-invalid") == "true" and "vector of 205 MiB" in reader.text("summary")


def test_space_plays_to_the_end_and_stops(reader: Reader) -> None:
    reader.run("window.setInterval = (act) => { window.tick = act; return 1; }")
    reader.press(END + LEFT + " ")
    assert reader.text("play") == "Pause"
    reader.run("tick()")
    assert (reader.text("status"), reader.text("play")) == ("The end", "Play")
    assert reader.press(" ") == "Round 1 of 8: 5 messages"  # from the start again
    reader.press(" ")
    assert reader.text("play") == "Play"


def test_one_rank_can_be_followed_and_a_bracketing_is_told(reader: Reader) -> None:
    for keys, said in {
        DOWN + DOWN: "Rank 1 sends A to 2; it gets E from 0.",
        RIGHT: "Rank 1 sends E to 2; it gets D from 0.",
        UP: "Rank 0 sends D to 1; it gets C from 4.",
        ESCAPE: "0\u21921 +D, ",
    }.items():
        reader.press(keys)
        assert reader.text("detail").startswith(said)
    reader.press(END)
    held = drawn(evenly("ring", 5)).held[-1][2][0]
    told = f"Rank 2, block A: counts all 5 ranks, added as {held and held.sum}."
    assert reader.run("return cellDetail(2, 0)") == told


def test_a_number_of_ranks_that_cannot_be_served_leads_to_the_next(reader: Reader) -> None:
    for asked, shown in ((8, 8), (9, 16), (15, 8), (64, 64), (99, 64), (1, 1), (-3, 1)):
        reader.choose("data.families.find((each) => each.name === 'halving')", asked)
        assert reader.text("title").startswith(f"allreduce by halving on {shown} rank")


def test_nothing_is_wider_than_the_window_and_the_picture_is_not_empty(reader: Reader) -> None:
    for width, ranks in ((420, 5), (420, 64), (1280, 5), (1280, 64)):
        metrics = {"width": width, "height": 900, "deviceScaleFactor": 1, "mobile": False}
        reader.browser.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", metrics)
        reader.choose("shown.family", ranks)
        assert reader.run("return document.documentElement.scrollWidth") <= width
    reader.browser.execute_cdp_cmd("Emulation.clearDeviceMetricsOverride", {})
    pixels = "pen.getImageData(0, 0, canvas.width, canvas.height).data.buffer"
    assert reader.run(f"return new Set(new Uint32Array({pixels})).size") > 5
