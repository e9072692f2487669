"""The schedules as pictures: they show what is sent and held, as text, as SVG, and in the page's data."""

from __future__ import annotations

import re
import runpy
import zlib
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pages
import pytest

from hpcdl import collectives
from hpcdl.cli import draw as command
from hpcdl.cli.main import main
from hpcdl.collectives import Reduce, Schedule, ScheduleError, Send, Span, counts, play, schedule
from hpcdl.collectives.draw import drawn, evenly, in_rounds, page_data, svg, text
from hpcdl.collectives.draw.frames import block_name
from hpcdl.collectives.draw.page import packed_schedule

SIZES = [1, 2, 3, 5, 8, 13]
SVG = "{http://www.w3.org/2000/svg}"


def filled(size: int, node: int) -> list[int] | None:
    """Nodes of so many ranks, and what is left on the last; None for 0."""
    return [node] * (size // node) + [size % node] * (size % node > 0) if node else None


def schedules(size: int, collective: str = "allreduce") -> list[Schedule]:
    """Every algorithm's, also those for nodes."""
    nodes = filled(size, 3) or []
    names = collectives.names(size, collective, collectives.packed(nodes, range(size)))
    given = {name: nodes if name.startswith("by_") else None for name in names}
    return [evenly(name, size, nodes=on, collective=collective, root=size // 2) for name, on in given.items()]


@pytest.mark.parametrize("collective", collectives.COLLECTIVES)
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.thorough
def test_the_messages_drawn_are_those_counted_and_the_end_is_what_playing_gives(collective: str, size: int) -> None:
    for asked in [*schedules(size, collective), schedule("binary_blocks", size, 27, collective=collective)]:
        drawing = drawn(asked)
        messages = [message for messages in drawing.rounds for message in messages]
        for rank in asked.group:
            sent = [message.span.size for message in messages if message.source == rank]
            adds = [message.span.size for message in messages if message.target == rank and message.adds]
            assert (len(sent), sum(sent), sum(adds)) == counts(asked, rank), asked
        if collective in ("allgather", "broadcast"):  # the others' blocks are there to be overwritten
            ends = [[held and held.sum for held in row] for row in drawing.held[-1].values()]
            assert all(row == ends[0] and None not in row for row in ends), asked
            continue
        own = {rank: [str(rank)] * asked.n for rank in asked.group}
        after = play(asked, own, lambda low, high: f"{low}+({high})" if "+" in high else f"{low}+{high}")
        for rank, row in drawing.held[-1].items():
            assert [held.sum for held in row if held] == [after[rank][block.lo] for block in drawing.blocks], asked
            for held in filter(None, row):
                assert held.ranks == {int(each) for each in held.sum.replace("(", "").replace(")", "").split("+")}


@pytest.mark.thorough
def test_a_ranks_rounds_keep_their_order_and_stay_whole() -> None:
    for asked in schedules(13, "reduce_scatter") + schedules(13):
        common = in_rounds(asked)
        for rank in asked.group:
            own = [{(step.peer, step.span) for step in steps if isinstance(step, Send)} for steps in asked.rounds(rank)]
            shown = [{(one.target, one.span) for one in messages if one.source == rank} for messages in common]
            assert list(filter(None, shown)) == list(filter(None, own)), asked


def test_a_round_is_no_later_than_its_ranks_are_ready() -> None:
    # The block of 4 halves twice before the rank beside it, ready from the start, can deal it what it has.
    rounds = in_rounds(evenly("binary_blocks", 5))
    first = [sorted({(one.source, one.target) for one in messages})[:2] for messages in rounds]
    there = [[(0, 1), (1, 0)], [(0, 2), (1, 3)], [(4, 0), (4, 1)]]
    assert first == [*there, [(0, 4), (1, 4)], *there[1::-1]]


def test_rounds_that_wait_for_each_other_in_a_circle_cannot_be_drawn(monkeypatch: pytest.MonkeyPatch) -> None:
    whole = Span(0, 1)
    steps = {
        0: [(Send(1, whole), Send(2, whole))],
        1: [(Reduce(0, whole),), (Send(2, whole),)],
        2: [(Reduce(1, whole),), (Reduce(0, whole),)],
    }
    monkeypatch.setattr(Schedule, "rounds", lambda self, rank: steps[rank])
    with pytest.raises(ScheduleError, match=r"the ranks \[0, 1, 2\] have no round in common"):
        in_rounds(schedule("ring", 3, 1))


@pytest.mark.parametrize("size", SIZES)
@pytest.mark.thorough
def test_shares_are_equal_and_texts_in_a_picture_stay_inside_their_boxes(size: int) -> None:
    for asked in schedules(size):
        drawing = drawn(asked)
        # Each cut is even: every span is the vector divided by a whole number, and the elements are the fewest.
        # Circulant sends several blocks as one span, and uneven halves of a group cut each other's pieces.
        spans = {message.span.size for messages in drawing.rounds for message in messages}
        uneven = asked.algorithm.name.endswith(("bisection", "rings"))
        assert uneven or "circulant" in asked.algorithm.name or all(asked.n % span == 0 for span in spans), asked
        assert uneven or {block.size for block in drawing.blocks} == {1}, asked
        root = ElementTree.fromstring(svg(drawing))
        held = [element.text or "" for element in root.iter(f"{SVG}text") if "held" in element.get("class", "")]
        # By the widest font there is likely to be: a monospaced letter is 0.602 of its height in DejaVu's.
        width = float(next(box for box in root.iter(f"{SVG}rect") if box.get("class") == "box").get("width", "0"))
        assert max(map(len, held)) * 11 * 0.602 < width, asked


@pytest.mark.parametrize("size", [*SIZES, 40])
@pytest.mark.thorough
def test_a_text_fits_its_width_and_tells_each_message_once(size: int) -> None:
    for asked in schedules(size):
        drawing = drawn(asked)
        lines = text(drawing, 80).splitlines()
        assert max(map(len, lines)) <= 80
        assert " ".join(lines[lines.index("at the start") :]).count("->") == sum(map(len, drawing.rounds)), asked
        if size <= 8:  # side by side
            assert sum(line.strip().startswith("rank 0") for line in lines) == len(drawing.held) + 1


def test_a_text_shows_who_is_counted() -> None:
    lines = text(drawn(evenly("ring", 3))).splitlines()
    at = lines.index("round 1  0->1 +C  1->2 +A  2->0 +B")
    table = [" ".join(line.split()) for line in lines[at + 1 : at + 5]]
    assert table == ["rank 0 rank 1 rank 2", "A 0 1 12*", "B 02* 1 2", "C 0 01* 2"]
    assert "   A: 0+(1+2)" in lines
    # Blocks are named like a sheet's columns.
    assert [*map(block_name, (0, 25, 26, 51, 52, 701, 702))] == ["A", "Z", "AA", "AZ", "BA", "ZZ", "AAA"]


def test_a_text_of_many_ranks_says_how_much_is_complete() -> None:
    for collective, name, first, last in (
        ("allreduce", "tree", "0 of 1 blocks", "1 of 1 blocks"),
        ("broadcast", "tree", "0 to 1 of 1 blocks", "1 of 1 blocks"),
        ("allgather", "ring", "1 of 20 blocks", "20 of 20 blocks"),
    ):
        lines = text(drawn(evenly(name, 20, collective=collective))).splitlines()
        told = [line.partition("complete on each rank: ")[2] for line in lines if "complete on" in line]
        assert (told[0], told[-1]) == (first, last)


def unpacked(family: dict[str, Any]) -> Iterator[tuple[int, list[tuple[int, ...]]]]:
    """Each number of ranks, and its messages: round, source, target, span, and whether it is added."""

    def number() -> int:
        code = next(codes)
        return code if code < 128 else code - 128 + (number() << 7)

    def numbers(count: int) -> list[int]:
        return [number() for _ in range(count)]

    def signed(zigzag: int) -> int:
        return -(zigzag + 1) // 2 if zigzag % 2 else zigzag // 2

    codes = iter(zlib.decompress(b64decode(family["packed"])))
    for size in family["sizes"]:
        n, count = numbers(2)
        rounds = [at for at, messages in enumerate(numbers(count)) for _ in range(messages)]
        messages, target, hi = [], 0, 0
        for at, step, source, begin, length in zip(rounds, *(numbers(len(rounds)) for _ in range(4)), strict=True):
            target, lo = (target + signed(step)) % size, (hi + signed(begin)) % n
            hi = lo + length // 2
            messages.append((at, (target + signed(source)) % size, target, lo, hi, length % 2))
        yield size, messages
    assert next(codes, None) is None


def listed(asked: Schedule) -> list[tuple[int, ...]]:
    rounds = enumerate(in_rounds(asked))
    return [(at, one.source, one.target, *one.span, int(one.adds)) for at, messages in rounds for one in messages]


@pytest.mark.thorough
@pytest.mark.parametrize("collective", ["allreduce", "broadcast"])
def test_the_page_is_given_every_algorithms_messages(collective: str) -> None:
    data: Any = page_data(evenly("ring", 5, collective=collective, root=3), 9)
    flat = set(collectives.catalogue.FLAT) - (set() if collective == "allreduce" else {"doubling"})
    names = {family["name"] for family in data["families"]}
    assert names == flat | {"by_node:ring", "by_node:binary_blocks", "by_master:ring"}
    assert data["start"] == {"family": 0, "ranks": 5}
    for family in data["families"]:
        name, node = family["name"], family["node"]
        assert family["sizes"] == [n for n in range(1, 10) if n > node and (name != "halving" or n in (1, 2, 4, 8))]
        for size, messages in unpacked(family):
            asked = evenly(name, size, nodes=filled(size, node), collective=collective, root=min(3, size - 1))
            assert messages == listed(asked), asked


@pytest.mark.thorough
def test_the_page_opens_on_what_was_asked_for_though_it_is_no_usual_one() -> None:
    asked = schedule("by_node:folded", 12, 1000, nodes=[3, 4, 5])
    data: Any = page_data(asked, 3)
    assert (data["start"], data["families"][0]["note"]) == ({"family": 0, "ranks": 12}, "nodes of 3+4+5, 1000 elements")
    assert [*unpacked(data["families"][0])] == [(12, listed(asked))]
    usual: Any = page_data(evenly("by_master", 6, nodes=[4, 2]), 8)
    assert usual["families"][usual["start"]["family"]]["note"] == "4 ranks a node"
    # Lengths are given in the largest unit that divides them.
    assert packed_schedule(schedule("ring", 5, 500)) == packed_schedule(schedule("ring", 5, 5))
    assert [packed_schedule(schedule("ring", 5, n))[0] for n in (501, 0)] == [501, 0]


def test_the_command_prints_or_writes(capsys: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setenv("HPCDL_DETECT", "0")
    monkeypatch.setenv("COLUMNS", "100")
    assert main(["draw", "ring", "5"]) == 0
    assert capsys.readouterr().out == text(drawn(evenly("ring", 5)), 100)
    words = f"draw tree 6 --n 9 --collective broadcast --root 2 --svg {tmp_path}/tree.svg"
    assert (main(words.split()), capsys.readouterr().out) == (0, "")
    asked = schedule("tree", 6, 9, collective="broadcast", root=2)
    assert (tmp_path / "tree.svg").read_text() == svg(drawn(asked))


@pytest.mark.thorough
def test_functions_of_ones_own_are_drawn_and_simulated(
    capsys: Any, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("HPCDL_DETECT", "0")
    monkeypatch.chdir(tmp_path)
    page = pages.ROOT / "docs" / "collectives" / "your-own.md"
    pages.save(page, tmp_path)
    for words in re.findall(r"^hpcdl (.+)", page.read_text(), re.MULTILINE):
        assert main(words.split()) == 0
    shown = capsys.readouterr().out
    assert all(line in shown for line in ("allreduce by star on 3", "allreduce by torus on 6", "torus.py:torus "))


def test_a_page_needs_nothing_but_itself() -> None:
    page = command.page(evenly("ring", 2), max_ranks=2)
    assert "__" not in page  # both placeholders are filled
    # The only way out is a name with no place behind it; the page forbids the browser the rest.
    assert "http" not in page.replace("http-equiv", "")
    assert "default-src 'none'" in page and "eval" not in page


@pytest.mark.thorough
def test_the_pictures_in_the_docs_are_as_they_would_be_drawn_now() -> None:
    script = runpy.run_path(str(Path(__file__).parents[2] / "docs" / "pictures.py"))
    assert script["stale"]() == []
