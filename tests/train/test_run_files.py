"""A run destroys no input, stores no secret, and takes no other run's files for its own."""

import json
import os
import shutil
from dataclasses import replace

import pytest

torch = pytest.importorskip("torch", reason="torch is not installed")

from hpcdl.torch.checkpoint import CheckpointError  # noqa: E402
from hpcdl.train import Callback, Run, Task, fit  # noqa: E402
from hpcdl.train.callbacks import KeepBest  # noqa: E402
from hpcdl.train.config.flat import from_options  # noqa: E402
from hpcdl.utils import redaction  # noqa: E402

pytestmark = [pytest.mark.ranks(2), pytest.mark.usefixtures("no_advice")]

X = torch.randn(8, 4, generator=torch.Generator().manual_seed(0))
Y = (X.sum(1) > 0).long()
TASK = Task("signs", lambda: torch.nn.Linear(4, 2), (X, Y), (X, 1 - Y))
"""Each step makes its test loss worse, so the first model is the best."""
SOURCE = """
from pathlib import Path
from typing import Annotated
import torch
def model(init: Path | None = None):
    return torch.nn.Linear(4, 4)
def data(hf_token="MADEUP0", database="", login: Annotated[str, "secret"] = "", padding="a", max_tokens=1, fail=0):
    if fail:
        raise OSError(f"{hf_token} {database} {login}")
    Path(__file__).with_name("test.jsonl").read_text()
    return [(torch.eye(4), torch.arange(4))] * 2
"""


def config(**options):
    return from_options({"epochs": 1, "batch_size": 8, "device": "cpu", **options})


def on_rank_0(comm, action, *arguments):
    comm.Barrier()
    return comm.bcast(None if comm.rank else action(*arguments))


@pytest.fixture
def task_file(comm, folder, monkeypatch):
    monkeypatch.setattr(redaction, "_remembered", set())
    on_rank_0(comm, (folder / "test.jsonl").write_text, "{}")
    on_rank_0(comm, (folder / "task.py").write_text, SOURCE)
    return folder / "task.py"


# ---- inputs ----------------------------------------------------------------------------------------------------------


@pytest.mark.thorough
def test_fit_refuses_to_replace_what_the_task_names(comm, folder):
    out, saved = folder / "out", folder / "saved"
    folders = {"output": out, "checkpoint": saved, "log_dir": out, "resume": True}
    fit(replace(TASK, options={"init": ""}), config(**folders), comm)
    on_rank_0(comm, (folder / "link").symlink_to, out)
    weights = (out / "model.safetensors").read_bytes()
    for value in (
        *(str(out), f"{folder}/link/", f"{out}/../out/model.safetensors"),
        *(f"{saved}/checkpoint-000001/model.pt", f"{out}/log.jsonl"),
    ):
        with pytest.raises(ValueError, match=r"would overwrite .*, which is the task's --init"):
            fit(replace(TASK, options={"init": value}), config(**folders, epochs=2), comm)
    pretrained = torch.nn.Linear(4, 2)
    pretrained.name_or_path = str(out)
    for output in (folder / "link", folder):
        with pytest.raises(ValueError, match="which is the pretrained model"):
            fit(TASK, config(output=output), comm, model=pretrained)
    assert (out / "model.safetensors").read_bytes() == weights


@pytest.mark.thorough
def test_the_output_may_lie_beside_the_data_and_be_named_after_an_option(comm, folder):
    out = folder / "cnn"
    task = replace(TASK, options={"data": f"{out}/rows.csv", "root": str(folder), "model": str(out)})
    settings = config(output=out, checkpoint=out / "saved", resume=True)
    assert fit(task, settings, comm).status == 0
    on_rank_0(comm, (out / "rows.csv").write_text, "1")
    assert fit(task, settings, comm).status == fit(task, config(output=out), comm).status == 0
    assert (out / "rows.csv").read_text() == "1"


def test_the_working_directory_may_have_the_data_and_the_output(comm, folder, task_file, monkeypatch):
    monkeypatch.chdir(folder)
    for _ in range(2):
        assert fit(replace(TASK, options={"root": "."}), config(output="."), comm).status == 0
    with pytest.raises(ValueError, match="which is the task's --init"):
        fit(replace(TASK, options={"init": "."}), config(output="."), comm)


def test_a_hard_linked_copy_of_the_output_may_be_read(comm, folder):
    out, copy = folder / "out", folder / "copy"
    fit(TASK, config(output=out), comm)
    on_rank_0(comm, lambda: shutil.copytree(out, copy, copy_function=os.link))
    weights = (copy / "model.safetensors").read_bytes()
    fit(replace(TASK, options={"init": f"{copy}/model.safetensors"}), config(output=out, seed=1), comm)
    assert (copy / "model.safetensors").read_bytes() == weights != (out / "model.safetensors").read_bytes()


