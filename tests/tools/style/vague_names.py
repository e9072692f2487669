"""Count the functions, classes, attributes and parameters that are named by one word of vague_words.tsv.

    python tests/tools/style/vague_names.py           fail if there are more than LIMIT
    python tests/tools/style/vague_names.py --list    also print each place, with better names for its word

Such a word, as `given` or `between`, says neither what a value is nor what a function does. Documented names
cannot change, and a local variable's meaning is on the screen, so neither is counted.
"""

import ast
import csv
import json
import sys
from pathlib import Path

LIMIT = 121
"""Lower it when the count falls."""

ROOT = Path(__file__).resolve().parents[3]
DEFINITIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef)


def is_attribute_of_self(node):
    return isinstance(node, ast.Attribute) and getattr(node.value, "id", "") == "self"


def bindings(node, scope, variables, attributes):
    """Yield (scope, name, line) once for each name but the locals. A scope is a tuple of enclosing definitions."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, DEFINITIONS):
            yield scope, child.name, child.lineno
            inner = set()
            yield from bindings(child, (*scope, child), inner, inner if isinstance(child, ast.ClassDef) else attributes)
            continue
        is_stored = isinstance(getattr(child, "ctx", None), ast.Store)
        if isinstance(child, ast.arg) and child.arg not in variables:
            variables.add(child.arg)
            yield scope, child.arg, child.lineno
        elif isinstance(child, ast.Name) and is_stored and child.id not in variables:
            variables.add(child.id)
            if not scope or isinstance(scope[-1], ast.ClassDef):
                yield scope, child.id, child.lineno
        elif is_stored and is_attribute_of_self(child) and child.attr not in attributes:
            attributes.add(child.attr)
            yield scope[:1], child.attr, child.lineno
        yield from bindings(child, scope, variables, attributes)


def documented_paths():
    """Return the names and keywords that the user docs show, as (class or function,) or (that, keyword or member)."""
    names = json.loads((ROOT / "tests/releases/documented_names.json").read_text())["names"]
    paths = set()
    for dotted_name, keywords in names.items():
        *_, owner, name = ["", *dotted_name.split(".")]
        paths.update([(name,), (owner, name)])
        paths.update((name, keyword) for keyword in keywords)
    return paths


def places():
    """Yield a line for each vague name in the source."""
    with Path(__file__).with_name("vague_words.tsv").open() as table:
        better_names = {row["word"]: row["better_names"] for row in csv.DictReader(table, delimiter="\t")}
    files = sorted([*(ROOT / "src").rglob("*.py"), *(ROOT / "collectives").rglob("*.py")])
    trees = {file: ast.parse(file.read_bytes()) for file in files}
    documented = documented_paths()
    for file, tree in trees.items():
        for scope, name, line in bindings(tree, (), set(), set()):
            word = name.strip("_0123456789").lower()
            path = (*(node.name for node in scope if node.name != "__init__"), name)
            if word in better_names and not name.startswith("__") and path not in documented:
                yield f"{file.relative_to(ROOT)}:{line}: {'.'.join(path)} ({better_names[word]})"


def main():
    lines = list(places())
    if "--list" in sys.argv:
        print(*lines, sep="\n")
    print(f"{len(lines)} vague names; the limit is {LIMIT}")
    if len(lines) > LIMIT:
        sys.exit("Name the new ones after what they hold or do: --list prints all places.")


if __name__ == "__main__":
    main()
