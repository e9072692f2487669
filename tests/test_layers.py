"""Imports go down only: no part of hpcdl imports from a floor above its own."""

import ast
import multiprocessing
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from graphlib import TopologicalSorter
from pathlib import Path

import pytest
from pages import ROOT

SOURCE = ROOT / "src" / "hpcdl"
FLOORS = {
    part: floor
    for floor, parts in enumerate(
        (
            "errors collectives settings durations switches textfiles logs",
            "arrays kernel tuning diagnostics",
            "comm simulate",
            "runtime",
            "api __init__ preemption",  # __init__ is the public face
            "data tasks torch horovod train compress sgd survive testing run launch",
            "cli __main__",
            "compat",
        )
    )
    for part in parts.split()
}

ABOUT_TORCH = ("torch", "horovod", "train", "compress", "sgd", "tasks", "launch", "compat")
"""They are of no use without it."""


def modules() -> dict[str, Path]:
    """Every module of the package by its full name; glob would not follow the link to collectives/."""
    found = {}
    for top in sorted(SOURCE.iterdir()):
        for file in sorted(top.resolve().rglob("*.py")) if top.is_dir() else [top]:
            if file.suffix == ".py":
                inside = [top.name, *file.relative_to(top.resolve()).parts] if top.is_dir() else [file.name]
                names = [part.removesuffix(".py") for part in inside if part != "__init__.py"]
                found[".".join(["hpcdl", *names])] = file
    return found


MODULES = modules()


@cache
def imports(module: str) -> list[tuple[str, str]]:
    return list(_imports(module))


def _imports(module: str) -> Iterator[tuple[str, str]]:
    """The modules that one imports by full name, and where: at its "top", further "down", or for "types" alone."""
    tree = ast.parse(MODULES[module].read_text())
    package = module.split(".") if MODULES[module].name == "__init__.py" else module.split(".")[:-1]
    for_types = {
        node
        for block in tree.body
        if isinstance(block, ast.If) and ast.unparse(block.test) == "TYPE_CHECKING"
        for node in ast.walk(block)
    }
    for node in ast.walk(tree):
        where = "top" if node in tree.body else "types" if node in for_types else "down"
        if isinstance(node, ast.Import):
            yield from ((name.name, where) for name in node.names)
        elif isinstance(node, ast.ImportFrom):
            above = package[: len(package) - node.level + 1] if node.level else []
            origin = ".".join([*above, *filter(None, [node.module])])
            for name in node.names:
                whole = f"{origin}.{name.name}"
                yield (whole if whole in MODULES else origin), where


def part_of(module: str) -> str:
    """The part of hpcdl that a module belongs to: a folder, or a file of its own."""
    return module.split(".")[1] if "." in module else "__init__"


@pytest.mark.parametrize("module", MODULES)
def test_imports_go_down_only(module: str) -> None:
    part = part_of(module)
    assert part in FLOORS, f"{part} has no floor yet: give it one in {Path(__file__).name}"
    for other, where in imports(module):
        package = other.partition(".")[0]
        if other.startswith("hpcdl.compat"):
            continue  # old spellings come in anywhere
        if package == "hpcdl":
            assert FLOORS[part_of(other)] <= FLOORS[part], f"it imports upwards: {other}"
            assert part != "collectives" or part_of(other) == part
        elif part == "collectives":
            assert package in sys.stdlib_module_names, f"it imports {other}"
        if part not in ABOUT_TORCH and where == "top":
            assert package not in ("torch", "cupy"), f"it imports {package} at its top"


def test_no_file_imports_itself_by_way_of_others() -> None:
    TopologicalSorter({name: [each[0] for each in imports(name)] for name in MODULES}).prepare()


def test_the_package_does_not_import_the_pytest_plugin_which_imports_it() -> None:
    assert [module for module in MODULES if "hpcdl_pytest" in dict(imports(module))] == []


# ---- `import hpcdl` is cheap: it starts no MPI and loads no library that is not needed ----

HEAVY = ("mpi4py.MPI", "torch", "cupy", "rich", "mlxtend")


def heavy_modules() -> list[str]:
    """What importing hpcdl has loaded that it should not; for a process that has done nothing else."""
    import hpcdl

    assert hasattr(hpcdl, "allreduce")
    return [name for name in HEAVY if name in sys.modules]


def test_import_loads_neither_mpi_nor_torch() -> None:
    code = f"import sys, hpcdl, hpcdl.collectives; print([name for name in {HEAVY} if name in sys.modules])"
    run = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60)
    assert run.returncode == 0, run.stderr
    assert run.stdout.strip() == "[]"


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_data_loaders_worker_may_import_it(method: str) -> None:
    with multiprocessing.get_context(method).Pool(1) as pool:
        assert pool.apply_async(heavy_modules).get(timeout=60) == []