def test_an_output_whose_record_is_damaged_is_still_protected(comm, folder):
    fit(TASK, config(output=folder), comm)
    on_rank_0(comm, (folder / ".hpcdl-training.json").write_text, "{")
    with pytest.raises(ValueError, match="which is the task's --init"):
        fit(replace(TASK, options={"init": str(folder)}), config(output=folder), comm)


@pytest.mark.thorough
def test_the_commands_refuse_to_replace_what_they_read(command, folder, task_file):
    out, saved = folder / "out", folder / "saved"
    assert command("train", task_file, "--epochs", 1, "--output", out, "--checkpoint", saved).returncode == 0
    for words in (
        ("train", task_file, "--init", out, "--output", out),
        ("train", task_file, "--init", folder / "test.jsonl", "--survive", "--status", folder / "test.jsonl"),
        ("evaluate", task_file, "--from", out, "--predictions", folder / "test.jsonl"),
        ("evaluate", task_file, "--from", saved, "--predictions", saved / "checkpoint-000001/model.pt"),
    ):
        done = command(*words)
        assert done.returncode == 2 and "would overwrite" in done.stderr, done.stderr
    assert (folder / "test.jsonl").read_text() == "{}"
    for _ in range(2):
        assert command("evaluate", task_file, "--from", out, "--predictions", out / "test.jsonl").returncode == 0


# ---- secrets ---------------------------------------------------------------------------------------------------------


def secrets(number):
    return (
        f"--hf-token=MADEUP{number}a",
        f"--database=postgres://me:MADEUP{number}b@db.invalid",
        f"--login=MADEUP{number}c",
    )


@pytest.mark.thorough
def test_secrets_are_neither_stored_nor_printed_and_may_be_renewed(command, folder, task_file):
    files = folder / "files"
    train = ("train", task_file, "--output", files, "--checkpoint", files, "--log-dir", files, "--resume")
    runs = [
        command(*train, "--epochs", 1, *secrets(1)),
        command(*train, "--epochs", 2, *secrets(2)),
        command("evaluate", task_file, "--from", files),
        command(*train, "--padding", "b", "--max-tokens", 2, *secrets(3)),
        command(*train, "--fail", 1, *secrets(4)),
        command(*train, "--login", "MADEUP5", "MADEUP6"),
    ]
    assert [done.returncode for done in runs] == [0, 0, 0, 2, 2, 2]
    assert "pass --padding a --max-tokens 1" in runs[3].stderr
    assert "MADEUP" not in "".join(done.stdout + done.stderr for done in runs)
    assert not [path for path in files.rglob("*") if path.is_file() and b"MADEUP" in path.read_bytes()]


@pytest.mark.thorough
def test_a_renewed_secret_resumes_a_checkpoint_that_holds_the_old_one(comm, folder, monkeypatch):
    def task(secret, host="db.invalid"):
        options = {"token": secret, "login": secret, "database": f"postgres://me:{secret}@{host}"}
        return replace(TASK, options=options, secrets=("login",))

    monkeypatch.setattr(redaction, "_remembered", set())
    settings = config(checkpoint=folder, resume=True)
    with monkeypatch.context() as as_released:
        as_released.setattr(Task, "recorded_options", property(lambda task: task.options))
        fit(task("MADEUP1"), settings, comm)
    assert Run(task("MADEUP2"), settings, comm).resumed_from
    assert Run(replace(task(""), options={"login": ""}), settings, comm).resumed_from
    with pytest.raises(Exception, match=r"pass --database postgres://\*\*\*@db.invalid$") as refusal:
        Run(task("MADEUP2", "other.invalid"), settings, comm)
    assert "MADEUP" not in str(refusal.value)


def test_an_evaluation_does_not_reuse_a_secret_that_an_earlier_release_stored(comm, command, folder, task_file):
    record = folder / "out/.hpcdl-training.json"
    assert command("train", task_file, "--epochs", 1, "--output", record.parent).returncode == 0
    released = {"format": "hpcdl-training-1", "seed": 0, "task_options": {"login": "MADEUP1"}}
    on_rank_0(comm, record.write_text, json.dumps(released))
    done = command("evaluate", task_file, "--from", record.parent)
    assert done.returncode == 0 and "--login" not in done.stderr


# ---- the best model --------------------------------------------------------------------------------------------------


def keeping_best(folder, epochs, name="saved", **options):
    options = {"keep_best": "loss", "output": folder / "out", "lr": 0.1, **options}
    return config(epochs=epochs, checkpoint=folder / name, resume=True, **options)


