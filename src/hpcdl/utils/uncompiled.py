"""Keep torch.compile out of hpcdl's code, which it would otherwise rewrite, NumPy's calls included.

The public `torch.compiler.disable` imports the compiler, which takes seconds. This module does not even import torch.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable
from types import CodeType, FunctionType

_pending: list[CodeType] = []
"""The code of which torch has not been told, because it is not imported yet."""


def never_compiled[T](target: T) -> T:
    """Keep torch.compile out of a function or a class's methods, and out of all that they call.

    This suffices for what C++ calls in the midst of compiled code, such as a hook.
    """
    for each in _members(target):
        function = getattr(each, "fget", getattr(each, "__func__", each))  # of a property or a static method
        while isinstance(function, FunctionType):
            # A decorator such as `torch.no_grad` has the same code for the program's functions.
            if function.__globals__.get("__name__", "").startswith("hpcdl."):
                _pending.append(function.__code__)
            function = getattr(function, "__wrapped__", None)
    tell_torch()
    return target


def never_traced[T](target: T) -> T:
    """As `never_compiled`, for what compiled code calls, and would inline. A class's bases count too."""
    for base in target.__mro__[:-1] if isinstance(target, type) else [target]:
        for each in _members(never_compiled(base)):
            if isinstance(each, FunctionType):
                vars(each)["_torchdynamo_disable"] = True
    return target


def tell_torch() -> None:
    """Have torch skip the marked code, if torch is imported. Otherwise its import calls this, by our plugin."""
    try:
        skip = frame_skipper()
    except KeyError, AttributeError:  # the collectives also serve a torch that lacks this
        return
    while _pending:
        skip(_pending.pop())


def frame_skipper() -> Callable[[CodeType], object]:
    """Return torch's means to skip a function's code. Raise AttributeError if this torch lacks it."""
    frames = sys.modules["torch"]._C._dynamo.eval_frame
    strategy = frames._FrameExecStrategy(frames._FrameAction.SKIP, frames._FrameAction.SKIP)
    set_strategy = frames.set_code_exec_strategy
    return lambda code: set_strategy(code, strategy)


def _members(target: object) -> Iterable[object]:
    """Return what a class defines, or a function itself."""
    return vars(target).values() if isinstance(target, type) else [target]
