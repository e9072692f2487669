"""In SimGrid, a call by `auto` takes at most a quarter longer than one that does more."""

import json
import shutil
import sys

import pytest
from pages import ROOT

sys.path.append(str(ROOT))

from benchmarks.speed.guidelines import run
from benchmarks.speed.guidelines.replay import SLACK, Layout, blocks_to_time, ratios, times_on

SAMPLE = ["2x8", "7x1", "6x2", "13x2"]
OTHERS = ["5x1", "9x1", "16x1", "7x2", "23x2", "8x3", "41x2", "51x2", "4x8", "16x8", "23x8", "32x2-dealt"]


@pytest.mark.skipif(not shutil.which("smpirun"), reason="SimGrid is not installed")
@pytest.mark.parametrize(
    "layout",
    [
        *(pytest.param(layout, marks=pytest.mark.thorough) for layout in SAMPLE),
        *(pytest.param(layout, marks=pytest.mark.exhaustive) for layout in OTHERS),
    ],
)
def test_no_call_takes_much_longer_than_one_that_does_more(layout):
    ratio, collective, block = run.worst(times_on(Layout.parse(layout), step=32))
    assert ratio <= SLACK, (collective, block)


def test_a_call_is_compared_with_longer_calls_and_with_allreduces():
    times = {"allreduce": {1: 2.0, 2: 8.0, 4: 16.0}, "allgather": {1: 3.0, 2: 6.0, 3: 4.0}}
    assert ratios(times) == {"allreduce": {1: 1, 2: 1, 4: 1}, "allgather": {1: 1.5, 2: 1.5, 3: 1}}


def test_both_sides_of_a_threshold_are_timed():
    streamed_block = (256 << 10) // 4 // 4
    assert {streamed_block - 1, streamed_block} <= set(blocks_to_time("allreduce", Layout(4, 1), step=32))


def test_the_page_and_the_picture_have_what_was_simulated():
    results = ROOT / "benchmarks" / "results"
    times = {
        Layout.parse(layout): {name: {int(block): time for block, time in row.items()} for name, row in rows.items()}
        for layout, rows in json.loads((results / "guidelines.json").read_text()).items()
    }
    assert run.picture(times) == (results / "guidelines.svg").read_text()
    assert run.page(times, "").split("![")[1] == (results / "guidelines.md").read_text().split("![")[1]
