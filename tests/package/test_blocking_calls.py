"""Every blocking mpi4py call of the package is one that the watchdog sees (comm/waits.py)."""

import ast
import re
from pathlib import Path

import pytest

import hpcdl
from hpcdl.comm.waits import COLLECTIVES, CONSTRUCTORS

PACKAGE = Path(hpcdl.__file__).parent
OF_BUFFERS = """Allgather Allgatherv Allreduce Alltoall Alltoallv Alltoallw Barrier Bcast Exscan Gather Gatherv Reduce
Reduce_scatter Reduce_scatter_block Scan Scatter Scatterv Send Ssend Bsend Rsend Recv Sendrecv Sendrecv_replace Probe
Mprobe Wait Waitall Waitany Waitsome Dup Clone Split Split_type Create Create_group Create_cart Create_intercomm Spawn
Merge Disconnect Accept Connect Agree Shrink Fence bcast sendrecv ssend mprobe waitany""".split()  # noqa: SIM905
"""Only mpi4py has these names."""
OF_OBJECTS = "allgather allreduce alltoall barrier exscan gather reduce scan scatter send recv probe".split()  # noqa: SIM905
"""Others have these too, so they count on what is named or annotated as a communicator."""
COMMUNICATOR = re.compile(r"(^|_)(comm|world|wire|COMM_WORLD|COMM_SELF)$|^(meeting|merged|verdicts|everybody)$")
WATCHED = re.compile(r"_?wire")
"""A channel's private communicator is watched, and the second test keeps the name for such."""
CONTEXTS = ("waiting", "waiting_for")

OTHERWISE = {
    "comm/waits.py": "it is the watch",
    "survive/": "failure detectors with time limits of their own; the watchdog would end a job that is to survive",
    "testing/": "each test has a time limit, at which all ranks' stacks are shown",
    "arrays/handoff.py": "a wait for this process's own device work, and no MPI request",
    "cli/bench/host_cases.py:competitors": "`measure` watches each block of timed calls",
    "cli/bench/floor.py:two_barriers": "the same",
    "cli/bench/on_device.py:mpi_allreduce": "the same",
    "cli/doctor/devices.py": "a process alone, with a time limit",
    "horovod/functions.py": "run by a process set's round, after its watched barrier",
    "horovod/sets.py:_round": "the same",
    "comm/channel.py:other_steps": "on a thread, for a call that is recorded",
    "comm/progress.py:wait": "a step of a call that is recorded",
    "runtime/native.py": "the same",
    "runtime/reference.py": "the plainest executor, for reading and for tests; no call of hpcdl uses it",
    "torch/backend/monitored.py:_cancel": "a cancelled request completes at once",
    "comm/pump.py:__call__": "its own generalized request, which it has just completed",
    "sgd/server/messages.py:close": "a cancelled request completes at once",
    "sgd/server/session.py:_close": "MPI's agreement among survivors ends whoever fails",
}
"""By path or path:function, the calls that are watched in another way."""


def name_of(node):
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


def is_watched(node, names):
    """Return whether an expression is a communicator from `watched`, or one made from such."""
    if isinstance(node, ast.Call):
        made = name_of(node.func) in CONSTRUCTORS and is_watched(node.func.value, names)
        return made or name_of(node.func) in ("watched", "other", "own_communicator")
    return bool(WATCHED.fullmatch(name_of(node))) or ast.unparse(node) in names


def assignments(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.Assign | ast.AnnAssign) and node.value:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                both = isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple)
                yield from zip(target.elts, node.value.elts, strict=False) if both else [(target, node.value)]


