"""The README's picture shows the committed results, with their losses."""

import re
import sys
from pathlib import Path
from xml.etree import ElementTree

sys.path.append(str(Path(__file__).resolve().parents[2]))

from benchmarks import overview
from benchmarks.overview import Cell, Panel


def test_a_loss_is_drawn_counted_and_named():
    cells = [Cell(0.25, "a"), Cell(0.25, "b"), Cell(2, "the loser")]
    picture = ElementTree.fromstring(overview.picture([Panel("title", "source", {"row": cells})]))
    assert {"0.50", "1 of 3", "2.00: the loser"} <= {each.text for each in picture.iter()}
    (lost,) = (each.get("d") for each in picture.iter() if each.get("stroke") == overview.ORANGE)
    assert re.findall(r"M(\d+)", lost) == [str(overview.x_of(2))]


def test_the_picture_is_that_of_the_results():
    drawn, stored = overview.picture(overview.panels()), (overview.RESULTS / "overview.svg").read_text()
    assert stored == drawn, "python benchmarks/overview.py"
