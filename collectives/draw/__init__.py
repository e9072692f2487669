"""The schedules as pictures: who sends what to whom, round by round, and who holds what meanwhile.

>>> from hpcdl.collectives import draw
>>> drawing = draw.drawn(draw.evenly("ring", 2))
>>> drawing.held[0][0][0], drawing.held[-1][0][0]
(Held(ranks=frozenset({0}), sum='0'), Held(ranks=frozenset({0, 1}), sum='0+1'))
"""

from .frames import drawn, evenly, in_rounds
from .page import page_data
from .svg import svg
from .text import text

__all__ = ["MOST_RANKS", "drawn", "evenly", "in_rounds", "page_data", "svg", "text"]

MOST_RANKS = 64
"""More columns than this are not told apart on a screen."""