@pytest.mark.thorough
@pytest.mark.parametrize("other", [{"lr": 0.2}, {"seed": 1}], ids=["checksums", "released"])
def test_a_resumed_run_does_not_take_another_runs_model_for_its_best(comm, folder, monkeypatch, other):
    weights = folder / "out/model.safetensors"
    with monkeypatch.context() as as_released:
        if "seed" in other:
            as_released.setattr(KeepBest, "state_dict", lambda callback: callback.best.state_dict())
        fit(TASK, keeping_best(folder, 1), comm)
    assert "at step 1) is in" in fit(TASK, keeping_best(folder, 1), comm).lines[-1]
    fit(TASK, config(output=folder / "second", lr=0.1, epochs=2), comm)
    fit(TASK, keeping_best(folder, 1, "other", **other), comm)
    for epochs in (3, 4):
        result = fit(TASK, keeping_best(folder, epochs), comm)
        assert result.status == 0 and weights.read_bytes() == (folder / "second/model.safetensors").read_bytes()
        assert "at step 2) is in" in result.lines[-1] and "at step 1) is lost" in result.lines[-1]


def test_a_resume_removes_what_a_kill_in_the_last_clean_up_has_left(comm, folder):
    fit(TASK, keeping_best(folder, 1), comm)
    leftovers = [folder / ".out.hpcdl-earlier", folder / "out/hpcdl-candidate"]
    for path in leftovers:
        on_rank_0(comm, shutil.copytree, folder / "out", path)
    assert fit(TASK, keeping_best(folder, 1), comm).status == 0
    assert not on_rank_0(comm, lambda: any(path.exists() for path in leftovers))


@pytest.mark.ranks(1)
def test_a_kill_between_two_renames_leaves_no_record_beside_other_weights(comm, folder, monkeypatch):
    def weights_and_seed():
        record = folder / ".hpcdl-training.json"
        return (folder / "model.safetensors").read_bytes(), record.exists() and json.loads(record.read_text())["seed"]

    def rename(path, target):
        os.replace(path, target)
        moments.append(weights_and_seed())

    fit(TASK, config(output=folder, seed=1), comm)
    moments = [weights_and_seed()]
    monkeypatch.setattr(type(folder), "replace", rename)
    fit(TASK, config(output=folder, seed=2), comm)
    assert {moment for moment in moments if moment[1]} == {moments[0], moments[-1]} and moments[-1][1] == 2


# ---- going back ------------------------------------------------------------------------------------------------------


@pytest.mark.thorough
def test_a_requeued_job_resumes_its_own_checkpoint_and_no_other_runs(comm, folder, monkeypatch):
    class OneStep(Callback):
        def on_epoch(self, run, figures):
            run.stop("the time limit")

    def first_step(job, restarts, name="saved", **options):
        monkeypatch.setenv("SLURM_JOB_ID", job)
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(restarts))
        run = Run(TASK, config(epochs=9, checkpoint=folder / name, **options), comm, callbacks=[OneStep()])
        assert run.fit().status == 0
        return run.resumed_from.step if run.resumed_from else 0

    assert [first_step("7", restarts) for restarts in (0, 1, 3)] == [0, 1, 2]
    for job, restarts, options in ("8", 4, {}), ("7", 3, {}), ("7", 0, {}), ("7", 4, {"lr": 0.5}):
        with pytest.raises(CheckpointError, match="holds checkpoints: pass --resume"):
            first_step(job, restarts, **options)
    assert first_step("8", 0, resume=True) == 3
    with pytest.raises(CheckpointError, match="holds checkpoints: pass --resume"):
        first_step("7", 4)  # another job has continued it meanwhile

    (folder / "cut" / "checkpoint-000001").mkdir(parents=True, exist_ok=True)  # by a lost node, in the first save
    comm.Barrier()
    assert [first_step("9", restarts, "cut") for restarts in (1, 2)] == [0, 1]


@pytest.mark.thorough
def test_a_requeued_job_goes_back_only_once(comm, folder, monkeypatch):
    class OneStep(Callback):
        def on_epoch(self, run, figures):
            run.stop("the time limit")

    def first_step(job, restarts, **options):
        monkeypatch.setenv("SLURM_JOB_ID", job)
        monkeypatch.setenv("SLURM_RESTART_COUNT", str(restarts))
        settings = config(epochs=9, checkpoint=folder / "checkpoint-000001", resume=True, **options)
        run = Run(TASK, settings, comm, callbacks=[OneStep()])
        assert run.fit().status == 0
        return run.resumed_from.step

    monkeypatch.setenv("SLURM_JOB_ID", "7")
    fit(TASK, config(epochs=2, checkpoint=folder), comm)
    assert [first_step("7", restarts) for restarts in (1, 2, 3)] == [1, 2, 3]
    assert len([*folder.glob("*/keep")]) == 2
    assert first_step("8", 1) == 1  # another job
    assert first_step("7", 4) == 4
    assert first_step("7", 4) == 1  # by hand, in the same attempt
    assert first_step("7", 5, lr=0.5) == 1  # another command of the job
