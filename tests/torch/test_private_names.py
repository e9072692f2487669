"""Private names of torch stand in torch/private.py, so that a new torch breaks one file.

In a module that imports torch, a private name that hpcdl does not define is taken for torch's.
"""

import ast
import os
import re
from collections.abc import Iterator

import pytest
from pages import ROOT

SOURCE = ROOT / "src" / "hpcdl"
HOMES = ("torch/private.py", "launch/private.py")
"""The launcher cannot import hpcdl.torch, so it has a file of its own."""
STABLE = re.compile(
    r"_(modules|parameters|buffers|non_persistent_buffers_set|forward_(pre_)?hooks|apply|metadata|orig_mod|BatchNorm"
    r"|foreach_\w+|indices|values|nnz|is_view|last_lr|ddp_params_and_buffers_to_ignore)"
)
"""Unchanged for years, and widely used outside torch."""
NOT_TORCH = {
    *("_asdict", "_fields", "_make", "_replace", "_exit", "_getframe", "_current_frames", "_target"),  # Python's
    "_no_split_modules",  # of Transformers
    "_strategy_flag",  # of Lightning
    *("_synchronizer", "_loaded_at"),  # what hpcdl sets on torch's objects
}
ABOUT_TORCH = re.compile(r"^\s*(from|import) (hpcdl\.)?torch\b|sys\.modules\S*\"torch", re.MULTILINE)
EXCEPTIONS = {
    # It is below hpcdl.torch, and falls back to the public function, which is slower.
    "arrays/torch.py": {"_C", "_increment_version"},
    # The collectives need it, and do not import torch.
    "utils/uncompiled.py": {"_C", "_dynamo", "_FrameExecStrategy", "_FrameAction", "_torchdynamo_disable"},
    # torch's plugin imports nothing of hpcdl. tests/programs/test_torchrun.py breaks the functions that it wraps.
    "../hpcdl_backend.py": {
        "_FR_SELF_RECORDING_BACKENDS",
        "_new_process_group_helper",
        "_set_pg_timeout",
    },
}


def is_self(node: ast.AST) -> bool:
    return isinstance(node, ast.Name) and node.id in ("self", "cls")


def names(tree: ast.AST) -> Iterator[tuple[str, bool]]:
    """Yield each private name, and whether that place defines it."""
    for node in ast.walk(tree):
        found, defines, key = [], False, None
        if isinstance(node, ast.Attribute):
            found, defines = [node.attr], is_self(node.value) and isinstance(node.ctx, ast.Store)
        elif isinstance(node, ast.FunctionDef | ast.ClassDef):
            found, defines = [node.name], True
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            found, defines = [node.id], True
        elif isinstance(node, ast.Import | ast.ImportFrom):
            paths = [f"{getattr(node, 'module', '')}.{each.name}".lstrip(".").split(".") for each in node.names]
            found = [part for path in paths if path[0] == "torch" for part in path]
        elif isinstance(node, ast.Subscript):
            key = node.slice
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") in ("getattr", "hasattr", "setattr"):
            key = node.args[1]
        if isinstance(key, ast.Constant):
            found = [str(key.value)]
        yield from ((name, defines) for name in found if name[:1] == "_" and name[1:2].isalpha())


def misplaced(sources: dict[str, str]) -> dict[str, set[str]]:
    """Return, by module, the private names that belong in a home."""
    found = {path: set(names(ast.parse(text))) for path, text in sources.items() if ABOUT_TORCH.search(text)}
    # Parsing the other modules too would double the time.
    others = [re.findall(r"(?:def |self\.)(_\w+)", text) for path, text in sources.items() if path not in found]
    defined = {path: {name for name, defines in each if defines} for path, each in found.items()}
    used = {path: {name for name, _ in each} - defined[path] for path, each in found.items()}
    # A name that a home takes from torch is torch's in all modules that do not define it themselves.
    ours = set().union(*defined.values(), *others).difference(*(used.get(home, ()) for home in HOMES))
    foreign = {path: {name for name in used[path] - ours - NOT_TORCH if not STABLE.fullmatch(name)} for path in used}
    return {path: each for path, each in foreign.items() if each and path not in HOMES}


@pytest.mark.thorough
def test_unstable_private_names_of_torch_stand_in_one_place() -> None:
    texts = {os.path.relpath(path, SOURCE): path.read_text(encoding="utf-8") for path in SOURCE.parent.rglob("*.py")}
    assert misplaced(texts) == EXCEPTIONS


@pytest.mark.parametrize(
    ("line", "is_found"),
    [
        ("c10d._world.pg_map", True),
        ("optimizer._opt_called = True", True),
        ("self._patch_step_function()", True),
        ("hasattr(method, '_wrapped_by_lr_sched')", True),
        ("vars(model)['_compiled_call_impl']", True),
        ("from torch._C import Graph", True),
        ("tensor._version", True),
        ("other._mine", False),
        ("torch._foreach_add_(model._buffers, 1)", False),
    ],
)
@pytest.mark.thorough(but="c10d._world.pg_map-True")
def test_the_search_finds_what_it_is_for(line: str, is_found: bool) -> None:
    others = {"torch/private.py": "import torch; tensor._version", "other.py": "self._mine = self._version = 0"}
    assert ("new.py" in misplaced(others | {"new.py": f"import torch; {line}"})) == is_found
