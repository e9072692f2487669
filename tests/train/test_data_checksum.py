"""The header's checksum is of the data, and a resume notices data that has changed."""

import re

import numpy as np
import pytest
from mpi4py import MPI

pytest.importorskip("torch", reason="torch is not installed")

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("no_advice")]

TASK = """import numpy as np, torch
class Lazy(torch.utils.data.Dataset):
    def __init__(self, rows): self.rows = rows
    def __len__(self): return len(self.rows)
    def __getitem__(self, at): return torch.tensor(self.rows[at, :4]) + torch.rand(4), 1
class Stream(torch.utils.data.IterableDataset):
    def __init__(self, rows): self.rows = rows
    def __iter__(self): return ((torch.tensor(row[:4]), 1) for row in self.rows)
def model(): return torch.nn.Linear(4, 2)
def data(data="", rows="", kind="Lazy"):
    rows = np.load(rows or ("set/a.npy" if data in ("", "set") else data))
    held = {"list": [(torch.tensor(row[:4]), 1) for row in rows], "arrays": (rows[:, :4], np.ones(64, int))}
    return held.get(kind) or globals()[kind](rows), None
"""


@pytest.fixture
def train(comm, command, folder, monkeypatch):
    monkeypatch.setattr(MPI, "COMM_WORLD", comm)
    monkeypatch.chdir(folder)

    def run(words, change=None):
        if comm.rank == 0:
            rows = np.zeros((64, 8192), "f4")  # 2 MiB
            rows[change or ()] = bool(change)
            (folder / "task.py").write_text(TASK)
            (folder / "set").mkdir(exist_ok=True)
            np.save(folder / "set/a.npy", rows)
        comm.Barrier()
        return command("train", "task.py", "--batch-size", 16, *words.split())

    return run


@pytest.mark.thorough
def test_the_header_shows_a_checksum_only_of_data_that_it_covers(train):
    def checksum(kind, change=None):
        return re.findall(r"checksum (\w+)", train(f"--kind {kind} --max-steps 1", change).stdout)

    for kind in ("list", "arrays"):
        assert checksum(kind) == checksum(kind) != checksum(kind, (63, 3))
    assert not checksum("Lazy")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("words", "change", "named"),
    [
        ("--data set/a.npy", (63, 0), "the file of --data"),
        ("--rows set/a.npy", (63, 0), "the file of --rows"),
        ("", (slice(None), 0), "training samples"),
        ("--kind Stream", (0, 0), "training samples"),
        ("--data set", None, "the folder of --data"),
    ],
)
@pytest.mark.exhaustive(only=["change1", "change3"])
def test_a_resume_refuses_changed_data_and_nothing_else(train, comm, folder, words, change, named):
    words = f"{words} --checkpoint saved --resume --max-steps"
    for more in ("1", "2", "3 --micro-batch 2", "4"):
        done = train(f"{words} {more}")
        assert done.returncode == 0 and "data has changed" not in done.stderr, done.stderr
    if not change:
        (folder / "set/b.npy").touch()
    done = train(f"{words} 5", change)
    assert done.returncode == 2 and done.stderr.count("data has changed") == 1 and named in done.stderr, done.stderr
    assert train(f"{words} 5 --allow data", change).returncode == 0
