"""Count the statements that compute several locals at once, and those with four or more decisions.

    python tests/tools/style/dense_statements.py           fail if there are more than LIMITS allows
    python tests/tools/style/dense_statements.py --list    also print each place

A decision is a conditional expression, `and`, `or`, a comprehension or its filter, a lambda, or `:=`. Assignments to
attributes do not count as packed: some must be one statement, so that a signal cannot come between them.
"""

import ast
import sys
from pathlib import Path

LIMITS = {"packed assignments": 0, "statements with four decisions": 5}
"""Lower them when the counts fall."""

ROOT = Path(__file__).resolve().parents[3]
SIMPLE_STATEMENTS = (ast.Assign, ast.AugAssign, ast.AnnAssign, ast.Return, ast.Expr, ast.Raise, ast.Assert)


def heads(node):
    """Yield each simple statement, and the condition or the iterable of each if, while and for."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, SIMPLE_STATEMENTS):
            yield child
        elif isinstance(child, (ast.stmt, ast.ExceptHandler, ast.match_case)):
            if isinstance(child, (ast.If, ast.While)):
                yield child.test
            elif isinstance(child, ast.For):
                yield child.iter
            yield from heads(child)


def decisions(head):
    count = 0
    for node in ast.walk(head):
        if isinstance(node, (ast.IfExp, ast.NamedExpr, ast.Lambda)):
            count += 1
        elif isinstance(node, ast.BoolOp):
            count += len(node.values) - 1
        elif isinstance(node, ast.comprehension):
            count += 1 + len(node.ifs)
    return count


def is_packed(head):
    """Return whether it is `a, b = x, y` with a call or a decision on the right. A swap and `lo, hi = 0, n` are not."""
    if not isinstance(head, ast.Assign) or not isinstance(head.value, ast.Tuple):
        return False
    targets = head.targets[0]
    if not isinstance(targets, ast.Tuple) or not all(isinstance(target, ast.Name) for target in targets.elts):
        return False
    return any(isinstance(node, ast.Call) for node in ast.walk(head)) or decisions(head) > 0


def main():
    places = {kind: [] for kind in LIMITS}
    for file in sorted([*(ROOT / "src").rglob("*.py"), *(ROOT / "collectives").rglob("*.py")]):
        for head in heads(ast.parse(file.read_bytes())):
            if is_packed(head):
                places["packed assignments"].append(f"{file.relative_to(ROOT)}:{head.lineno}")
            if decisions(head) >= 4:
                places["statements with four decisions"].append(f"{file.relative_to(ROOT)}:{head.lineno}")
    for kind, limit in LIMITS.items():
        if "--list" in sys.argv:
            print(*places[kind], sep="\n")
        print(f"{len(places[kind])} {kind}; the limit is {limit}")
    if any(len(places[kind]) > limit for kind, limit in LIMITS.items()):
        sys.exit("Unfold the new ones into ordinary statements: --list prints all places.")


if __name__ == "__main__":
    main()
