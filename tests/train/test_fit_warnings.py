"""A warning of `fit` reaches standard error once for the job, or else the program's own logging."""

import logging
import warnings
from contextlib import redirect_stderr
from io import StringIO
from itertools import count

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.data import DataError  # noqa: E402
from hpcdl.train import Task, fit  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402
from hpcdl.utils.logs import logger  # noqa: E402

pytestmark = pytest.mark.ranks(2)

X = torch.randn(16, 4, generator=torch.Generator().manual_seed(0))
Y = (X[:, 0] > 0).long()


def model():
    return torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 2))


class Noisy(torch.nn.Linear):
    def get_extra_state(self):
        return 0

    def set_extra_state(self, state):
        warnings.warn("invalid value encountered in divide", RuntimeWarning, stacklevel=1)


class Counting:
    def __init__(self):
        self.loads = count()

    def __len__(self):
        return len(X)

    def __getitem__(self, index):
        return X[index] + next(self.loads), Y[index]


@pytest.fixture
def printed(comm, monkeypatch, caplog):
    """Run `fit` without pytest's log handlers, and return the lines that all ranks print on standard error."""
    caplog.set_level(logging.NOTSET, logger.name)  # an earlier command may have turned the notes on

    def run(train=(X, Y), handlers=list, model=model, **options):
        task = Task("rows", model, train)
        with redirect_stderr(StringIO()) as stderr, monkeypatch.context() as patch:
            patch.setattr(logging.root, "handlers", handlers())
            patch.setattr(logger, "handlers", logger.handlers[:1])  # without those of an earlier command
            patch.setattr(logger, "propagate", True)
            fit(task, from_options({"epochs": 1, "batch_size": 8, "device": "cpu"} | options), comm)
        return comm.allreduce(stderr.getvalue().splitlines())

    return run


@pytest.fixture
def unfinished(comm, tmp_path):
    """Return the options of a resume from a new folder, in which a killed job has left a checkpoint unfinished."""
    numbers = count()

    def options():
        folder = comm.bcast(tmp_path) / str(next(numbers))
        (folder / "checkpoint-000001").mkdir(parents=True, exist_ok=True)
        comm.Barrier()
        return {"checkpoint": str(folder), "resume": True}

    return options


@pytest.mark.thorough
def test_a_warning_is_printed_once_with_or_without_the_programs_logging(printed, unfinished):
    assert printed() == []
    (line,) = printed(**unfinished())
    assert line.startswith("[rank 0 on ") and "] hpcdl: warning: /" in line and "was never completed" in line
    (line,) = printed(**unfinished(), handlers=lambda: [logging.StreamHandler()])
    assert line.startswith("/") and "was never completed" in line


@pytest.mark.parametrize("mode", ["sync", "pipeline"])
@pytest.mark.thorough
def test_samples_that_do_not_repeat_are_refused_under_same_result_unless_allowed(printed, mode):
    with pytest.raises(DataError, match=r"other values each time.*--allow data"):
        printed(Counting(), mode=mode, same_result=True)
    assert printed(Counting(), mode=mode, same_result=True, allow="data") == []
    assert printed(Counting(), mode=mode) == []


def test_samples_that_repeat_on_some_ranks_only_are_refused_on_all(comm, printed, monkeypatch):
    monkeypatch.setattr("hpcdl.train.data.indexed.IndexedBatches.is_repeatable", lambda *_: comm.rank == 0)
    with pytest.raises(DataError, match="other values each time"):
        printed(Counting(), same_result=True)


def test_a_resume_does_not_print_another_librarys_warning_as_its_own(printed, comm, tmp_path):
    options = {"model": lambda: Noisy(4, 2), "checkpoint": comm.bcast(str(tmp_path)), "resume": True}
    assert printed(**options) == printed(epochs=2, **options) == []


def test_a_handler_on_hpcdls_logger_replaces_the_default(monkeypatch):
    monkeypatch.setattr(logger, "handlers", logger.handlers[:1])
    monkeypatch.setattr(logger, "propagate", False)
    with redirect_stderr(StringIO()) as stderr:
        logger.addHandler(logging.StreamHandler())
        logger.warning("once")
    assert stderr.getvalue() == "once\n"
