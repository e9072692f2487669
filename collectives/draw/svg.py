"""A schedule as one SVG: ranks side by side, rounds one below the other, an arrow for every message."""

from __future__ import annotations

import textwrap
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from html import escape

from .frames import Drawing, Held, Message, block_name

COMPLETE, EMPTY, INK = "#56b4e9", "#eeece6", "#1a1a1a"
ADDS, COPIES = "#c04a00", "#00568f"
"""Blue against orange and yellow, which all kinds of colour-blindness leave apart (Okabe and Ito, "Color Universal
Design", 2008); these two darkened, for thin lines on white."""
LIGHTEST, DARKEST = "#f3d76c", "#f2bd4a"

MOST_SUMS = 8
"""Up to so many ranks a cell has the bracketing in it; beyond it tells how many are counted."""
MOST_NAMED = 32
"""Beyond so many blocks a cell has no room for text."""
MOST_CELLS = 60_000
"""Of all boxes: 30 ranks in a ring. A file of more is tens of megabytes, and nobody looks through it."""

LETTER = 6.7  # a character's width in px, at 11 px of a monospaced font
MARGIN = 24
LABELS = 78  # for the names of rounds and blocks
NARROWEST = 760  # the legend's

STYLE = f"""text {{ font: 12px "DejaVu Sans", Verdana, Helvetica, Arial, sans-serif; fill: {INK} }}
.title {{ font-size: 17px }} .title, .name, .label, .new {{ font-weight: bold }}
.block {{ font-size: 10px; text-anchor: end }} .rank, .held, .label {{ text-anchor: middle }}
.held {{ font-family: "DejaVu Sans Mono", Menlo, Consolas, monospace; font-size: 11px }}
.label {{ font-size: 11px; stroke: #ffffff; stroke-width: 4px; paint-order: stroke }}
.adds {{ stroke: {ADDS} }} .copies {{ stroke: {COPIES} }} .adds, .copies {{ fill: none; stroke-width: 1.5px }}
.copies.arrow {{ stroke-dasharray: 5 3 }}
.box {{ fill: {EMPTY} }} .edge {{ fill: none; stroke: #777777; stroke-width: 0.6px }} .cut {{ stroke: #ffffff }}"""


@dataclass(frozen=True)
class _Layout:
    """Where things stand, in px."""

    drawing: Drawing
    width: float
    """Of a rank's box."""
    spacing: float
    height: float
    """Of a block."""
    gap: float
    """Between two rows of boxes, for the arrows."""
    top: float

    @property
    def strip(self) -> float:
        return self.height * max(1, len(self.drawing.blocks))

    @property
    def total_width(self) -> float:
        return max(NARROWEST, MARGIN + LABELS + self.drawing.schedule.size * (self.width + self.spacing))

    def left(self, rank: int) -> float:
        place = self.drawing.schedule.group.index(rank)
        return MARGIN + LABELS + place * (self.width + self.spacing)

    def row(self, number: int) -> float:
        return self.top + number * (self.strip + self.gap)


def svg(drawing: Drawing) -> str:
    """Return the drawing as a self-contained SVG image, with a title and a description for screen readers.

    Raises ValueError if it would have more than MOST_CELLS cells.
    """
    cells = len(drawing.held) * drawing.schedule.size * len(drawing.blocks)
    if cells > MOST_CELLS:
        raise ValueError(
            f"{drawing.title} makes a picture of {cells} cells, but the limit is {MOST_CELLS}: use fewer ranks, or "
            "the HTML page, which shows one round at a time"
        )
    layout = _layout(drawing)
    caption = _caption(drawing)
    lines = textwrap.wrap(caption, int((layout.total_width - 2 * MARGIN) / 6.2))
    bottom = layout.row(len(drawing.held) - 1) + layout.strip + 30
    height = bottom + 28 + 16 * len(lines) + MARGIN / 2
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" role="img" aria-labelledby="title desc" '
        f'width="{layout.total_width:g}" height="{height:g}" viewBox="0 0 {layout.total_width:g} {height:g}">',
        f'<title id="title">{escape(drawing.title)}</title>',
        f'<desc id="desc">{escape(drawing.summary)}. {escape(caption)}</desc>',
        f"<style>{STYLE}</style>",
        f"<defs>{_head('adds', ADDS)}{_head('copies', COPIES)}</defs>",
        f'<rect width="{layout.total_width:g}" height="{height:g}" fill="#ffffff"/>',
        _text("title", MARGIN, 34, drawing.title),
        _text("", MARGIN, 54, f"{drawing.summary}."),
    ]
    word = "rank " if drawing.schedule.size <= MOST_SUMS else ""
    for rank in drawing.schedule.group:
        parts.append(_text("rank name", layout.left(rank) + layout.width / 2, layout.top - 10, f"{word}{rank}"))
    for number, messages in enumerate(drawing.rounds):
        parts += _arrows(layout, number, messages)
    for number in range(len(drawing.held)):
        parts += _strip(layout, number)
    parts += _legend(bottom)
    parts += [_text("", MARGIN, bottom + 28 + 16 * number, line) for number, line in enumerate(lines)]
    return "\n".join([*parts, "</svg>\n"])


