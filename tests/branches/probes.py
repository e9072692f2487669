"""Bytecode of hpcdl with a probe on every statement and branch.

coverage.py saves at exit, so it misses what ranks do that are killed or abort, and its tracer slows torch's import.
A probe writes into a mapped file at once.
"""

import ast
import importlib.util
import marshal
import os
import struct
from pathlib import Path

SOURCES = sorted(
    Path(folder, name)
    for folder, _, names in os.walk(Path(__file__).parents[2] / "src", followlinks=True)  # collectives is a link
    for name in names
    if name.endswith(".py")
)
START = """
if not hasattr(__import__("builtins"), "_probes"):
    exec(open({0!r}).read() + "start()", {{"__file__": {0!r}, "__name__": "record"}})
""".format(str(Path(__file__).with_name("record.py")))


class Probes(ast.NodeTransformer):
    def __init__(self):
        self.places = []
        self.file = None

    def probe(self, node, kind=""):
        self.places.append(f"{self.file}:{node.lineno}{kind}")
        (probe,) = ast.parse(f"_probes[{len(self.places) - 1}] = 1").body
        for part in ast.walk(probe):
            ast.copy_location(part, node)
        return probe

    def generic_visit(self, node):
        super().generic_visit(node)
        if isinstance(node, ast.Module | ast.ClassDef):  # an import runs all of these, and has one probe
            return node
        for field in ("body", "orelse", "finalbody"):
            if isinstance(block := getattr(node, field, None), list):
                docstring = int(isinstance(node, ast.FunctionDef) and ast.get_docstring(node) is not None)
                block[docstring:] = [each for one in block[docstring:] for each in (self.probe(one), one)]
        if isinstance(node, ast.If | ast.For | ast.While) and not node.orelse:
            node.orelse = [self.probe(node, ", else")]
        return node

    def compile(self, path):
        """Write the file that Python takes for the cached bytecode of `path`."""
        self.file = path
        tree = self.visit(ast.parse(path.read_bytes()))
        first = int(ast.get_docstring(tree) is not None)
        first += sum(isinstance(one, ast.ImportFrom) and one.module == "__future__" for one in tree.body)
        start = ast.parse(START).body
        tree.body[first:first] = [*start, self.probe(start[0], ", imported")]
        code = compile(tree, str(path), "exec", dont_inherit=True)
        stat = path.stat()
        header = importlib.util.MAGIC_NUMBER + struct.pack("<III", 0, int(stat.st_mtime), stat.st_size)
        cached(path).parent.mkdir(exist_ok=True)
        cached(path).write_bytes(header + marshal.dumps(code))


def cached(path):
    return Path(importlib.util.cache_from_source(str(path)))
