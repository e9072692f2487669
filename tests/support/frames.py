"""The call stacks that docs/architecture.md lists, and those of a real call."""

import re
import sys
from pathlib import Path

from pages import ROOT

import hpcdl

PACKAGE = Path(hpcdl.__file__).parent
ROW = re.compile(r"^\| `([\w/]+\.py)` \| (`[^|]+) \|", re.MULTILINE)


def listed(title):
    """Return (file, function) for each frame of the page's table whose first column has this title."""
    page = (ROOT / "docs" / "architecture.md").read_text()
    table = page.partition(f"\n| {title} |")[2].partition("\n\n")[0]
    frames = [(file, name) for file, names in ROW.findall(table) for name in re.findall(r"`([\w.<>]+)`", names)]
    assert frames, f"the page has no table {title!r}"
    return frames


def traced(action, innermost):
    """Run the action, and return hpcdl's frames, outermost first, when it first enters the frame `innermost`."""
    stack = []

    def describe(frame):
        code = frame.f_code
        if PACKAGE in Path(code.co_filename).parents:
            return Path(code.co_filename).relative_to(PACKAGE).as_posix(), code.co_qualname
        return None

    def on_event(frame, event, _):
        if event == "call" and not stack and describe(frame) == innermost:
            while frame:
                stack.insert(0, describe(frame))
                frame = frame.f_back

    sys.setprofile(on_event)
    try:
        action()
    finally:
        sys.setprofile(None)
    return [frame for frame in stack if frame and not frame[0].startswith("testing/")]
