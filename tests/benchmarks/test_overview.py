"""The README's table and picture show the committed results, with their losses."""

import json
import re
import sys
from pathlib import Path
from xml.etree import ElementTree

sys.path.append(str(Path(__file__).resolve().parents[2]))

from benchmarks import overview
from benchmarks.overview import BETWEEN_NODES, ONE_NODE, Cell, Panel, Row
from benchmarks.speed import report


def test_a_loss_is_drawn_counted_and_named():
    cells = [Cell(0.25, "a", ""), Cell(0.25, "b", ""), Cell(2, "the loser", "")]
    picture = ElementTree.fromstring(overview.picture([Panel("title", "source", {Row("row"): cells})]))
    assert {"0.50", "1 of 3", "2.00: the loser"} <= {each.text for each in picture.iter()}
    (lost,) = (each.get("d") for each in picture.iter() if each.get("stroke") == overview.ORANGE)
    assert re.findall(r"M(\d+)", lost) == [str(overview.x_of(2))]


def test_the_picture_is_that_of_the_results():
    drawn, stored = overview.picture(overview.panels()), (overview.RESULTS / "overview.svg").read_text()
    assert stored == drawn, "python benchmarks/overview.py"


def test_the_readmes_table_is_that_of_the_results():
    stored = overview.README.read_text(encoding="utf-8")
    assert stored == overview.with_table(stored, overview.panels()), "python benchmarks/overview.py"


def test_the_table_has_the_means_of_the_pictures_rows_and_their_commits():
    rows = {
        Row("a", "sums", ONE_NODE): [Cell(0.125, "", "abc"), Cell(2, "", "abc")],
        Row("b", "sums", BETWEEN_NODES): [Cell(1.5, "", "def")],
        Row("c", "sums", BETWEEN_NODES): [Cell(0.75, "", "def")],
        Row("d", "steps", BETWEEN_NODES): [Cell(2, "", "def")],
        Row("e", "tuned", BETWEEN_NODES): [Cell(3, "", "def")],
        Row("f", "not measured", ONE_NODE): [],
    }
    assert overview.table([Panel("", "", rows)]).splitlines() == [
        "| hpcdl's time / the other's, at abc, def | one node | between nodes |",
        "|---|---|---|",
        "| sums | 0.50 | 0.75 to 1.50 |",
        "| steps |  | 2.00 |",
        "| tuned |  | 3.00 |",
    ]


def test_short_long_and_funneled_calls_have_lines_of_their_own():
    def entry(part, scale):
        cases = [("allreduce", 16, 0.25), ("ring", 16, 2), ("fresh_halving", 256 << 10, 0.5)]
        results = [{"row": row, "size": size, "ratio": scale * ratio} for row, size, ratio in cases]
        return {"part": part, "mpi": "mpich", "commit": "abc", "results": results}

    panel = overview.collectives("", [entry("funneled", 3), entry("map", 1)], ONE_NODE)
    lines = re.findall(r"(auto|funneled|below|from).*? \| (\d\S+)", overview.table([panel]))
    assert lines == [("auto", "0.25"), ("funneled", "0.75"), ("below", "2.00"), ("from", "0.50")]


def test_a_limited_link_has_a_line_of_its_own_with_the_range_over_its_layouts():
    def entry(part, ranks, ratio):
        results = [{"row": "ring", "size": 4 << 20, "ratio": ratio}]
        return {"part": part, "mpi": "mpich", "ranks": ranks, "variant": "1 Gbit/s", "commit": "a", "results": results}

    entries = [entry("hosts", "2x1", 2), entry("limited", "2x1", 1), entry("limited", "4x1", 0.5)]
    assert overview.table([overview.collectives("", entries, BETWEEN_NODES)]).splitlines()[2:] == [
        f"| {overview.LONG} / MPI |  | 2.00 |",
        f"| {overview.LIMITED} |  | 0.50 to 1.00 |",
    ]
    assert [*report.limited(entries)][-1].endswith("| 2 | MPICH | 1.00 |\n| 4 | MPICH | 0.50 |")


def test_a_script_that_beats_gloo_is_below_one():
    times = {"ms": {"gloo": [4, 4], "hpcdl": [1, 1]}}
    parts = {"programs-hosts-1": {"commit": "abc", "found": {"zero": times}}, "calls": {}}
    assert overview.table([overview.scripts(parts)]).endswith("gloo |  | 0.25 |\n")


def test_every_measured_collective_is_one_dot_and_has_a_plain_name():
    speed = json.loads((overview.RESULTS / "speed.json").read_text()).values()
    entries = overview.of([each for each in speed if each["code"] == "current"], "map", "ranks", "hosts", "limited")
    ratios = [cell["ratio"] for each in entries for cell in each["results"] if cell["row"] not in overview.OWN]
    rows = [row for panel in overview.panels()[:2] for row in panel.rows.items()]
    cells = [cell for row, cells in rows if row.line != overview.FUNNELED for cell in cells]
    assert sorted(cell.ratio for cell in cells) == sorted(ratios)
    assert not [cell.case for cell in cells if re.search("_|fresh|rotating|planned", cell.case)]
