"""A second job is kept out of a running job's folders. The last rank is the running job, and the others the second."""

import errno
import fcntl
import os
import re
import shutil
from contextlib import contextmanager

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.cli.main import main  # noqa: E402
from hpcdl.train import Callback, Run, Task, fit  # noqa: E402
from hpcdl.train.callbacks import Checkpointer, Output  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402
from hpcdl.train.export.output import OutputError  # noqa: E402
from hpcdl.train.folder_locks import locked_folders  # noqa: E402

pytestmark = [pytest.mark.ranks(3), pytest.mark.usefixtures("no_advice")]

X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
TASK = Task("rows", lambda: torch.nn.Linear(4, 4), (X, X.argmax(1)), (X, X.argmax(1)))


def config(**options):
    return from_options({"epochs": 1, "batch_size": 8, "device": "cpu", **options})


@contextmanager
def running_job(comm, folder):
    """Yield the second job's communicator while the first is at its end. On the last rank, yield None afterwards."""

    class Waiting(Callback):
        def on_end(self, run, result):
            for lock in folder.glob(".*"):  # as a callback that packs or uploads the folder does
                shutil.copy(lock, folder / "copy")
            comm.Barrier()
            comm.Barrier()

    is_first = comm.rank == comm.size - 1
    job = comm.Split(is_first)
    if is_first:
        settings = config(checkpoint=folder / "saved", output=folder / "trained")
        assert fit(TASK, settings, job, callbacks=[Waiting()]).status == 0
        assert not [*folder.glob(".*")]
        yield None
    else:
        comm.Barrier()
        yield job
        comm.Barrier()
    job.Free()
    comm.Barrier()


@pytest.mark.thorough
def test_a_second_job_is_refused_on_all_its_ranks_until_the_first_has_ended(comm, folder):
    saved, trained, link = folder / "saved", folder / "trained", folder / "link"
    comm.rank or link.symlink_to(saved)
    resuming = config(checkpoint=saved, resume=True, epochs=2)
    with running_job(comm, folder) as job:
        attempts = [
            (saved, lambda: fit(TASK, resuming, job)),
            (saved, lambda: fit(TASK, config(checkpoint=saved), job)),
            (saved, lambda: fit(TASK, config(checkpoint=saved / "checkpoint-000001", resume=True), job)),
            (link, lambda: fit(TASK, config(checkpoint=link, resume=True), job)),
            (trained, lambda: fit(TASK, config(checkpoint=folder / "other", output=trained), job)),
            (trained, lambda: fit(TASK, config(), job, callbacks=[Output(trained)])),
            (saved, lambda: fit(TASK, config(mode="parameter-server"), job, callbacks=[Checkpointer(saved)])),
            (saved, lambda: next(Run(TASK, resuming, job).train())),
        ]
        for name, attempt in attempts if job else ():
            with pytest.raises(ValueError, match=re.escape(f"another run is writing to {name} (process")):
                attempt()
    assert fit(TASK, resuming, comm).status == 0


@pytest.mark.thorough
@pytest.mark.usefixtures("command")  # which restores the logger
def test_the_command_is_refused_and_the_running_jobs_model_can_be_evaluated(comm, folder, capsys, monkeypatch):
    with running_job(comm, folder) as job:
        if job:
            monkeypatch.setattr(MPI, "COMM_WORLD", job)
            run = Run(TASK, config(checkpoint=folder / "saved", resume=True, output=folder / "trained"), job)
            assert run.resumed_from and "accuracy" in run.evaluate()
            if job.rank == 0:
                (folder / "task.py").write_text(
                    "import torch\ndef model(): return torch.nn.Linear(4, 4)\n"
                    "def data(): return [(torch.eye(4), torch.arange(4))] * 2"
                )
            job.Barrier()
            assert main(["train", f"{folder}/task.py", "--output", f"{folder}/trained"]) == 2
            assert f"another run is writing to {folder}/trained" in "".join(job.allgather(capsys.readouterr().err))
            assert main(["evaluate", f"{folder}/task.py", "--from", f"{folder}/saved", "--allow", "data"]) == 0


def test_only_the_same_job_after_a_requeue_takes_over_the_lock_of_a_lost_node(comm, folder, monkeypatch):
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    monkeypatch.delenv("SLURM_RESTART_COUNT", raising=False)
    settings = config(checkpoint=folder / "saved", resume=True)
    with running_job(comm, folder) as job:
        for number, restarts in [("7", "0"), ("8", "1")] if job else ():
            monkeypatch.setenv("SLURM_JOB_ID", number)
            monkeypatch.setenv("SLURM_RESTART_COUNT", restarts)
            with pytest.raises(ValueError, match="of job 7"):
                fit(TASK, settings, job)
        monkeypatch.setenv("SLURM_JOB_ID", "7")
        assert not job or fit(TASK, settings, job).status == 0


@pytest.mark.thorough
@pytest.mark.parametrize("code", [None, errno.ENOSYS, errno.ENOLCK])
def test_neither_a_killed_jobs_file_nor_a_file_system_without_locks_stops_a_run(comm, folder, monkeypatch, code):
    def fail(*arguments):
        raise OSError(code, os.strerror(code))

    comm.rank or (folder / ".saved.hpcdl-lock").write_text("{}")
    if code:
        monkeypatch.setattr(fcntl, "fcntl", fail)
    assert fit(TASK, config(checkpoint=folder / "saved", output=folder / "saved"), comm).status == 0
    assert comm.rank or not [*folder.glob(".*")]


def test_a_link_to_itself_is_refused_as_an_output(comm, folder):
    comm.rank or (folder / "link").symlink_to("link")
    with pytest.raises(OutputError, match="is a file or a broken link"):
        fit(TASK, config(output=folder / "link"), comm)


@pytest.mark.ranks(1)
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_worker_neither_holds_the_lock_nor_ends_it(comm, folder):
    long_name = folder / ("é" * 124)
    with locked_folders(comm, [long_name]):
        (lock,) = folder.glob(".*")
        if not (worker := os.fork()):
            descriptors = [os.path.realpath(entry) for entry in os.scandir("/proc/self/fd")]
            os._exit(str(lock.resolve()) in descriptors)
        assert os.waitpid(worker, 0)[1] == 0
        with open(lock, "a") as file, pytest.raises(BlockingIOError):
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # as earlier releases lock it