def _layout(drawing: Drawing) -> _Layout:
    size = drawing.schedule.size
    blocks = len(drawing.blocks)
    height = 17 if blocks <= MOST_NAMED else max(4, 320 // blocks)
    if size > MOST_SUMS:
        return _Layout(drawing, width=40, spacing=10, height=height, gap=80, top=104)
    longest = max(
        (len(_cell_text(drawing, cell)) for frame in drawing.held for row in frame.values() for cell in row), default=1
    )
    # An arrow's label needs room beside the next one.
    ends = [Counter(message[side] for message in messages) for messages in drawing.rounds for side in (0, 1)]
    ports = max((max(end.values()) for end in ends), default=1)
    return _Layout(
        drawing, max(46, longest * LETTER + 12, 32 * (ports + 1)), spacing=18, height=height, gap=62, top=104
    )


def _cell_text(drawing: Drawing, partial_sum: Held | None) -> str:
    """What a cell says."""
    if partial_sum is None:
        return ""
    return partial_sum.sum if drawing.schedule.size <= MOST_SUMS else str(len(partial_sum.ranks))


def _caption(drawing: Drawing) -> str:
    size = drawing.schedule.size
    says = (
        "1+2 is the sum of what ranks 1 and 2 brought, and 0+1+(2+3) tells that 2+3 was added up first"
        if size <= MOST_SUMS
        else "a number tells how many ranks are counted"
    )
    return (
        f"Each box is a rank's vector, cut into blocks. In a block {says}; the bar is as long as the share of those "
        "needed that are counted. A framed block is sent next; bold has just changed."
    )


def _strip(layout: _Layout, number: int) -> list[str]:
    """All ranks' boxes ahead of a round, or after the last one."""
    drawing = layout.drawing
    top = layout.row(number)
    blocks = len(drawing.blocks)
    last = number == len(drawing.rounds)
    parts = []
    if blocks <= MOST_NAMED:
        for block in range(blocks):
            base = top + (block + 0.5) * layout.height + 4
            parts.append(_text("block", MARGIN + LABELS - 8, base, block_name(block)))
    if last or not number:
        parts.append(_text("name", MARGIN, top + layout.height / 2 + 4, "end" if number else "start"))
    for rank, row in drawing.held[number].items():
        left = layout.left(rank)
        previous_row = drawing.held[max(0, number - 1)][rank]
        parts.append(_box("box", left, top, layout.width, layout.strip))
        for block, partial_sum in enumerate(row):
            parts += _cell(
                layout, left, top + block * layout.height, rank, partial_sum, partial_sum != previous_row[block]
            )
        cuts = "".join(f"M{left:.1f} {top + cut * layout.height:.1f}h{layout.width:.1f}" for cut in range(1, blocks))
        parts.append(f'<path class="cut" d="{cuts}"/>' if cuts else "")
        parts.append(_box("edge", left, top, layout.width, layout.strip))
    for message in [] if last else drawing.rounds[number]:
        sent_blocks = [
            block for block, span in enumerate(drawing.blocks) if message.span.lo <= span.lo < message.span.hi
        ]
        lo = top + sent_blocks[0] * layout.height
        height = len(sent_blocks) * layout.height
        parts.append(_box("adds" if message.adds else "copies", layout.left(message.source), lo, layout.width, height))
    return list(filter(None, parts))


def _cell(layout: _Layout, left: float, top: float, rank: int, partial_sum: Held | None, changed: bool) -> list[str]:
    if partial_sum is None:
        return []
    term_count = len(partial_sum.ranks)
    complete_count = layout.drawing.needed
    bar = layout.width * term_count / complete_count
    fill = colour(min(term_count, complete_count - 1), complete_count)
    fill = COMPLETE if layout.drawing.is_complete(rank, partial_sum) else fill
    parts = [f'<rect x="{left:.1f}" y="{top:.1f}" width="{bar:.1f}" height="{layout.height:g}" fill="{fill}"/>']
    if len(layout.drawing.blocks) <= MOST_NAMED:
        middle, base = left + layout.width / 2, top + layout.height / 2 + 4
        parts.append(_text("held new" if changed else "held", middle, base, _cell_text(layout.drawing, partial_sum)))
    return parts


def colour(term_count: int, complete_count: int) -> str:
    """Of a block that counts so many ranks: from yellow to orange, while it lacks some that it needs."""
    share = (term_count - 1) / max(1, complete_count - 2)
    pairs = [(int(LIGHTEST[offset : offset + 2], 16), int(DARKEST[offset : offset + 2], 16)) for offset in (1, 3, 5)]
    return "#" + "".join(f"{round(light + share * (dark - light)):02x}" for light, dark in pairs)


def _arrows(layout: _Layout, number: int, messages: list[Message]) -> list[str]:
    """From below the sources' boxes to above the targets' next ones, side by side where a rank has several."""
    drawing = layout.drawing
    start = layout.row(number) + layout.strip + 3
    end = layout.row(number + 1) - 4
    parts = [_text("name", MARGIN, (start + end) / 2 + 4, f"round {number + 1}")]
    labels = []
    begins = _ports(layout, ((message.source, message.target, message) for message in messages))
    ends = _ports(layout, ((message.target, message.source, message) for message in messages))
    sent = Counter(message.source for message in messages)
    for message in messages:
        kind = "adds" if message.adds else "copies"
        x = begins[message]
        way = ends[message] - begins[message]
        parts.append(
            f'<line class="arrow {kind}" x1="{x:.1f}" y1="{start:.1f}" x2="{ends[message]:.1f}" y2="{end:.1f}" '
            f'marker-end="url(#{kind})"/>'
        )
        if drawing.schedule.size <= MOST_SUMS:
            # Near the source, where no other rank's arrows are yet; at it, where it has several of its own.
            along = 0.05 if sent[message.source] > 1 else min(0.3, 22 / max(1, abs(way)))
            label = f"{'=+'[message.adds]}{drawing.named(message.span)}"
            base = start + along * (end - start) + 8
            ink = ADDS if message.adds else COPIES
            labels.append(_text("label", x + along * way, base, label, ink))
    return parts + labels


def _ports(layout: _Layout, ends: Iterable[tuple[int, int, Message]]) -> dict[Message, float]:
    """Where each message begins or ends, of (rank here, rank there, message): in the order of the ranks there."""
    messages_by_rank: dict[int, list[Message]] = {}
    for endpoint, _, message in sorted(ends):
        messages_by_rank.setdefault(endpoint, []).append(message)
    return {
        message: layout.left(rank) + layout.width * (port + 1) / (len(messages) + 1)
        for rank, messages in messages_by_rank.items()
        for port, message in enumerate(messages)
    }


def _legend(top: float) -> list[str]:
    """What arrows and colours mean."""
    parts = []
    left = float(MARGIN)
    for kind, says in (("adds", "+ added to the receiver's block"), ("copies", "= put in its place")):
        parts.append(f'<path class="arrow {kind}" d="M{left:g} {top:g} h34" marker-end="url(#{kind})"/>')
        parts.append(_text("", left + 46, top + 4, says))
        left += 62 + 6.6 * len(says)
    for fill, says in ((DARKEST, "some ranks are counted"), (COMPLETE, "complete")):
        parts.append(f'<rect x="{left:g}" y="{top - 7:g}" width="18" height="14" fill="{fill}"/>')
        parts.append(_text("", left + 25, top + 4, says))
        left += 42 + 6.6 * len(says)
    return parts


def _head(name: str, ink: str) -> str:
    return (
        f'<marker id="{name}" viewBox="0 0 8 8" refX="7" refY="4" markerWidth="9" markerHeight="9" '
        f'markerUnits="userSpaceOnUse" orient="auto"><path d="M0 0L8 4L0 8z" fill="{ink}"/></marker>'
    )


def _box(kind: str, left: float, top: float, width: float, height: float) -> str:
    return f'<rect class="{kind}" x="{left:.1f}" y="{top:.1f}" width="{width:.1f}" height="{height:g}"/>'


def _text(kind: str, left: float, base: float, words: str, ink: str = "") -> str:
    kinds = f' class="{kind}"' if kind else ""
    inked = f' style="fill: {ink}"' if ink else ""
    return f'<text{kinds} x="{left:.1f}" y="{base:.1f}"{inked}>{escape(words)}</text>'
