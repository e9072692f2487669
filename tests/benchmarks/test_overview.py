"""The README's table and picture show the committed results, with their losses."""

import re
import sys
from pathlib import Path
from xml.etree import ElementTree

sys.path.append(str(Path(__file__).resolve().parents[2]))

from benchmarks import overview
from benchmarks.overview import Cell, Panel
from benchmarks.speed import report

README = overview.README.read_text(encoding="utf-8")


def table_rows(text):
    """Return the cells of each row of a text's first table, without the ruler."""
    head, _, *rows = re.search(r"(?m)(?:^\|.*\n)+", text)[0].splitlines()
    return [[cell.strip() for cell in row.split("|")[1:-1]] for row in (head, *rows)]


def summary_of(page):
    return table_rows((overview.README.parent / page).read_text(encoding="utf-8").partition("## Summary")[2])


def entry(part, ranks, variant, scale):
    cases = [("allreduce", 16, 0.25), ("ring", 16, 2), ("fresh_halving", 256 << 10, 0.5), ("fresh/kept", 16, 9)]
    results = [{"row": row, "size": size, "ratio": scale * ratio} for row, size, ratio in cases]
    return {"part": part, "mpi": "mpich", "ranks": ranks, "variant": variant, "code": "current", "results": results}


def test_a_loss_is_drawn_counted_and_named():
    cells = [Cell(0.25, "a"), Cell(0.25, "b"), Cell(2, "the loser")]
    picture = ElementTree.fromstring(overview.picture([Panel("title", "source", {"row": cells})]))
    assert {"0.50", "1 of 3", "2.00: the loser"} <= {each.text for each in picture.iter()}
    (lost,) = (each.get("d") for each in picture.iter() if each.get("stroke") == overview.ORANGE)
    assert re.findall(r"M(\d+)", lost) == [str(overview.x_of(2))]


def test_the_picture_is_that_of_the_results():
    drawn, stored = overview.picture(overview.panels()), (overview.RESULTS / "overview.svg").read_text()
    assert stored == drawn, "python benchmarks/overview.py"


def test_the_readmes_figures_are_those_of_the_results():
    assert overview.with_figures(README) == README, "python benchmarks/overview.py"


def test_each_row_of_the_readme_stands_on_its_linked_page_under_the_same_heads():
    head, *rows = table_rows(README)
    assert 0 < len(rows) <= 5
    for link, *means in rows:
        label, page = re.fullmatch(r"\[(.+)\]\((.+)\)", link).groups()
        page_head, *page_rows = (row[: len(head)] for row in summary_of(page))
        assert page_head == head
        assert [label, *means] in page_rows, page
        assert re.fullmatch(r"(\d\.\d\d)?\|\d\.\d\d", "|".join(means))


def test_each_ratio_in_the_readmes_prose_links_to_a_summary_that_has_it():
    prose = re.sub(r"(?ms)^```.*?^```|^\|[^\n]*|Python 3\.\d+", "", README)
    links = re.findall(r"\[(\d\.\d\d)\]\((\S+?)\)", prose)
    assert [ratio for ratio, _ in links] == re.findall(r"\d\.\d\d", prose) != []
    for ratio, page in links:
        assert any(ratio in row for row in summary_of(page)), (ratio, page)


def test_the_picture_has_each_mean_of_the_readmes_table():
    rows = [(label, cells) for panel in overview.panels() for label, cells in panel.rows.items()]
    drawn = [f"{overview.mean_of(cells):.2f}" for label, cells in rows if re.search(": 2 ranks|unchanged", label)]
    assert sorted(drawn) == sorted(mean for _, *means in table_rows(README)[1:] for mean in means if mean)


def test_the_summary_leaves_out_oversubscription_latency_and_other_builds():
    ordinary = [entry("map", "2", "", 1), entry("hosts", "2x1", "TCP", 2), entry("funneled", "2", "", 3)]
    special = [entry("ranks", "4", "", 5), entry("hosts", "3x1", "TCP", 5), entry("hosts", "2x1", "500 us", 5)]
    special += [entry("limited", "2x1", "1 Gbit/s", 5), entry("map", "2", "", 5) | {"code": "no kernel"}]
    summary = report.summary_ratios(ordinary + special)
    assert summary[report.AUTO] == ([0.25], [0.5])
    assert summary[report.SHORT] == ([2], [4])
    assert summary[report.LONG] == ([0.5], [1])
    assert summary[report.FUNNELED] == ([0.75], [])


def test_a_limited_link_has_a_line_for_each_layout():
    entries = [entry("limited", "2x1", "1 Gbit/s", 1), entry("limited", "4x1", "1 Gbit/s", 2)]
    rows = overview.collectives("", entries).rows
    assert [rows[f"named, long: {nodes} nodes at 1 Gbit/s"][0].ratio for nodes in (2, 4)] == [0.5, 1]
    assert "| 4 | MPICH | 0.50 | 4.00 | 1.00 |" in [*report.limited(entries)][-1]


def test_a_script_that_beats_gloo_is_below_one():
    times = {"ms": {"gloo": [4, 4], "hpcdl": [1, 1]}}
    parts = {"programs-hosts-1": {"found": {"zero": times}}, "calls": {}}
    assert overview.scripts(parts).rows["unchanged scripts, two nodes"] == [Cell(0.25, "zero")]


def test_every_measured_collective_is_one_dot_and_has_a_plain_name():
    current = [each for each in overview.load("speed").values() if each["code"] == "current"]
    entries = overview.of(current, "map", "funneled", "ranks", "hosts", "limited")
    ratios = [cell["ratio"] for each in entries for cell in each["results"] if cell["row"] not in report.OWN]
    cells = [cell for panel in overview.panels()[:2] for cells in panel.rows.values() for cell in cells]
    assert sorted(cell.ratio for cell in cells) == sorted(ratios)
    assert not [cell.case for cell in cells if re.search("_|fresh|rotating|planned", cell.case)]
