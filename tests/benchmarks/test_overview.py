"""The README's table and picture, and the overview, show the committed results, with their losses."""

import re
import sys
from pathlib import Path
from xml.etree import ElementTree

import pytest

sys.path.append(str(Path(__file__).resolve().parents[2]))

from benchmarks import bars, overview
from benchmarks.overview import Cell, Panel
from benchmarks.speed.collectives import report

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


@pytest.mark.thorough
def test_the_picture_is_that_of_the_results():
    drawn, stored = overview.picture(overview.panels()), (overview.RESULTS / "overview.svg").read_text()
    assert stored == drawn, "python benchmarks/overview.py"
    assert (overview.RESULTS / "summary.svg").read_text() == overview.summary_picture()
    assert (overview.RESULTS / "overview.md").read_text() == overview.page()


def test_the_readmes_picture_has_a_bar_of_the_right_length_and_colour_for_each_figure_of_its_table():
    picture = ElementTree.parse(overview.README.parent / re.search(r"!\[.*\]\((.+)\)", README)[1])
    drawn = [each for each in picture.iter() if each.get("stroke-width")]
    _, *columns = zip(*table_rows(README)[1:], strict=True)
    means = [float(mean) for column in columns for mean in column if mean]
    for bar, mean in zip(drawn, means, strict=True):
        length = int(bar.get("d").partition("h")[2])
        assert bars.LIMIT ** (2 * length / bars.PANEL) == pytest.approx(mean, rel=0.02)
        assert mean == 1 or bar.get("stroke") == (bars.ORANGE if mean > 1 else bars.BLUE)


def test_the_readmes_figures_are_those_of_the_results():
    assert overview.with_figures(README) == README, "python benchmarks/overview.py"


def test_each_row_of_the_readme_stands_on_its_linked_page_under_the_same_heads():
    head, *rows = table_rows(README)
    assert 0 < len(rows) <= 6
    for link, *means in rows:
        label, page = re.fullmatch(r"\[(.+)\]\((.+)\)", link).groups()
        page_head, *page_rows = (row[: len(head)] for row in summary_of(page))
        assert page_head == head
        assert [label, *means] in page_rows, page
        assert any(means) and all(re.fullmatch(r"(\d\.\d\d)?", mean) for mean in means)


def test_the_readme_has_no_ratio_outside_its_table():
    prose = re.sub(r"(?ms)^```.*?^```|^\|[^\n]*|Python 3\.\d+", "", README)
    assert not re.findall(r"\d\.\d\d", prose)


def test_the_overview_has_each_mean_of_the_readmes_table():
    rows = [(label, cells) for panel in overview.panels() for label, cells in panel.rows.items()]
    drawn = [
        f"{overview.mean_of(cells):.2f}" for label, cells in rows if re.search(": 2 (x 2 )?ranks$|unchanged", label)
    ]
    assert sorted(drawn) == sorted(mean for _, *means in table_rows(README)[1:] for mean in means if mean)


def test_the_summary_has_three_layouts_and_leaves_out_the_others_latency_and_other_builds():
    ordinary = [entry("map", "2", "", 1), entry("hosts", "2x1", "TCP", 2), entry("funneled", "2", "", 3)]
    ordinary += [entry("hosts", "2x2", "TCP", 4), entry("long", "2x2", "1 Gbit/s", 8)]
    special = [entry("ranks", "4", "", 5), entry("hosts", "3x1", "TCP", 5), entry("hosts", "2x1", "500 us", 5)]
    special += [entry("limited", "2x1", "1 Gbit/s", 5), entry("map", "2", "", 5) | {"code": "no kernel"}]
    summary = report.summary_ratios(ordinary + special)
    assert summary[report.AUTO] == [[0.25], [0.5], [1]]
    assert summary[report.SHORT] == [[2], [4], [8]]
    assert summary[report.LONG] == [[0.5], [1], [2]]
    assert summary[report.GIGABIT] == [[], [], [2]]
    assert summary[report.FUNNELED] == [[0.75], [], []]


def test_the_readmes_figures_between_nodes_were_all_measured_under_cubic():
    entries = [each for each in overview.of([*overview.load("speed").values()], "hosts") if each["variant"] == "TCP"]
    entries = [each for each in entries if each["ranks"] in ("2x1", "2x2")] + [*overview.load("steps").values()]
    entries += [part for name, part in overview.load("torchrun").items() if re.match("programs.*hosts", name)]
    assert {each["congestion"] for each in entries} == {"cubic"}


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
    entries = overview.of(current, "map", "funneled", "ranks", "hosts", "limited", "long")
    ratios = [cell["ratio"] for each in entries for cell in each["results"] if cell["row"] not in report.OWN]
    cells = [cell for panel in overview.panels()[:2] for cells in panel.rows.values() for cell in cells]
    assert sorted(cell.ratio for cell in cells) == sorted(ratios)
    assert not [cell.case for cell in cells if re.search("_|fresh|rotating|planned", cell.case)]
