"""The command lines of release 8368694's `hpcdl train` mean what today's spellings mean."""

from __future__ import annotations

from pathlib import Path
from random import Random

import pytest
from train_lines import request

from hpcdl.cli.main import UsageError, main
from hpcdl.compat.cli_train import FLAGS
from hpcdl.train.config import ConfigError, SurviveConfig, TrainConfig


def data(data: str | None = None, model="mlp", hidden=256, block_size=64):
    """The options of the built-in tasks."""


def meaning(line, ranks=4, function=data):
    found = request(line, ranks, data=function)
    return found.task, found.task_options, found.config


GROW, DGC = "--schedule step --grow-batch 1600", "--compress dgc --compress-density 0.1 --compress-warmup-epochs"
SAME = {
    "--compress topk --density 0.1": "--compress topk --compress-density 0.1",
    "--compress dgc --density=0.1 --compress-warmup 0": f"{DGC} 0",
    "--compress dgc --density 0.1 --epochs 10": f"{DGC} 2 --epochs 10",
    "--data bible --compress dgc": "text --data bible --compress dgc --compress-warmup-epochs 0 --lr 0.3",
    "--accumulate 3": "--batch-size 384 --micro-batch 32",
    "--accumulate 2 --batch-size 40 --mode local": "--batch-size 80 --micro-batch 10 --mode local",
    "--accumulate 1 --mode federated": "--mode federated",
    "--accumulate 2 --survive exact": "--batch-size 256 --micro-batch 16 --survive",
    f"{GROW} --max-batch-size 20": f"{GROW} --batch-size 128 --micro-batch 16",
    "--mode pipeline --micro-batches 8": "--mode pipeline --micro-batch 8",
    "--data bible": "text --data bible",
    "--data words --block-size 8": "text --data words --block-size 8",
    "--model transformer --block-size=8": "text --block-size 8",
    "--data=a.txt --model=transformer --optimizer sgd": "text --data a.txt --optimizer sgd --lr 0.3",
    "--survive survivors --replace": "--survive --replace",
    "--survive=exact task.py": "task.py --survive",
    "--survive exact --fault 1:5:after:delay:.5": "--survive --fault 1:5:after:delay:500ms",
    "--mode backup-workers --worker-timeout 30": "--mode backup-workers --worker-timeout 30s",
    "--mode backup-workers --worker-timeout 0": "--mode backup-workers --worker-timeout 0s",
    "--mode local --every 08": "--mode local --every 8",
    "--mode federated --schedule constant --overlap auto --warmup-epochs 0": "--mode federated",
    "--mode pipeline --precision fp32 --backups 0": "--mode pipeline",
}


@pytest.mark.parametrize("old", SAME)
@pytest.mark.thorough(but="--compress topk --density 0.1")
def test_an_old_line_means_the_same_as_todays(old: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "words").touch()
    monkeypatch.chdir(tmp_path)
    assert meaning(old) == meaning(SAME[old])


def test_a_folder_named_by_a_number_stays_a_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "2024").mkdir()
    monkeypatch.chdir(tmp_path)
    assert meaning("--data 2024")[:2] == (None, {"data": "2024"})


@pytest.mark.parametrize("task", ["task.py", "text", "digits"])
@pytest.mark.thorough(but="task.py")
def test_the_word_after_survive_may_be_the_task(task: str) -> None:
    assert meaning(f"--survive {task} --hidden 3") == (task, {"hidden": 3}, TrainConfig(mode=SurviveConfig()))


@pytest.mark.parametrize("flag", FLAGS)
@pytest.mark.parametrize(
    ("line", "value"), [("task.py {} high", "high"), ("{}=-2 task.py", -2), ("{} 4 task.py", 4), ("{} task.py", True)]
)
@pytest.mark.thorough(but="task.py {} high-high-accumulate")
def test_a_task_file_keeps_its_own_options(flag: str, line: str, value: object) -> None:
    words, function = line.format(f"--{flag}".replace("_", "-")), eval(f"lambda {flag}=None: None")
    assert meaning(words, function=function) == ("task.py", {flag: value}, TrainConfig())


@pytest.mark.parametrize(
    ("line", "complaint"),
    [
        ("--density 0.1", "--density requires --compress dgc, topk or"),
        ("--compress topk --compress-warmup 1", "--compress-warmup requires --compress dgc"),
        ("--compress topk --density 2", "--density"),
        ("--compress topk --density 0.1 --compress-density 0.2", "--density and --compress-density"),
        ("--accumulate 2 --micro-batch 4", "--accumulate and --micro-batch"),
        ("--accumulate 2 --mode pipeline", "--accumulate requires --mode sync,"),
        ("--max-batch-size 9", "--max-batch-size requires --grow-batch"),
        ("--micro-batches 2", "--micro-batches requires --mode pipeline"),
        ("--survive=all", "--survive must be true or false"),
        ("--worker-timeout -1", "--worker-timeout"),
    ],
)
@pytest.mark.thorough(but="--density 0.1")
def test_an_old_flag_that_cannot_be_honoured_is_refused_by_its_name(line: str, complaint: str) -> None:
    with pytest.raises((UsageError, ConfigError), match=complaint):
        meaning(line)


@pytest.mark.parametrize("seed", range(20))
@pytest.mark.thorough(but="0")
def test_no_pass_is_larger_than_max_batch_size_or_than_a_ranks_share(seed: int) -> None:
    batch, ranks, most = (Random(seed + 100 * at).randint(1, top) for at, top in enumerate((300, 9, 50)))
    size = meaning(f"{GROW} --batch-size {batch} --max-batch-size {most}", ranks)[2].micro_batch
    limit = min(most, -(-batch // ranks))
    assert limit / 2 <= size <= limit


@pytest.mark.parametrize("option", ["--help", "--help-all"])
@pytest.mark.thorough(only="--help-all")
def test_help_shows_no_old_spelling(option: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["train", option])
    words = capsys.readouterr().out.split()
    assert (
        "--epochs" in words
        and not {f"--{name}".replace("_", "-") for name in FLAGS} & {*words}
        and "{exact,survivors}" not in " ".join(words)
    )


def test_a_compensation_of_0_is_the_default_strength():
    from hpcdl.cli.main import parse

    assert "compensation" not in parse(["train", "--mode", "parameter-server", "--compensation", "0"]).line.flags


def test_options_are_passed_on_by_name():
    from hpcdl.train.options import fitting

    assert fitting({"a": 1, "b": None, "c": 3, "d": 4}, lambda a, b=0, c=0: None) == {"c": 3}