def unwatched(source):
    """Return the function, line and text of each blocking call that the watchdog does not see."""
    found = []

    def visit(node, function, names, communicators, inside):
        if isinstance(node, ast.FunctionDef | ast.ClassDef):
            is_class = isinstance(node, ast.ClassDef)
            function, names, communicators = (
                function or "" if is_class else function or node.name,
                {*names},
                {*communicators},
            )
            for each in () if is_class else (*node.args.args, *node.args.kwonlyargs):
                if each.annotation and re.search(r"MPI\.(Comm|Intracomm|Intercomm)", ast.unparse(each.annotation)):
                    communicators.add(each.arg)
            for target, value in assignments(node):
                if is_class == isinstance(target, ast.Attribute):
                    if is_watched(value, names):
                        names.add(ast.unparse(target))
                    elif isinstance(value, ast.Call) and name_of(value.func) in OF_BUFFERS:
                        communicators.add(ast.unparse(target))
        if isinstance(node, ast.With):
            calls = [each for item in node.items for each in ast.walk(item) if isinstance(each, ast.Call)]
            inside = inside or any(name_of(each.func) in CONTEXTS for each in calls)
        if isinstance(node, ast.Call) and name_of(node.func) == "other":  # a channel's, which waits for its argument
            inside = True
        if isinstance(node, ast.Attribute) and not inside:
            on, text = node.value, ast.unparse(node.value)
            is_comm = (
                COMMUNICATOR.search(name_of(on)) or text in communicators or "pkl5" in text or is_watched(on, names)
            )
            blocks = node.attr in OF_BUFFERS or (is_comm and node.attr in OF_OBJECTS)
            is_seen = node.attr in (*COLLECTIVES, *CONSTRUCTORS) and is_watched(on, names)
            if blocks and not is_seen and text not in ("uneven", "MPI.Op", "hpcdl", "_messages"):
                found.append((function, node.lineno, ast.unparse(node)))
        for child in ast.iter_child_nodes(node):
            visit(child, function, names, communicators, inside)

    visit(ast.parse(source), "", set(), set(), False)
    return found


@pytest.fixture(scope="module")
def sources():
    return {str(path.relative_to(PACKAGE)): path.read_text(encoding="utf-8") for path in sorted(PACKAGE.rglob("*.py"))}


@pytest.mark.thorough
def test_no_blocking_call_escapes_the_watchdog(sources):
    calls, used = [], set()
    blocking = re.compile(rf"\.({'|'.join(OF_BUFFERS + OF_OBJECTS)})\b")
    for path, source in sources.items():
        for function, line, text in unwatched(source) if blocking.search(source) else ():
            excuses = {each for each in OTHERWISE if path.startswith(each) or each == f"{path}:{function}"}
            used |= excuses
            calls += [] if excuses else [f"{path}:{line} {text}"]
    assert not calls, "use watched(comm) or waiting(comm, ...) of hpcdl.comm.waits:\n" + "\n".join(calls)
    assert used >= OTHERWISE.keys() - {"comm/waits.py"}


def test_only_a_watched_communicator_is_called_wire(sources):
    wrong = []
    for path, source in sources.items():
        if re.search(r"wire(: [\w.]+)?(, \w+)* = ", source) and not path.startswith("survive/"):
            for target, value in assignments(ast.parse(source)):
                is_comm = COMMUNICATOR.search(name_of(value)) or name_of(getattr(value, "func", None)) in OF_BUFFERS
                if WATCHED.fullmatch(name_of(target)) and is_comm and not is_watched(value, ()):
                    wrong.append(f"{path}:{target.lineno}")
    assert not wrong


@pytest.mark.parametrize(
    ("body", "is_found"),
    [
        ("comm.bcast(1)", True),
        ("ranks.allgather(1)", True),
        ("partial(comm.Allreduce, x)", True),
        ("node = comm.Idup()[0].Split(); node.gather(1)", True),
        ("watched(comm).Allreduce(x, y)", True),
        ("own.wire.recv()", True),
        ("watched(comm).bcast(1); tensor.gather(0, x)", False),
        ("node = watched(comm).Split(); node.gather(1)", False),
        ("with waiting(comm, 'Bcast'): comm.Bcast(x)", False),
    ],
)
def test_the_search_finds_what_it_is_for(body, is_found):
    assert bool(unwatched(f"def f(comm, ranks: MPI.Intracomm):\n    {body}")) == is_found
