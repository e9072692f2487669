"""Give a copy that waits in a spawn call the definitions that the script makes further down."""

from __future__ import annotations
import __future__

import ast
import linecache
import sys
from contextlib import suppress
from types import FrameType

DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Import, ast.ImportFrom)

_caught_up_line = 0


def is_main_guard(statement: ast.stmt) -> bool:
    """Return whether the statement is `if __name__ == ...`."""
    return isinstance(statement, ast.If) and "__name__" in ast.unparse(statement.test)


def script_line() -> int:
    """Return the line that the script's top level has reached on this thread, or 0."""
    frame = _script_frame()
    return frame.f_lineno if frame else 0


def run_definitions_up_to(line: int) -> None:
    """Run the definitions and imports between this rank's place in the script and the parent's line."""
    global _caught_up_line
    frame = _script_frame()
    if frame is None or line <= (start := max(_caught_up_line, frame.f_lineno)):
        return
    _caught_up_line, code = line, frame.f_code
    flags = code.co_flags & __future__.annotations.compiler_flag
    for outer in ast.parse("".join(linecache.getlines(code.co_filename, frame.f_globals))).body:
        for statement in outer.body if isinstance(outer, ast.If) and is_main_guard(outer) else [outer]:
            if isinstance(statement, DEFINITIONS) and start < statement.lineno < line:
                with suppress(NameError):  # it needs an object that only the parent has, and workers may not need it
                    exec(compile(ast.Module([statement], []), code.co_filename, "exec", flags, True), frame.f_globals)


def _script_frame() -> FrameType | None:
    """Return this thread's frame of the script's top level, if it has one."""
    frame: FrameType | None = sys._getframe()
    while frame and not (frame.f_globals is vars(sys.modules["__main__"]) and frame.f_code.co_name == "<module>"):
        frame = frame.f_back
    return frame
