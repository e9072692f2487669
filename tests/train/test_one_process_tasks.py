"""A script that is right in one process gives that process's result in the trainer, or a message with the cause."""

import json
import warnings
from unittest.mock import patch

import pytest
from mpi4py import MPI

torch = pytest.importorskip("torch", reason="torch is not installed")
safetensors = pytest.importorskip("safetensors.torch")

import one_process_tasks as tasks  # noqa: E402
from cases import pairwise  # noqa: E402

from hpcdl.data import DataError  # noqa: E402
from hpcdl.train import Recipe, Task, TrainConfig, fit  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("no_advice")]

SEED = 1
TASK_FILE = """import one_process_tasks as tasks
from one_process_tasks import loss, model, optimizer
case = tasks.Case(*{!r})
measure = tasks.measure_for(case)
def data(): return tasks.data(case)
"""


def pairs(*mistakes):
    axes = tasks.AXES | {"mistake": mistakes}
    return [tasks.Case(*row) for row in pairwise([*axes.values()], tasks.is_possible)]


def each_mistake_with_each_choice():
    cases, covered = [], set()
    for case in pairs(*tasks.CAUSES):
        choices = {(case.mistake, axis, value) for axis, value in enumerate(case)}
        if not choices <= covered:
            cases.append(case)
            covered |= choices
    return cases


def judge(case, comm, messages, weights=None, metrics=None):
    """The oracle runs on the data that rank 0 has built. Without weights, the run was refused."""
    split = comm.bcast(tasks.last_split)
    if messages or weights is None:
        assert not case.is_sound, f"{case}: {messages}"
        names_cause = tasks.CAUSES[case.mistake] in messages or "the sampler list yields other" in messages
        assert "rank" in messages and names_cause, f"{case}: {messages}"
        return
    expected_weights, expected_metrics = tasks.plain_loop(case, split, SEED)
    # Sums of float32 in another order.
    torch.testing.assert_close(weights, expected_weights, atol=1e-5, rtol=0, msg=lambda text: f"{case}: {text}")
    assert {name: metrics[name] for name in expected_metrics} == pytest.approx(expected_metrics, abs=1e-5), case


def run_script(case, comm):
    tasks.start_script(case)
    config = TrainConfig(recipe=Recipe(epochs=tasks.EPOCHS), batch_size=tasks.BATCH, seed=SEED, device="cpu")
    functions = {"loss": tasks.loss, "measure": tasks.measure_for(case), "optimizer": tasks.optimizer}
    splits = set()
    for repeat in range(2 if case.sequel == "second_fit" else 1):
        with (
            warnings.catch_warnings(record=True) as caught,
            patch(
                "hpcdl.utils.logs.logger.warning", lambda text, *values, **_: warnings.warn(text % values, stacklevel=2)
            ),
        ):
            warnings.simplefilter("always")
            warnings.filterwarnings("ignore", "This process .* is multi-threaded")  # Python's, at a loader's fork
            try:
                result = fit(Task("files", tasks.model, *tasks.data(case), **functions), config, comm)
            except DataError as error:
                judge(case, comm, str(error))
                return
        messages = comm.allreduce([str(each.message) for each in caught])
        assert not messages, case
        splits.add(str(tasks.last_split[1][0].tolist()))
        assert len(splits) == 1 + repeat * case.draws, case
        judge(case, comm, "\n".join(messages), result.model.state_dict(), result.history[-1])


def warnings_of(done):
    is_refused = done.returncode != 0
    return "\n".join(line for line in done.stderr.splitlines() if is_refused or "warning" in line.lower())


def run_commands(case, comm, command, folder, monkeypatch):
    tasks.start_script(case)
    file = folder / "task.py"
    if comm.rank == 0:
        folder.mkdir()
        file.write_text(TASK_FILE.format(tuple(case)))
    comm.Barrier()
    train = ["train", file, "--seed", SEED, "--batch-size", tasks.BATCH, "--device", "cpu", "--resume"]
    train += ["--checkpoint", folder / "saved", "--output", folder / "model", "--log-dir", folder]
    done = command(*train, "--epochs", 1 if case.sequel == "resume" else tasks.EPOCHS)
    if warnings_of(done):
        assert done.returncode == 2, case
        judge(case, comm, warnings_of(done))
        return
    if case.sequel == "resume":  # on one rank, while the others only ask for the version
        with monkeypatch.context() as patch:
            patch.setattr(MPI, "COMM_WORLD", MPI.COMM_SELF)
            done = command("--version") if comm.rank else command(*train, "--epochs", tasks.EPOCHS)
        metrics = json.loads((folder / "log.jsonl").read_text().splitlines()[-1])
    else:
        evaluate = ["evaluate", file, "--from", folder / "model", "--device", "cpu"]
        done = command(*evaluate)
        metrics = {name: float(value) for name, value in map(str.split, done.stdout.splitlines()[2:])}
    judge(case, comm, warnings_of(done), safetensors.load_file(folder / "model/model.safetensors"), metrics)


@pytest.fixture
def check(comm, command, folder, monkeypatch):
    monkeypatch.setattr(MPI, "COMM_WORLD", comm)

    def check_cases(cases):
        for number, case in enumerate(cases):
            if case.uses_command:
                run_commands(case, comm, command, folder / str(number), monkeypatch)
            else:
                with monkeypatch.context() as patch:  # as in a script, where no command has configured the log
                    patch.setattr("hpcdl.utils.logs.logger.handlers", [])
                    run_script(case, comm)

    return check_cases


@pytest.mark.exhaustive
def test_a_sound_task_equals_a_plain_loop_and_gets_no_warning(check):
    check(pairs("none"))


@pytest.mark.exhaustive
def test_a_task_that_differs_between_processes_gets_a_message_with_the_cause(check):
    check(each_mistake_with_each_choice())


@pytest.mark.thorough
@pytest.mark.exhaustive(but="few-np2")
@pytest.mark.ranks(2, 3)
@pytest.mark.parametrize(("part", "count"), [pytest.param(5, 3, id="few"), *((part, 100) for part in range(5))])
def test_random_tasks_equal_a_plain_loop_or_get_a_message(check, comm, part, count):
    seed = 2 * part + comm.size % 2  # each number of ranks has its own half of the 1,000 tasks
    check(tasks.random_cases(seed, count))
