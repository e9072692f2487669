"""The core of the gradient layer is short, and knows none of its extensions."""

import ast
import re

import pytest
from pages import ROOT

FOLDER = ROOT / "src" / "hpcdl" / "torch" / "ddp"
CORE = {
    "core",
    "reduction",
    "extension_points",
    "agreement",
    "buckets",
    "hooks",
    "user_gradients",
    "overlap",
    "parameter_hooks",
    "sync",
}
"""Every other module of the folder is an extension or a wrapper."""
EXTENSIONS = (
    r"\b(join|stand in|sparse|change[ds]?|rebuild|refresh|(un)?frozen|scaler|culprit|overflow\w*|buffers?|late)\b"
)


def siblings(module: str) -> set[str]:
    """Return the modules of the folder that this one imports anywhere, also for types alone."""
    names = []
    for node in ast.walk(ast.parse((FOLDER / f"{module}.py").read_text())):
        if isinstance(node, ast.Import):
            names += [each.name for each in node.names]
        elif isinstance(node, ast.ImportFrom):
            assert not node.level
            names += [f"{node.module}.{each.name}" for each in node.names]
    return {name.split(".")[3] for name in names if name.startswith("hpcdl.torch.ddp.")}


def test_the_core_imports_no_extension_not_even_indirectly() -> None:
    assert siblings("core") | siblings("reduction") == CORE - {"core"}
    assert {module: siblings(module) - CORE for module in CORE} == {module: set() for module in CORE}


@pytest.mark.parametrize("half", ["core.py", "reduction.py"])
def test_the_core_is_short_and_names_no_extension(half: str) -> None:
    text = (FOLDER / half).read_text()
    assert len(text.splitlines()) <= 200
    assert not re.findall(EXTENSIONS, text.replace("_", " "), re.IGNORECASE)
