"""The commands on several ranks: each speaks once, and ends alike on all. hpcdl train has a file of its own."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from pathlib import Path
from subprocess import CompletedProcess

import pytest
from mpi4py import MPI
from pretended import on_nodes

from hpcdl import settings
from hpcdl.tuning.model import Shape, candidates
from hpcdl.tuning.table import read

Command = Callable[..., CompletedProcess[str]]

pytestmark = pytest.mark.ranks(2)


@pytest.mark.parametrize(
    ("words", "said"),
    [
        ("draw ring 3", "allreduce by ring on 3 ranks"),
        ("simulate --nodes 2x1 --bytes 64", "2 ranks on 2 nodes of 1"),
        ("explain --bytes 25MiB", "allreduce of 25 MiB of float32 in ordinary host memory, 2 ranks on "),
    ],
)
def test_all_ranks_speak_once(command: Command, words: str, said: str) -> None:
    done = command(*words.split())
    assert (done.returncode, done.stdout.count(said), done.stderr) == (0, 1, "")


@pytest.mark.parametrize(
    "words",
    ["draw ring 3", "explain --bytes 8", "simulate", "trace summary t", "train", "tune", "bench", "selftest"],
)
def test_a_wrong_argument_is_said_once_also_where_other_ranks_have_begun(
    command: Command, comm: MPI.Intracomm, words: str
) -> None:
    for wrong, where in ((True, ""), (comm.rank == 1, " (on rank 1 of 2)")):
        done = command(*words.split(), *["--bogus"] * wrong)
        said = sum(done.stderr.count(f"hpcdl: unrecognised {what} --bogus") for what in ("argument", "option"))
        assert (done.returncode, done.stdout, said) == (2, "", 1), done.stderr
        assert done.stderr.endswith(f"{where}\n")


@pytest.mark.skipif(not hasattr(os, "sched_setaffinity"), reason="cores cannot be chosen here")
@pytest.mark.parametrize("words", ["train --data /nowhere", "bench --algorithms rign", "tune --min 9 --max 8"])
def test_ranks_that_outnumber_the_cores_are_told_so_once(command: Command, comm: MPI.Intracomm, words: str) -> None:
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {comm.bcast(min(before))})  # the launcher may have bound each rank to its own
    try:
        done = command(*words.split())
    finally:
        os.sched_setaffinity(0, before)
    assert done.stderr.count("2 ranks share 1 core of a node") == 1


@pytest.mark.ranks(3)
@pytest.mark.thorough
def test_what_tune_writes_is_what_explain_goes_by(
    command: Command, comm: MPI.Intracomm, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, shape = folder / "new" / "t.json", Shape((2, 1), memory=True)
    with on_nodes(comm, "2+1") as duplicate:
        monkeypatch.setattr(MPI, "COMM_WORLD", duplicate)
        done = command(*f"tune --output {file} --time 0.5s --min 64 --max 256 --buffers private".split())
        assert done.returncode == 0, done.stderr
        monkeypatch.setattr(MPI, "COMM_WORLD", comm)
    assert done.stdout.startswith(f"hpcdl tune: {shape}, float32, ")
    assert f"\nwritten to {file}\nset HPCDL_TUNING={file} to use it\n" in done.stdout

    table = read(file)
    (rule,) = table.rules
    assert rule.key == ("allreduce", (2, 1), "float32", "private")
    assert rule.measured.keys() == {*candidates("allreduce", shape, "private"), "native"}
    assert {"inside", "between"} <= table.fitted.keys()
    assert "   64 B  " in done.stdout
    assert all(f"{name} from " in done.stdout for _, name in rule.sizes)

    def explained(table: str) -> tuple[str, str, list[str]]:
        """Its first two lines, and the row of what is chosen: name, predicted and measured time."""
        monkeypatch.setattr(settings, "TUNING", table)
        first, second, *rows = command(*["explain", "--bytes", "64", "--nodes", "2+1"]).stdout.splitlines()
        (chosen,) = (row for row in rows if row.startswith("* "))
        return first, second, chosen[2:].split()

    first, second, (name, predicted, *_, measured) = explained(str(file))
    assert first.endswith(f"{shape}: {name}") and str(file) in second
    assert name == rule.algorithm(64)
    assert predicted != "-" != measured
    _, second, chosen = explained("0")
    assert "no tuning table" in second and chosen[-1] == "-"
    assert explained(str(folder / "none"))[2] == chosen

    # Another kind on other ranks: what was there stays.
    done = command(*f"tune --output {file} --time 0.5s --min 64 --max 64 --buffers shared".split())
    assert done.returncode == 0, done.stderr
    again = read(file)
    assert [one.key for one in again.rules] == [rule.key, ("allreduce", (3,), "float32", "shared")]
    assert (again.rules[0], again.fitted["between"]) == (rule, table.fitted["between"])
    assert os.listdir(file.parent) == ["t.json"]


@pytest.mark.parametrize(
    ("words", "line"),
    [
        ("--min 1KiB --max 8", "--min 1 KiB --max 8 B: --min must be between one float32 (4 B) and --max"),
        ("--output {folder}/notes", "{folder}/notes is not a valid tuning table"),
        ("--output {folder}/notes/t.json", "{folder}/notes/t.json cannot be written: "),
    ],
)
def test_what_tune_cannot_begin_with_is_said_once(command: Command, folder: Path, words: str, line: str) -> None:
    (folder / "notes").write_text("dear diary")
    done = command("tune", *words.format(folder=folder).split())
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.count(f"hpcdl: {line.format(folder=folder)}") == 1
    assert [(file.name, file.read_text()) for file in folder.iterdir()] == [("notes", "dear diary")]


def test_one_rank_has_nothing_to_tune(command: Command, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(MPI, "COMM_WORLD", MPI.COMM_SELF)
    done = command("tune")
    assert (done.returncode, done.stdout) == (2, "")
    assert "hpcdl: one rank has nothing to tune: run it as mpiexec -n 4 hpcdl tune\n" in done.stderr


def test_the_slowest_rank_is_found_in_what_the_library_has_written(command: Command, folder: Path) -> None:
    """Here on a file of two operations; test_trace_command.py has a real one."""
    file = folder / "t.json"
    known = {"bytes": 4000, "algorithm": "ring", "comm": "0.1", "at": "train.py:17", "number": 1}
    event = {"ph": "X", "name": "allreduce", "cat": "collective", "tid": 0, "dur": 50, "args": known}
    file.write_text(json.dumps([event | {"pid": rank, "ts": 30 * rank} for rank in range(2)]))
    done = command("trace", "summary", file)
    assert (done.returncode, done.stdout.count("the slowest is rank 1: ")) == (0, 1), done.stderr
    done = command("trace", "summary", f"{file}x")
    assert (done.returncode, done.stdout, done.stderr) == (2, "", f"hpcdl: {file}x: No such file or directory\n")


@pytest.mark.parametrize("name", ["bench", "tune", "selftest"])
def test_ranks_that_differ_in_an_option_are_told_its_flag(command: Command, comm: MPI.Intracomm, name: str) -> None:
    done = command(name, "--time", f"{comm.rank + 1}s")
    assert done.returncode == 2 and "all ranks must have the same --time: " in done.stderr
