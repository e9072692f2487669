"""hpcdl tune keeps every finished measurement: of a run that is stopped, and of runs that overlap."""

import multiprocessing
import os

import pytest
from limits import HANG_S

from hpcdl.cli import tune
from hpcdl.cli.table_writer import TableWriter, update
from hpcdl.tuning.table import Rule, Table, read, sizes_of

MADE = {"date": "2026-01-31", "host": "h1", "mpi": "MPICH 5"}


def rule(winner, sizes, nodes=(2,), kind="private"):
    measured = {name: [(size, 1.0 if name == winner else 2.0) for size in sizes] for name in ("ring", "tree")}
    return Rule("allreduce", nodes, "float32", kind, sizes_of(measured), measured)


def add_layouts(file, first):
    for ranks in range(first, first + 8):
        update(file, Table(rules=[rule("ring", [8], nodes=(ranks,))], made=MADE))


@pytest.mark.thorough
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_jobs_that_write_at_once_lose_nothing(tmp_path):
    fork = multiprocessing.get_context("fork")
    jobs = [fork.Process(target=add_layouts, args=(tmp_path / "t.json", first)) for first in (2, 10, 18)]
    for job in jobs:
        job.start()
    for job in jobs:
        job.join(HANG_S)
    assert sorted(each.nodes for each in read(tmp_path / "t.json").rules) == [(ranks,) for ranks in range(2, 26)]
    assert os.listdir(tmp_path) == ["t.json"]


def test_an_unfinished_run_keeps_the_old_rule_for_longer_arrays_and_takes_back_a_wrong_one(tmp_path):
    file, old = tmp_path / "t.json", rule("tree", [8, 32, 128, 512])
    update(file, Table(rules=[old], made=MADE))
    writer = TableWriter(file, read(file), None, is_writer=True)
    writer.save_so_far({}, [rule("ring", [8, 32]), rule("ring", [8], kind="shared")])
    private, shared = read(file).rules
    assert [private.algorithm(size) for size in (8, 32, 128, 2048)] == ["ring", "ring", "tree", "tree"]
    assert private.measured["ring"] == [(8, 1), (32, 1), (128, 2), (512, 2)] and shared.kind == "shared"
    writer.save({}, [], {})
    assert read(file).rules == [old]


@pytest.mark.ranks(2)
def test_tune_saves_each_size_beside_what_another_job_adds(command, comm, folder, monkeypatch):
    file, compete_at, saved = folder / "t.json", tune.compete_at, []

    def watched(comm, options, nbytes):
        if comm.rank == 0 and nbytes > 64:
            saved.append(
                [size for size, _ in read(file).rule("allreduce", (2,), "float32", "private").measured["ring"]]
            )
            add_layouts(file, 3)
        return compete_at(comm, options._replace(algorithms=["ring"], iterations=(1, 1)), nbytes)

    monkeypatch.setattr(tune, "compete_at", watched)
    monkeypatch.setattr(tune, "fit_links", lambda *_: {})
    done = command("tune", "--output", file, "--min", "64", "--max", "1K", "--buffers", "private", "--time", "1h")
    assert done.returncode == 0, done.stderr
    assert comm.bcast(saved) == [[64], [64, 256]]
    assert sorted(each.nodes for each in read(file).rules) == [(ranks,) for ranks in range(2, 11)]
